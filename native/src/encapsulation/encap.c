/* encap.c - chooses the next hop of each frame for another peer, and puts the frame into records that fit the path.
 *
 * A frame that fits the path to the neighbour is sent unchanged. Untagged IPv4 takes the DF channel (1), the socket
 * that sets "don't fragment"; everything else takes the non-DF channel. What happens to a longer frame depends on its
 * contents:
 *
 *   unicast packet with DF (2)               dropped, with an ICMP error to its sender
 *   the same with VLAN tags                  sent whole without DF; also an ICMP error, as fragments are slow or lost
 *   any other IP packet                      sent whole without DF if (3), else fragmented here
 *   anything else                            sent whole without DF: the underlay may fragment it
 *
 *   (1) but on the non-DF channel if the packet has no DF and (3) holds
 *   (2) IPv6 has no DF bit but the same rule, down to its minimum MTU of 1280; Weave Net leaves it to the underlay
 *   (3) the underlay is known to pass fragments
 *
 * No ICMP error may be sent for a flooded frame. So flooded packets with DF are fragmented too; otherwise they would
 * never reach a peer with a lower path MTU than the others. The same applies to directed frames (weft_floods.h), even
 * when we only relay them.
 *
 * A unit of work is one frame to one neighbour. When the batch has no room for the next unit, wn_encap returns WN_MORE,
 * and the next call continues with that unit.
 *
 * Ref: docs/protocol/sleeve.md#frames-that-are-too-long.
 */
#include "floods/floods.h"
#include "inject.h"
#include "packets/bytes.h"
#include "packets/too_big.h"
#include "ping.h"
#include "stages.h"
#include "tables/tables.h"

#define ICMP_PER_SECOND 1000
#define FRAME_LEN_MAX (WN_PAYLOAD_MAX - WN_NAME_LEN - WN_RECORD_LEN)

typedef struct unit {
    wn_datapath *dp;
    wn_batch *batch;
    const wn_tables *tables;
    wn_frame *frame;
    const wn_view *view;
    const wn_forwarder *to;
    const uint8_t *src;
    const uint8_t *dst;
    uint16_t forwarder;
    bool flooded; /* the frame is flooded or directed; both follow the same size rules */
    uint32_t now_s;
    uint64_t relayed;
    uint64_t copies; /* number of copies sent of flooded frames */
    uint64_t directed;
} unit;

enum { UNIT_DROPPED, UNIT_SENT, UNIT_NO_ROOM };

static int drop(const unit *u, int reason)
{
    wn_count(u->dp, reason, 1);
    if (u->frame->relay)
        u->frame->drop = (uint16_t)reason;
    return UNIT_DROPPED;
}

/* Return the length of the longest frame that fits the path to a neighbour without fragmentation. */
static uint32_t max_frame_len(const wn_forwarder *to)
{
    uint32_t len = to->mtu + WN_ETH_LEN;
    return len < FRAME_LEN_MAX ? len : FRAME_LEN_MAX;
}

/* ICMP "too big" errors are rate-limited, because they are easy to provoke. */
bool wn_icmp_allowed(wn_datapath *dp, uint32_t now_s)
{
    if (__atomic_exchange_n(&dp->icmp_epoch_s, now_s, __ATOMIC_RELAXED) != now_s)
        __atomic_store_n(&dp->icmp_budget, ICMP_PER_SECOND, __ATOMIC_RELAXED);
    return __atomic_fetch_sub(&dp->icmp_budget, 1, __ATOMIC_RELAXED) > 0;
}

/* Send an ICMP error as if the frame's destination had sent it (docs/protocol/sleeve.md#icmp-errors). */
static void route_icmp(const unit *u, uint8_t *error, uint32_t len)
{
    wn_batch *batch = u->batch;
    wn_frame frame = {.data = error,
                      .len = len,
                      .src_peer = u->frame->dst_peer,
                      .dst_peer = u->frame->src_peer,
                      .from = WN_FORWARDER_NONE,
                      .to = WN_FORWARDER_NONE,
                      .drop = WN_DROP_NONE,
                      .next = -1};
    if (frame.dst_peer == u->tables->ourself) {
        pthread_mutex_lock(&u->dp->fdb_lock);
        if (wn_is_ping(error))
            wn_ping_arrived(u->dp, &frame, u->now_s); /* may redirect the error to another peer */
        else
            wn_fdb_learn_remote(u->dp->fdb, error + WN_MAC_LEN, frame.src_peer, u->now_s);
        pthread_mutex_unlock(&u->dp->fdb_lock);
    }
    if (frame.dst_peer == u->tables->ourself) {
        if (!wn_inject_frame(batch, &frame))
            return;
    } else {
        wn_frame *queued = wn_batch_add_frame(batch);
        if (!queued)
            return;
        *queued = frame;
        queued->relay = 1;
    }
    wn_count(u->dp, WN_C_TOO_BIG_ANSWERS, 1);
}

/* Report the MTU to the frame's sender. Return false if the RFCs forbid an ICMP error for this frame. An error that the
 * rate limit suppresses counts as sent. */
static bool send_too_big(const unit *u, uint32_t mtu)
{
    wn_batch *batch = u->batch;
    uint8_t *out = batch->arena + WN_ICMP_AT + batch->icmp_used;
    size_t cap = WN_ICMP_BYTES - batch->icmp_used;
    if (!wn_icmp_allowed(u->dp, u->now_s))
        return true;
    size_t len = wn_icmp_too_big(u->frame->data, u->frame->len, mtu, out, cap);
    if (len == 0)
        return cap < 2048; /* if the batch had no room for the error, treat it as sent */
    batch->icmp_used += (uint32_t)((len + 63u) & ~63u);
    route_icmp(u, out, (uint32_t)len);
    return true;
}

enum { DROP_TOO_BIG, WHOLE, IN_FRAGMENTS };

/* Decide how to send a frame that is too long for the path, and send an ICMP error where that helps. `longest` is the
 * length of the frame or, for a super-frame, of its longest segment. */
static int handle_too_long(const unit *u, uint32_t longest)
{
    const wn_view *view = u->view;
    uint32_t mtu = max_frame_len(u->to) - view->l3_off;
    bool tagged = view->vlan_tags != 0;
    bool dont_fragment =
        !u->flooded && wn_dont_fragment(u->frame->data, view) && (view->ip_version == 4 || mtu >= WN_IP6_MTU_MIN);
    if (dont_fragment) {
        bool reported = send_too_big(u, mtu);
        if (!tagged && (reported || view->ip_version == 4))
            return DROP_TOO_BIG;
    }
    if (dont_fragment || view->ip_version == 0 || (u->to->stack_frag && longest <= FRAME_LEN_MAX))
        return WHOLE;
    return IN_FRAGMENTS;
}

/* Return the channel for a frame that fits the path: 1 for DF, 0 for non-DF. */
static uint8_t channel(const unit *u)
{
    return (u->view->flags & WN_VIEW_IPV4) && ((u->view->flags & WN_VIEW_DF) || !u->to->stack_frag);
}

static void put_whole(const unit *u, uint8_t df)
{
    wn_frame *frame = u->frame;
    wn_slot *slot = wn_pack_slot(u->batch, u->forwarder, df);
    if (frame->headroom) {
        uint8_t *record = frame->data - WN_RECORD_LEN;
        frame->headroom = 0; /* the headroom now holds this neighbour's record header, so it cannot be reused */
        wn_sleeve_put_record(record, u->src, u->dst, (uint16_t)frame->len);
        wn_pack_add(u->batch, slot, record, WN_RECORD_LEN + frame->len, NULL, 0);
        return;
    }
    uint8_t *record = wn_pack_header(u->batch, 0);
    wn_sleeve_put_record(record, u->src, u->dst, (uint16_t)frame->len);
    wn_pack_add(u->batch, slot, record, WN_RECORD_LEN, frame->data, frame->len);
}

static int send_whole(const unit *u, uint8_t df)
{
    if (u->frame->len > FRAME_LEN_MAX)
        return drop(u, WN_C_DROP_FRAME_TOO_LONG);
    if (!wn_pack_has_room(u->batch, 1, 64))
        return UNIT_NO_ROOM;
    put_whole(u, df);
    return UNIT_SENT;
}

/* Send a frame in IP fragments. The payload is copied, which is acceptable since fragmentation is rare
 * and slow anyway. */
static int send_fragments(const unit *u, const uint8_t *frame, const wn_view *view)
{
    wn_fragments plan;
    uint32_t longest = max_frame_len(u->to);
    uint32_t number = (uint32_t)__atomic_load_n(&u->dp->counters[WN_C_FRAGMENTED_FRAMES], __ATOMIC_RELAXED);
    /* Derive the fragment ID from the contents, so that the fragments of two copies of a flood
     * are duplicates too. */
    if (u->frame->flood && u->tables->overlaps)
        number = (uint32_t)wn_frame_hash(frame, view->l3_off + view->ip_len, longest);
    if (wn_fragments_plan(&plan, frame, view, longest - view->l3_off, number) != WN_OK)
        return drop(u, u->flooded ? WN_C_DROP_TOO_BIG_FLOODED : WN_C_DROP_BAD_FRAGMENT);
    if (!wn_pack_has_room(u->batch, plan.pieces, plan.pieces * (longest + 112u)))
        return UNIT_NO_ROOM;
    wn_slot *slot = wn_pack_slot(u->batch, u->forwarder, (view->flags & WN_VIEW_IPV4) != 0);
    for (uint32_t i = 0; i < plan.pieces; i++) {
        uint8_t *record = u->batch->hdr + u->batch->hdr_used + WN_NAME_LEN;
        uint32_t built = wn_fragments_build(&plan, i, record + WN_RECORD_LEN);
        wn_pack_header(u->batch, built);
        wn_sleeve_put_record(record, u->src, u->dst, (uint16_t)built);
        wn_pack_add(u->batch, slot, record, WN_RECORD_LEN + built, NULL, 0);
    }
    wn_count(u->dp, WN_C_FRAGMENTED_FRAMES, 1);
    return UNIT_SENT;
}

/* Send the segments of a super-frame. Each segment gets its own headers, and the payload is not copied. */
static int send_segments(const unit *u, const wn_segments *plan, uint8_t df)
{
    uint32_t header_bytes = (WN_NAME_LEN + WN_RECORD_LEN + plan->header_len + 31u) & ~15u;
    uint32_t longest = plan->n_segments > 1 ? plan->header_len + plan->gso_size : u->frame->len;
    if (longest > FRAME_LEN_MAX)
        return drop(u, WN_C_DROP_FRAME_TOO_LONG);
    if (!wn_pack_has_room(u->batch, plan->n_segments, plan->n_segments * header_bytes))
        return UNIT_NO_ROOM;
    wn_segments_pack(plan, u->batch, wn_pack_slot(u->batch, u->forwarder, df), u->src, u->dst);
    return UNIT_SENT;
}

/* Send a super-frame whose segments are too long for the path: build each segment, and then fragment it. */
static int fragment_segments(const unit *u, const wn_segments *plan, uint32_t longest)
{
    uint32_t max_len = max_frame_len(u->to);
    uint32_t headers = plan->view.l4_off + 8u; /* including the IPv6 fragment header */
    if (max_len < headers + 8u)
        return drop(u, WN_C_DROP_BAD_FRAGMENT);
    uint32_t recs = plan->n_segments * (longest / ((max_len - headers) & ~7u) + 1u);
    if (!wn_pack_has_room(u->batch, recs, recs * (max_len + 112u) + longest + 64u))
        return UNIT_NO_ROOM;
    uint8_t *segment = wn_pack_header(u->batch, longest); /* scratch memory, reused for each segment */
    for (uint32_t i = 0; i < plan->n_segments; i++) {
        wn_view view = plan->view;
        view.ip_len = wn_segments_build(plan, i, segment) - view.l3_off;
        if (send_fragments(u, segment, &view) == UNIT_NO_ROOM)
            return drop(u, WN_C_DROP_BATCH_FULL);
    }
    return UNIT_SENT;
}

static int send_gso(const unit *u)
{
    wn_segments plan;
    if (wn_segments_plan(&plan, u->frame, u->view) != WN_OK)
        return drop(u, WN_C_DROP_BAD_OFFLOAD);
    uint32_t longest = plan.n_segments > 1 ? plan.header_len + plan.gso_size : u->frame->len;
    uint32_t max_len = max_frame_len(u->to);
    if (longest <= max_len)
        return send_segments(u, &plan, channel(u));
    int how = handle_too_long(u, longest);
    if (how == DROP_TOO_BIG)
        return drop(u, u->flooded ? WN_C_DROP_TOO_BIG_FLOODED : WN_C_DROP_TOO_BIG);
    /* TCP segments can be made shorter, but UDP datagrams must keep their length. */
    if (max_len > plan.header_len)
        wn_segments_limit(&plan, max_len - plan.header_len);
    if (plan.header_len + plan.gso_size <= max_len)
        return send_segments(u, &plan, channel(u));
    return how == IN_FRAGMENTS ? fragment_segments(u, &plan, longest) : send_segments(u, &plan, 0);
}

static int send_plain(const unit *u)
{
    uint32_t len = u->frame->len;
    if (len <= max_frame_len(u->to))
        return send_whole(u, channel(u));
    int how = handle_too_long(u, len);
    if (how == DROP_TOO_BIG)
        return drop(u, u->flooded ? WN_C_DROP_TOO_BIG_FLOODED : WN_C_DROP_TOO_BIG);
    return how == IN_FRAGMENTS ? send_fragments(u, u->frame->data, u->view) : send_whole(u, 0);
}

static int send_unit(unit *u)
{
    if (u->forwarder == WN_FORWARDER_NONE)
        return drop(u, WN_C_DROP_NO_ROUTE);
    u->to = &u->dp->forwarders[u->forwarder];
    if (!wn_can_send(u->to))
        return drop(u, WN_C_DROP_NO_ADDRESS);
    if (u->frame->echo)
        return send_whole(u, 1);
    wn_link_note_sent(&u->dp->forwarders[u->forwarder].liveness, u->frame->len);
    u->frame->to = u->forwarder;
    if (u->frame->flood)
        u->dst = u->to->name; /* the record of a flooded frame names the next hop as destination */
    int done = u->frame->vnet.gso_type == WN_GSO_NONE ? send_plain(u) : send_gso(u);
    if (done == UNIT_SENT && u->frame->flood)
        u->copies++;
    else if (done == UNIT_SENT && (u->frame->n_targets || u->frame->is_copy))
        u->directed++;
    else if (done == UNIT_SENT && u->frame->from != WN_FORWARDER_NONE)
        u->relayed++;
    return done;
}

/* Send a frame with several receivers to one of them, or defer a copy for that receiver (wn_batch.copies). `peer`
 * becomes the copy's destination. A flood is addressed to its next hop anyway, so any known peer will do for it. */
static int send_or_defer(unit *u, uint16_t peer)
{
    wn_batch *batch = u->batch;
    if (!batch->defers || u->forwarder == WN_FORWARDER_NONE || !wn_has_own_link(&u->dp->forwarders[u->forwarder]))
        return send_unit(u);
    if (batch->n_copies == WN_FRAMES)
        return UNIT_NO_ROOM;
    const wn_frame *frame = u->frame;
    batch->copies[batch->n_copies++] = (wn_frame){.data = frame->data,
                                                  .len = frame->len,
                                                  .src_peer = frame->src_peer,
                                                  .dst_peer = peer,
                                                  .from = frame->from,
                                                  .to = u->forwarder,
                                                  .drop = WN_DROP_NONE,
                                                  .is_copy = 1,
                                                  .flood = frame->flood,
                                                  .relay = !frame->flood,
                                                  .vnet = frame->vnet,
                                                  .next = -1};
    return UNIT_SENT;
}

/* Send a request to each of its targets. A request alone is no reason to open a direct path. */
static int send_to_targets(unit *u)
{
    const uint16_t *targets = wn_targets_of(u->batch, u->frame);
    for (; u->batch->encap_hop < u->frame->n_targets; u->batch->encap_hop++) {
        const uint16_t peer = targets[u->batch->encap_hop];
        if (peer >= u->tables->n_peers || !u->tables->peers[peer].known)
            continue; /* the peer has left since wn_lookup */
        u->dst = u->tables->peers[peer].name;
        u->forwarder = u->tables->peers[peer].via;
        if (send_or_defer(u, peer) == UNIT_NO_ROOM)
            return UNIT_NO_ROOM;
    }
    return UNIT_DROPPED;
}

/* Return the next hop of a relayed frame. If the frame comes from its own next hop, or is one that we have sent, the
 * neighbour's routes differ from ours. In that case, use the alternate next hop. */
static uint16_t next_hop(const wn_tables *tables, const wn_frame *frame)
{
    const wn_peer *to = &tables->peers[frame->dst_peer];
    const bool returned = frame->from == to->via || (frame->src_peer == tables->ourself && frame->from != to->u_turn);
    return returned && to->has_u_turn ? to->u_turn : to->via;
}

static int send_unicast(unit *u)
{
    wn_frame *frame = u->frame;
    const bool is_ping = wn_is_ping(frame->data);
    u->dst = u->tables->peers[frame->dst_peer].name;
    if (frame->src_peer != u->tables->ourself || frame->from != WN_FORWARDER_NONE)
        u->forwarder = next_hop(u->tables, frame);
    else if (is_ping && wn_ping_is_passive(frame->data, frame->len))
        u->forwarder = wn_present_hop(u->dp, frame->dst_peer);
    else
        u->forwarder = wn_first_hop(u->dp, frame->dst_peer, frame->len, u->now_s);
    if (is_ping && u->forwarder != WN_FORWARDER_NONE)
        wn_ping_leaves(u->dp, frame, u->forwarder);
    return send_unit(u);
}

/* Send all units of one frame, from batch->encap_hop on. Return UNIT_NO_ROOM if the batch is full; the caller treats
 * all other results alike. */
static int send_frame(unit *u)
{
    wn_frame *frame = u->frame;
    const wn_peer *source = &u->tables->peers[frame->src_peer];
    u->src = source->name;
    u->flooded = frame->flood || wn_is_directed(frame->data);
    if (frame->echo || frame->is_copy) {
        u->dst = u->tables->peers[frame->dst_peer].name;
        u->forwarder = frame->echo ? frame->from : frame->to;
        return send_unit(u);
    }
    if (frame->n_targets)
        return send_to_targets(u);
    if (frame->relay)
        return send_unicast(u);
    for (; u->batch->encap_hop < source->n_hops; u->batch->encap_hop++) {
        u->forwarder = u->tables->hops[source->hops + u->batch->encap_hop];
        if (u->forwarder == frame->from)
            continue; /* never send a flood back to its sender, even while routes are changing */
        if (send_or_defer(u, frame->src_peer) == UNIT_NO_ROOM)
            return UNIT_NO_ROOM;
    }
    return UNIT_DROPPED;
}

int wn_encap(wn_datapath *dp, wn_batch *batch, uint32_t now_s)
{
    int more = 0;
    batch->n_msgs = batch->next_msg = 0;
    batch->n_iovs = batch->hdr_used = 0;
    batch->seal_used = batch->packed_bytes = 0;
    batch->n_recs = batch->n_slots = batch->n_injects = batch->n_events = batch->n_copies = 0;
    if (batch->encap_frame >= batch->n_frames)
        return 0;
    wn_rdlock(&dp->lock);
    if (!dp->tables) {
        wn_rdunlock(&dp->lock);
        return 0;
    }
    unit u = {.dp = dp, .batch = batch, .tables = dp->tables, .now_s = now_s};
    while (batch->encap_frame < batch->n_frames) {
        wn_frame *frame = &batch->frames[batch->encap_frame];
        wn_view view;
        if (frame->drop == WN_DROP_NONE && (frame->relay || frame->flood || frame->n_targets) &&
            frame->src_peer < dp->tables->n_peers && (!frame->relay || frame->dst_peer < dp->tables->n_peers) &&
            wn_frame_parse(frame->data, frame->len, &view) == WN_OK) {
            u.frame = frame;
            u.view = &view;
            if (send_frame(&u) == UNIT_NO_ROOM) {
                if (batch->n_recs > 0 || batch->n_copies > 0) {
                    more = WN_MORE;
                    break;
                }
                wn_count(dp, WN_C_DROP_BATCH_FULL, 1); /* the unit does not even fit in an empty batch */
                batch->encap_hop++;
                if (batch->encap_hop < (frame->flood ? dp->tables->peers[frame->src_peer].n_hops : frame->n_targets))
                    continue;
            }
        }
        batch->encap_frame++;
        batch->encap_hop = 0;
    }
    wn_pack_finish(dp, batch);
    wn_rdunlock(&dp->lock);
    wn_count(dp, WN_C_RELAYED_FRAMES, u.relayed);
    wn_count(dp, WN_C_FLOODED_FRAMES, u.copies);
    wn_count(dp, WN_C_DIRECTED_FRAMES, u.directed);
    return (int)batch->n_msgs | more;
}
