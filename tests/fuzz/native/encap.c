/* encap.c - runs arbitrary captured frames with arbitrary virtio headers through wn_lookup, wn_encap and wn_seal.
 *
 * Every datagram must be readable for a Weave Net peer, and within the path's limits. A valid frame or super-frame must
 * either arrive complete, in order and with correct checksums, or not at all. Each sealed datagram must open to the
 * bytes that it had before sealing.
 *
 * Input: for each of the two neighbours, its MTU, cipher and `stack_frag` (1) | operations; see put_frame() */
#include "packets/bytes.h"
#include "base/datapath.h"
#include "node.h"

#define SENT_MAX 64u
#define BYTES_MAX 300000u /* limit for the total payload, so that a run stays short */
#define PORT_BASE 2000u

static const uint8_t KEYS[FORWARDERS][WN_KEY_LEN] = {[TO_B] = {1}, [TO_C] = {2}};

/* A valid frame that was added to the batch, and how much of it each forwarder has sent so far. */
typedef struct sent {
    shape shape;
    uint32_t gso_size; /* 0: an ordinary frame */
    uint32_t got[FORWARDERS];
    uint32_t pieces[FORWARDERS];
} sent;

typedef struct run {
    sent sent[SENT_MAX];
    uint32_t count;
    uint32_t bytes;
    /* For each forwarder, the packet that is being reassembled from fragments. */
    uint8_t whole[FORWARDERS][WN_FRAME_MAX + 64];
    uint32_t whole_len[FORWARDERS];
    uint32_t whole_head[FORWARDERS]; /* length of the headers that each fragment repeats */
    uint32_t strict;                 /* no damaged frame was added, so every output must match an input */
} run;

/* Check a complete frame that is sent to `forwarder`. `reassembled` says that it was sent in fragments. */
static void check_piece(run *r, uint16_t forwarder, const uint8_t *frame, size_t size, int reassembled)
{
    wn_view view;
    CHECK(wn_frame_parse(frame, size, &view) == WN_OK);
    if (!(view.flags & WN_VIEW_L4))
        return;
    const uint8_t *ip = frame + view.l3_off;
    const uint8_t *l4 = frame + view.l4_off;
    const uint32_t which = get16(l4) - PORT_BASE;
    if (get16(l4) < PORT_BASE || which >= r->count || r->sent[which].shape.proto != view.l4_proto)
        return;
    sent *s = &r->sent[which];
    const size_t l4_len = view.ip_len - (view.l4_off - view.l3_off);
    const uint32_t payload = view.ip_len - (view.payload_off - view.l3_off);
    const uint32_t at = s->got[forwarder];
    if (view.ip_version == 4) {
        CHECK(slow_sum(ip, 20, 0) == 0xffff);
        /* the identification of a packet with DF has no meaning until it is fragmented */
        CHECK((reassembled && (ip[6] & 0x40)) || get16(ip + 4) == (uint16_t)(s->shape.id + s->pieces[forwarder]));
        CHECK((get16(ip + 6) & 0x4000u) == (s->shape.ip_word & 0x4000u));
    }
    CHECK(slow_l4_sum(view.ip_version == 4 ? ip + 12 : ip + 8, view.ip_version == 4 ? 8 : 32, view.l4_proto, l4,
                      l4_len) == 0xffff);
    CHECK(payload <= s->shape.payload - at);
    const int last = at + payload == s->shape.payload;
    if (s->gso_size)
        CHECK(payload <= s->gso_size && payload > 0);
    if (view.l4_proto == 6) {
        const uint8_t hold = (uint8_t)((last ? 0 : 0x09) | (at ? 0x80 : 0));
        CHECK(wn_get32(l4 + 4) == s->shape.seq + at);
        CHECK(l4[13] == (s->shape.tcp_flags & (uint8_t)~hold));
    } else {
        CHECK(get16(l4 + 4) == 8 + payload);
        CHECK(!s->gso_size || last || payload == s->gso_size);
    }
    for (uint32_t i = 0; i < payload; i++)
        CHECK(frame[view.payload_off + i] == pattern(s->shape.port, s->shape.seq + at + i));
    s->got[forwarder] += payload;
    s->pieces[forwarder]++;
}

/* Return the offset of a frame's IP header, after any VLAN tags. */
static size_t ip_at(const uint8_t *frame, size_t size)
{
    size_t at = 14;
    while (at + 4 <= size && (get16(frame + at - 2) == 0x8100 || get16(frame + at - 2) == 0x88a8))
        at += 4;
    return at;
}

/* The position of a fragment in its packet. */
typedef struct fragment {
    size_t head;       /* bytes before the payload that every fragment repeats */
    size_t payload_at; /* head, and for IPv6 also the fragment header */
    size_t payload;
    size_t offset;
    size_t next_field; /* IPv6: offset of the Next Header field before the fragment header */
    uint8_t next;      /* IPv6: the Next Header field of the fragment header */
    int more;
} fragment;

static int parse_fragment(const uint8_t *frame, size_t size, size_t l3, fragment *out)
{
    const uint16_t type = get16(frame + l3 - 2);
    if (type == 0x0800 && size >= l3 + 20) {
        const uint16_t word = get16(frame + l3 + 6);
        *out =
            (fragment){.head = l3 + 20, .payload_at = l3 + 20, .offset = (word & 0x1fffu) * 8u, .more = word >> 13 & 1};
        CHECK((word & 0x3fff) == 0 || (frame[l3] == 0x45 && slow_sum(frame + l3, 20, 0) == 0xffff));
        out->payload = get16(frame + l3 + 2) - 20u;
        return (word & 0x3fff) != 0;
    }
    if (type != 0x86dd || size < l3 + 48)
        return 0;
    size_t field = l3 + 6;
    size_t at = l3 + 40;
    while ((frame[field] == 0 || frame[field] == 43 || frame[field] == 60) && at + 8 <= size) {
        field = at;
        at += 8u * (frame[at + 1] + 1u);
    }
    if (frame[field] != 44 || at + 8 > size)
        return 0;
    const uint16_t word = get16(frame + at + 2);
    *out = (fragment){.head = at,
                      .payload_at = at + 8,
                      .payload = l3 + 40 + get16(frame + l3 + 4) - at - 8,
                      .offset = word & 0xfff8u,
                      .next_field = field,
                      .next = frame[at],
                      .more = word & 1};
    return 1;
}

/* Reassemble fragments; pass complete frames to check_piece. */
static void visit(void *context, uint16_t forwarder, const uint8_t *frame, size_t size)
{
    run *r = context;
    fragment part;
    CHECK(forwarder < FORWARDERS);
    if (!r->strict)
        return;
    const size_t l3 = ip_at(frame, size);
    if (!parse_fragment(frame, size, l3, &part)) {
        check_piece(r, forwarder, frame, size, 0);
        return;
    }
    uint8_t *whole = r->whole[forwarder];
    uint32_t *len = &r->whole_len[forwarder];
    CHECK(part.payload_at + part.payload <= size);
    if (part.offset == 0) {
        CHECK(*len == 0);
        memcpy(whole, frame, part.head);
        *len = r->whole_head[forwarder] = (uint32_t)part.head;
    }
    CHECK(part.head == r->whole_head[forwarder] && *len == part.head + part.offset);
    CHECK(*len + part.payload <= WN_FRAME_MAX + 64u);
    memcpy(whole + *len, frame + part.payload_at, part.payload);
    *len += (uint32_t)part.payload;
    if (part.more)
        return;
    if (part.next_field) {
        whole[part.next_field] = part.next;
        put16(whole + l3 + 4, *len - (uint32_t)l3 - 40);
    } else {
        put16(whole + l3 + 2, *len - (uint32_t)l3);
        put16(whole + l3 + 6, get16(whole + l3 + 6) & 0xc000u);
        put16(whole + l3 + 10, 0);
        put16(whole + l3 + 10, slow_sum(whole + l3, 20, 0) ^ 0xffff);
    }
    check_piece(r, forwarder, whole, *len, 1);
    *len = 0;
}

/* Leave the checksum to offload, as the kernel does: store only the pseudo header's sum, and set the virtio header. */
static void leave_open(uint8_t *frame, size_t size, const shape *s, wn_vnet *vnet)
{
    const size_t l3 = 14u + 4u * s->tags;
    const size_t l4 = l3 + (s->version == 4 ? 20 : 40);
    const uint8_t *addrs = frame + l3 + (s->version == 4 ? 12 : 8);
    vnet->flags = WN_VNET_NEEDS_CSUM;
    vnet->csum_start = (uint16_t)l4;
    vnet->csum_offset = s->proto == 6 ? 16 : 6;
    put16(frame + l4 + vnet->csum_offset, slow_sum(addrs, s->version == 4 ? 8 : 32, s->proto + (uint32_t)(size - l4)));
}

/* Add a valid frame or super-frame to the batch, with a complete or an offloaded checksum. */
static void put_valid(run *r, source *from, wn_batch *batch, uint8_t op)
{
    static const uint16_t sizes[] = {0, 1, 100, 1400, 3000, 9000, 40000, 65400};
    static const uint16_t segments[] = {1398, 1398, 536, 1, 200, 8900, 30000, 65440};
    static uint8_t frame[WN_FRAME_MAX + 200];
    const uint8_t which = take8(from);
    const uint8_t how = take8(from);
    if (r->count == SENT_MAX || r->bytes > BYTES_MAX)
        return;
    sent *s = &r->sent[r->count];
    s->shape = (shape){.version = which & 1 ? 6 : 4,
                       .proto = which & 2 ? 17 : 6,
                       .options = which & 4 ? 3 : 0,
                       .tags = (uint8_t)(which >= 0xf0 ? 1 + (which & 1) : 0),
                       .tcp_flags = take8(from),
                       .ip_word = which & 8 ? 0 : 0x4000,
                       .id = take16(from),
                       .port = (uint16_t)(PORT_BASE + r->count),
                       .seq = take16(from) * 65537u,
                       .payload = sizes[how & 7] + (how & 0x40 ? take8(from) : 0u),
                       .src = 1,
                       .dst = (uint8_t[]){2, 3, 4, 0x99, 0xff, 2, 2, 4}[which >> 4 & 7]};
    const uint32_t max_payload = 65535u - (s->shape.version == 4 ? 20u : 0u) - 32u;
    if (s->shape.payload > max_payload)
        s->shape.payload = max_payload;
    r->bytes += s->shape.payload;
    const size_t size = build_frame(frame, &s->shape);
    wn_vnet vnet = {0};
    if (op & 1 && s->shape.payload > 0) {
        s->gso_size = segments[how >> 3 & 7];
        if (s->gso_size < s->shape.payload / 1400u + 1) /* no kernel makes smaller segments */
            s->gso_size = s->shape.payload / 1400u + 1;
        vnet.gso_type = s->shape.proto == 17 ? WN_GSO_UDP_L4 : s->shape.version == 4 ? WN_GSO_TCPV4 : WN_GSO_TCPV6;
        vnet.gso_size = (uint16_t)s->gso_size;
        vnet.hdr_len = (uint16_t)(size - s->shape.payload);
    }
    if (op & 3)
        leave_open(frame, size, &s->shape, &vnet);
    if (op & 4 && how >= 0xc0) { /* Damage the frame. From now on, only the format of the datagrams is checked. */
        r->strict = 0;
        frame[take16(from) % size] ^= take8(from);
        ((uint8_t *)&vnet)[take8(from) % sizeof vnet] ^= take8(from);
    }
    uint8_t *tight = exact_copy(frame, size);
    if (wn_batch_put_captured(batch, (const uint8_t *)&vnet, tight, size) == WN_OK)
        r->count++;
    else
        *s = (sent){0};
    free(tight);
}

static void put_frame(run *r, source *from, wn_batch *batch)
{
    const uint8_t op = take8(from);
    if (op < 0xe0) {
        put_valid(r, from, batch, op);
        return;
    }
    size_t got = 0;
    uint8_t vnet[10] = {0};
    const uint8_t *at = take_bytes(from, op & 1 ? sizeof vnet : 0, &got);
    memcpy(vnet, at, got);
    at = take_bytes(from, take8(from), &got);
    r->strict = 0;
    wn_batch_put_captured(batch, op & 2 ? NULL : vnet, at, got);
}

/* Check that every frame went to a neighbour completely or not at all. */
static void check_complete(const run *r)
{
    for (uint32_t i = 0; i < r->count && r->strict; i++)
        for (int f = 0; f < FORWARDERS; f++) {
            const sent *s = &r->sent[i];
            CHECK(s->got[f] == 0 || s->got[f] == s->shape.payload);
        }
    for (int f = 0; f < FORWARDERS && r->strict; f++)
        CHECK(r->whole_len[f] == 0);
}

static void check_icmp_errors(const wn_batch *batch)
{
    static uint8_t frame[2048];
    for (int i = 0; i < wn_batch_injects(batch); i++) {
        uint8_t vnet[10];
        wn_view view;
        const int size = wn_batch_inject_copy(batch, i, vnet, frame, sizeof frame);
        CHECK(size >= 60 && size <= 14 + 1280);
        CHECK(wn_frame_parse(frame, (size_t)size, &view) == WN_OK);
        CHECK(view.l4_proto == 1 || view.l4_proto == 58);
    }
}

/* Return true if a sealed message opens to the datagrams of `plain`, which have `step` bytes each. */
static bool opens_to(uint8_t *sealed, size_t size, const uint8_t *plain, size_t step, const wn_msg_info *info,
                     int cipher)
{
    for (size_t at = 0; at < size; at += step + WN_SEAL_LEN, plain += step) {
        const size_t len = size - at < step + WN_SEAL_LEN ? size - at : step + WN_SEAL_LEN;
        const size_t records = len - WN_SEAL_LEN - WN_NAME_LEN;
        if (wn_datagram_open(cipher, KEYS[info->forwarder], 1, sealed + at, len) != WN_OK ||
            memcmp(sealed + at, plain, WN_NAME_LEN) != 0 ||
            memcmp(sealed + at + len - records, plain + WN_NAME_LEN, records) != 0)
            return false;
    }
    return true;
}

/* Seal the batch, and compare each message with a copy that was made before. This also shows whether sealing for one
 * neighbour has damaged a payload that another neighbour's message shares. */
static void check_sealing(wn_datapath *dp, wn_batch *batch, const int ciphers[FORWARDERS])
{
    static uint8_t before[WN_SEAL_BYTES], after[WN_PAYLOAD_MAX];
    uint8_t *plain = before;
    int count = 0;
    for (int i = 0; i < wn_batch_msgs(batch); i++) {
        const wn_msg *msg = &batch->msgs[i];
        if (ciphers[msg->forwarder] && msg->len + msg->datagrams * WN_SEAL_LEN > WN_PAYLOAD_MAX)
            continue; /* wn_seal drops this message as too long. */
        plain += wn_batch_msg_copy(batch, i, plain, WN_PAYLOAD_MAX);
        count++;
    }
    CHECK(wn_seal(dp, batch) == count);
    plain = before;
    for (int i = 0; i < count; i++) {
        wn_msg_info info;
        CHECK(wn_batch_msg_info(batch, i, &info) == WN_OK);
        const size_t size = (size_t)wn_batch_msg_copy(batch, i, after, sizeof after);
        const int cipher = ciphers[info.forwarder];
        const size_t step = (info.gso_size ? info.gso_size : size) - WN_SEAL_LEN;
        CHECK(cipher ? opens_to(after, size, plain, step, &info, cipher) : memcmp(after, plain, size) == 0);
        plain += size - (cipher ? info.datagrams * WN_SEAL_LEN : 0);
    }
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    static const uint16_t mtus[] = {1438, 552, 68, 76, 1280, 8938, 65473, 65535};
    static wn_batch *batch;
    static run r;
    if (size > 4096)
        return 0;
    if (!batch)
        batch = wn_batch_new();
    CHECK(batch != NULL);
    wn_batch_reset(batch);
    memset(r.sent, 0, sizeof r.sent);
    memset(r.whole_len, 0, sizeof r.whole_len);
    r.count = r.bytes = 0;
    r.strict = 1;
    source from = {data, size};
    wn_datapath *dp = new_node();
    int ciphers[FORWARDERS] = {WN_CIPHER_NONE};
    for (uint16_t f = TO_B; f <= TO_C; f++) {
        const uint8_t choice = take8(&from);
#ifndef WITHOUT_CIPHERS /* The test with musl defines this, since it has no cipher libraries to link with. */
        ciphers[f] = (int[]){WN_CIPHER_NONE, WN_CIPHER_GCM, WN_CIPHER_SECRETBOX, WN_CIPHER_NONE}[choice >> 3 & 3];
        CHECK(wn_forwarder_set_key(dp, f, ciphers[f], KEYS[f], 1) == WN_OK);
#endif
        const uint32_t overhead = ciphers[f] ? WN_OVERHEAD_ENCRYPTED : WN_OVERHEAD_PLAIN;
        CHECK(wn_forwarder_set_mtu(dp, f, mtus[choice & 7], overhead, choice >> 7) == WN_OK);
    }
    while (from.left > 0)
        put_frame(&r, &from, batch);
    const int frames = wn_batch_frames(batch);
    const int going = wn_lookup(dp, batch, NOW_S);
    CHECK(going >= 0 && going <= frames);
    int more = 0;
    int calls = 0;
    do {
        more = wn_encap(dp, batch, NOW_S);
        CHECK(more >= 0 && ++calls < 100000);
        check_messages(dp, batch, visit, &r);
        check_icmp_errors(batch);
        check_sealing(dp, batch, ciphers);
    } while (more & WN_MORE);
    uint64_t counters[WN_C__COUNT];
    wn_datapath_counters(dp, counters);
    if (counters[WN_C_DROP_BATCH_FULL] == 0)
        check_complete(&r);
    if (r.strict)
        CHECK(counters[WN_C_DROP_BAD_OFFLOAD] == 0);
    wn_datapath_free(dp);
    return 0;
}
