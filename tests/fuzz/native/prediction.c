/* prediction.c - checks that header prediction (encapsulation/prediction.h) does not change any result.
 *
 * One node receives a flow's segments, some of them altered, in UDP GRO batches as the network would deliver them. A
 * reference node receives each record alone, so it never predicts. Both nodes must have the same counters, make the
 * same decision for each frame, form the same runs, and write the same bytes to the bridge. That is checked both for
 * the pipeline and for the workers' flow queues.
 *
 * Input: flow (1) | node (1) | packing (1) | fate of runs (1) | operations; see add_segments() */
#include "queues/queues.h"
#include "node.h"

#define RECORDS_MAX 400u
#define RECORD_ROOM 1536u
#define QUEUE_BYTES (4u << 20)
#define FIRST_SEQ 0xfffff000u

typedef struct receiver {
    wn_datapath *dp;
    wn_batch *batch;
} receiver;

/* The network between the sender and both nodes. */
typedef struct network {
    receiver predicting, reference;
    wn_batch *single; /* for one record at a time */
    uint8_t records[RECORDS_MAX][RECORD_ROOM];
    uint32_t n_records;
    uint32_t per_datagram, per_slot;
    uint8_t sender, address; /* the current datagram's sender (PEER_) and source address (TO_) */
    uint8_t datagram[WN_NAME_LEN + 8 * RECORD_ROOM];
    uint32_t datagram_len, in_datagram;
    uint8_t slot[WN_FRAME_MAX];
    uint32_t slot_len, gso_size, in_slot;
    bool is_full;
    bool has_changes;
} network;

static void end_slot(network *net)
{
    if (net->slot_len)
        CHECK(wn_batch_put_datagram(net->predicting.batch, net->slot, net->slot_len, (uint16_t)net->gso_size,
                                    &ADDRS[net->address], 1) == WN_OK);
    net->slot_len = net->in_slot = 0;
    net->is_full = net->predicting.batch->n_dgrams + 4 >= WN_DGRAMS;
}

/* Add the current datagram to a receive slot, by the rules of UDP GRO. */
static void end_datagram(network *net)
{
    if (!net->in_datagram)
        return;
    if (net->datagram_len > net->gso_size || net->slot_len + net->datagram_len > sizeof net->slot)
        end_slot(net);
    if (!net->in_slot++)
        net->gso_size = net->datagram_len;
    memcpy(net->slot + net->slot_len, net->datagram, net->datagram_len);
    net->slot_len += net->datagram_len;
    if (net->datagram_len < net->gso_size || net->in_slot == net->per_slot)
        end_slot(net);
    net->in_datagram = 0;
}

/* Give the reference node a record in a separate datagram, and collect the resulting frame in that node's batch. */
static void receive_alone(network *net, const uint8_t *record, uint32_t len)
{
    uint8_t datagram[WN_NAME_LEN + RECORD_ROOM];
    memcpy(datagram, NAMES[net->sender], WN_NAME_LEN);
    memcpy(datagram + WN_NAME_LEN, record, len);
    wn_batch_reset(net->single);
    CHECK(wn_batch_put_datagram(net->single, datagram, WN_NAME_LEN + len, 0, &ADDRS[net->address], 1) == WN_OK);
    if (wn_decap(net->reference.dp, net->single, NOW_S) == 0 || net->single->frames[0].from == WN_FORWARDER_NONE ||
        net->single->frames[0].echo)
        return;
    wn_frame *frame = wn_batch_add_frame(net->reference.batch);
    *frame = net->single->frames[0];
    frame->data = memcpy(net->records[net->n_records], frame->data, frame->len);
    CHECK(!frame->is_predicted);
}

static void send_record(network *net, const uint8_t *record, uint32_t len)
{
    if (!net->in_datagram++) {
        memcpy(net->datagram, NAMES[net->sender], WN_NAME_LEN);
        net->datagram_len = WN_NAME_LEN;
    }
    memcpy(net->datagram + net->datagram_len, record, len);
    net->datagram_len += len;
    receive_alone(net, record, len);
    net->n_records++;
    if (net->in_datagram == net->per_datagram)
        end_datagram(net);
}

/* Correct the checksums of an altered frame, so that only the comparison of headers can reveal the change. */
static void correct_checksums(uint8_t *frame, size_t size)
{
    wn_view view;
    if (wn_frame_parse(frame, size, &view) != WN_OK || !(view.flags & WN_VIEW_L4))
        return;
    uint8_t *ip = frame + view.l3_off, *l4 = frame + view.l4_off;
    uint8_t *field = l4 + (view.l4_proto == 6 ? 16 : 6);
    if (view.ip_version == 4) {
        put16(ip + 10, 0);
        put16(ip + 10, slow_sum(ip, (size_t)(l4 - ip), 0) ^ 0xffff);
    }
    put16(field, 0);
    put16(field, slow_l4_sum(ip + (view.ip_version == 4 ? 12 : 8), view.ip_version == 4 ? 8 : 32, view.l4_proto, l4,
                             view.ip_len - (size_t)(l4 - ip)) ^
                     0xffff);
}

enum { ALTER = 1, ALTER_WITH_CHECKSUMS, SHORTEN, PUSH, REPEAT, CHANGE_SENDER, OMIT_CHECKSUM };

/* Set a UDP datagram's checksum field to 0, and adjust its payload so that the datagram still sums correctly. */
static void omit_checksum(uint8_t *frame, size_t size, const shape *s)
{
    if (s->proto != 17 || s->payload < 2)
        return;
    uint8_t *payload = frame + size - s->payload;
    put16(payload, slow_sum(payload - 2, 4, 0));
    put16(payload - 2, 0);
}

/* Continue with another sender. Depending on `how`, also change the source address, and restart the flow. */
static void change_sender(network *net, shape *flow, uint8_t how)
{
    end_datagram(net);
    if (how & 0x10) {
        end_slot(net);
        net->address = TO_B + TO_C - net->address;
    }
    if (how & 0x20) {
        flow->seq = FIRST_SEQ;
        flow->id = 0;
    }
    net->sender = (how & 15) % (PEERS + 1);
}

/* Send as many normal segments as the operation's low 4 bits say, then one changed as its high bits say. */
static void add_segments(network *net, shape *flow, source *from)
{
    const uint8_t op = take8(from);
    for (int left = op & 15; left >= 0 && net->n_records < RECORDS_MAX && !net->is_full; left--) {
        const int change = left ? 0 : op >> 4;
        uint8_t record[RECORD_ROOM], *frame = record + WN_RECORD_LEN;
        if (change == CHANGE_SENDER)
            change_sender(net, flow, take8(from));
        shape s = *flow;
        net->has_changes |= change != 0;
        s.payload = change == SHORTEN ? take16(from) % (s.payload + 1) : s.payload;
        s.tcp_flags |= change == PUSH ? WN_TCP_PSH : 0;
        const size_t size = build_frame(frame, &s);
        wn_sleeve_put_record(record, NAMES[PEER_B], NAMES[PEER_A], (uint16_t)size);
        if (change == ALTER || change == ALTER_WITH_CHECKSUMS) {
            const size_t at = take8(from) % (WN_RECORD_LEN + size);
            const uint8_t bits = take8(from);
            record[at] ^= at == 12 || at == 13 ? 0 : bits; /* Keep the length, on which later records depend. */
        }
        if (change == ALTER_WITH_CHECKSUMS)
            correct_checksums(frame, size);
        if (change == OMIT_CHECKSUM)
            omit_checksum(frame, size, &s);
        send_record(net, record, (uint32_t)(WN_RECORD_LEN + size));
        flow->seq += change == REPEAT ? 0 : s.payload;
        flow->id = (uint16_t)(flow->id + (change != REPEAT));
    }
}

/* ---- the comparison ------------------------------------------------------------------------------------------- */

static void compare_frames(const wn_batch *one, const wn_batch *other)
{
    CHECK(one->n_frames == other->n_frames);
    for (uint32_t i = 0; i < one->n_frames; i++) {
        const wn_frame *a = &one->frames[i], *b = &other->frames[i];
        CHECK(a->len == b->len && memcmp(a->data, b->data, a->len) == 0);
        CHECK(a->src_peer == b->src_peer && a->dst_peer == b->dst_peer && a->from == b->from && a->drop == b->drop);
        CHECK(a->deliver == b->deliver && a->flood == b->flood && a->relay == b->relay && a->here == b->here &&
              a->fragment == b->fragment);
    }
}

static void compare_injects(const receiver *one, const receiver *other, uint32_t gso_types)
{
    static uint8_t a[WN_FRAME_MAX + 64], b[WN_FRAME_MAX + 64];
    const int count = wn_coalesce(one->dp, one->batch, gso_types);
    CHECK(wn_coalesce(other->dp, other->batch, gso_types) == count);
    for (int i = 0; i < count; i++) {
        uint8_t vnet_a[WN_VNET_LEN], vnet_b[WN_VNET_LEN];
        const int size = wn_batch_inject_copy(one->batch, i, vnet_a, a, sizeof a);
        CHECK(size > 0 && wn_batch_inject_copy(other->batch, i, vnet_b, b, sizeof b) == size);
        CHECK(memcmp(vnet_a, vnet_b, WN_VNET_LEN) == 0 && memcmp(a, b, (size_t)size) == 0);
    }
}

/* Compare the runs of two jobs, and let CoDel mark them or drop their first frames, as the bits of `fate` say. */
static void compare_runs(wn_run *a, wn_run *b, uint8_t fate)
{
    for (; a && b; a = a->next, b = b->next, fate = (uint8_t)(fate >> 1 | fate << 7)) {
        CHECK(a->hash == b->hash && a->n_frames == b->n_frames && a->cost == b->cost && a->is_ect == b->is_ect);
        a->is_marked = b->is_marked = (fate & 1) && a->is_ect;
        a->first = b->first = (fate & 1) && !a->is_ect && a->n_frames > 1;
    }
    CHECK(!a && !b);
}

static void compare_workers(const network *net, uint32_t gso_types, uint8_t fate)
{
    static wn_batch *loaded[2];
    const receiver *from[2] = {&net->predicting, &net->reference};
    wn_queues *queues[2];
    wn_run *jobs[2];
    for (int i = 0; i < 2; i++) {
        loaded[i] = loaded[i] ? loaded[i] : wn_batch_new();
        queues[i] = wn_queues_new(from[i]->dp, QUEUE_BYTES, 1);
        wn_queues_add(queues[i], wn_runs_copy(queues[i], from[i]->batch), 1);
    }
    do {
        for (int i = 0; i < 2; i++)
            jobs[i] = wn_queues_take(queues[i], 1);
        compare_runs(jobs[0], jobs[1], fate);
        for (int i = 0; i < 2; i++)
            wn_runs_load(jobs[i], loaded[i], 1);
        compare_frames(loaded[0], loaded[1]);
        compare_injects(&(receiver){from[0]->dp, loaded[0]}, &(receiver){from[1]->dp, loaded[1]}, gso_types);
        for (int i = 0; i < 2; i++)
            wn_queues_finish(queues[i], jobs[i]);
    } while (jobs[0]);
    for (int i = 0; i < 2; i++)
        wn_queues_free(queues[i]);
}

static void compare_counters(const network *net)
{
    uint64_t a[WN_C__COUNT], b[WN_C__COUNT];
    wn_datapath_counters(net->predicting.dp, a);
    wn_datapath_counters(net->reference.dp, b);
    /* One batch has room for fewer ICMP errors than the reference's many batches, so this counter may differ. */
    b[WN_C_TOO_BIG_ANSWERS] = a[WN_C_TOO_BIG_ANSWERS];
    /* The counters of datagrams may differ too, if the predicting node got several records in each datagram. */
    for (int i = 0; i < WN_C__COUNT; i++) {
        const bool is_of_datagrams =
            i == WN_C_RECEIVED_DATAGRAMS || i == WN_C_RECEIVED_BYTES || i == WN_C_DROP_UNKNOWN_SENDER;
        CHECK(a[i] == b[i] || (is_of_datagrams && net->per_datagram > 1));
    }
    for (uint16_t f = TO_B; f <= TO_C; f++) {
        const wn_forwarder *one = &net->predicting.dp->forwarders[f], *other = &net->reference.dp->forwarders[f];
        CHECK(one->rx_frames == other->rx_frames);
        CHECK((one->rx_datagrams == other->rx_datagrams && one->rx_bytes == other->rx_bytes) || net->per_datagram > 1);
    }
}

static void start(receiver *to, uint8_t node)
{
    to->dp = new_node();
    to->batch = to->batch ? to->batch : wn_batch_new();
    wn_batch_reset(to->batch);
    wn_datapath_set_port_mtu(to->dp, node & 1 ? 1280 : 0);
    to->dp->tables->overlaps = node & 2;
    to->dp->tables->peers[PEER_B].overlap_until_ms = node & 4 ? UINT64_MAX : 0;
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    static const uint16_t payloads[] = {1362, 1, 100, 537};
    static network net;
    source from = {data, size};
    const uint8_t which = take8(&from), node = take8(&from), packing = take8(&from), fate = take8(&from);
    shape flow = {.version = which & 1 ? 6 : 4,
                  .proto = which & 2 ? 17 : 6,
                  .options = (uint8_t[]){3, 0, 10, 1}[which >> 2 & 3],
                  .tags = which >= 0xf0,
                  .tcp_flags = WN_TCP_ACK,
                  .ip_word = which & 0x40 ? 0 : 0x4000,
                  .ecn = packing >> 7,
                  .port = 1000,
                  .seq = FIRST_SEQ,
                  .payload = payloads[which >> 4 & 3],
                  .src = 2,
                  .dst = (uint8_t[]){1, 1, 0x77, 0xff}[node >> 3 & 3]};
    start(&net.predicting, node);
    start(&net.reference, node);
    net.single = net.single ? net.single : wn_batch_new();
    net.per_datagram = 1u + (packing & 7);
    net.per_slot = packing & 8 ? 1 : WN_GSO_SEGMENTS;
    net.sender = PEER_B;
    net.address = TO_B;
    net.n_records = net.gso_size = 0;
    net.is_full = net.has_changes = false;
    while (from.left > 0)
        add_segments(&net, &flow, &from);
    end_datagram(&net);
    end_slot(&net);

    wn_batch *batch = net.predicting.batch;
    CHECK(!(wn_decap(net.predicting.dp, batch, NOW_S) & WN_MORE));
    while (batch->n_frames &&
           (batch->frames[batch->n_frames - 1].from == WN_FORWARDER_NONE || batch->frames[batch->n_frames - 1].echo))
        batch->n_frames--; /* Remove the frames that the node itself has generated, which the reference omits. */
    compare_frames(batch, net.reference.batch);
    compare_counters(&net);
    /* In an ordinary, unaltered flow, every frame after the first must be predicted. */
    if (!net.has_changes && which < 0x40 && (node & 0x1f) == 0 && net.per_datagram == 1)
        for (uint32_t i = 1; i < batch->n_frames; i++)
            CHECK(batch->frames[i].is_predicted);
    const uint32_t gso_types = node & 0x20 ? (uint32_t)packing >> 4 & 7 : WN_COALESCE_ALL;
    if (node & 0x40)
        compare_workers(&net, gso_types, fate);
    else
        compare_injects(&net.predicting, &net.reference, gso_types);
    wn_datapath_free(net.predicting.dp);
    wn_datapath_free(net.reference.dp);
    return 0;
}
