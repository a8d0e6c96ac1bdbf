/* resolve.c - finds the destination of received frames that are addressed to us, and learns their sources.
 *
 * Ref: docs/protocol/sleeve.md#received-frames.
 */
#include "floods/floods.h"
#include "ping.h"
#include "stages.h"
#include "tables/tables.h"

#include <sys/param.h>

typedef struct resolver {
    wn_datapath *dp;
    wn_batch *batch;
    const wn_tables *tables;
    const wn_frame *last; /* the last frame whose MAC addresses were looked up */
    uint64_t now_ms;
    uint32_t now_s;
    bool is_stale; /* the frames may have waited through a freeze of this router */
} resolver;

/* Return true if we forward a flood of `source` that arrived from `from`, which must be our parent in the source's
 * broadcast tree. Frames have no hop count, so only this check prevents a loop while peers disagree about the tree. */
static bool forwards_flood(const wn_peer *source, uint16_t from)
{
    return source->n_hops > 0 && !wn_is_path(from) && (source->parent == WN_FORWARDER_NONE || source->parent == from);
}

/* Learn the source of a frame that is addressed to us, and find out whether its destination is on our bridge. */
static void look_up(resolver *r, wn_frame *frame)
{
    if (r->last && r->last->src_peer == frame->src_peer && memcmp(r->last->data, frame->data, 2 * WN_MAC_LEN) == 0) {
        frame->here = r->last->here;
        return;
    }
    int learned = wn_fdb_learn_remote(r->dp->fdb, frame->data + WN_MAC_LEN, frame->src_peer, r->now_s);
    if (learned == WN_LEARN_NEW)
        wn_count(r->dp, WN_C_FDB_LEARNED, 1);
    else if (learned == WN_LEARN_MOVED)
        wn_count(r->dp, WN_C_FDB_MOVED, 1);
    else if (learned == WN_LEARN_FULL)
        wn_count(r->dp, WN_C_FDB_FULL, 1);
    uint16_t at = wn_fdb_lookup(r->dp->fdb, frame->data, r->now_s);
    frame->here = at == r->tables->ourself;
    r->last = frame;
    if (frame->here)
        wn_notify_sender(r->dp, r->batch, frame, r->now_s);
}

/* Return true if a frame has to be checked for being a duplicate. A unicast frame for our bridge does not show whether
 * it was flooded, so it is checked only for a while after its source's broadcast tree has changed. */
static bool may_be_duplicate(const resolver *r, const wn_frame *frame)
{
    return r->tables->overlaps && (!frame->here || r->now_ms < r->tables->peers[frame->src_peer].overlap_until_ms);
}

/* Resolve a frame that is addressed to us. The frame is flooded further if forwards_flood allows that, unless it is
 * meant only for selected peers (a directed frame), is a duplicate, or is unicast for a MAC address on our bridge. */
static void resolve(resolver *r, wn_frame *frame)
{
    const wn_peer *source = &r->tables->peers[frame->src_peer];
    const bool directed = wn_is_directed(frame->data);
    if (directed)
        wn_restore(r->dp, frame);
    look_up(r, frame);
    if (r->is_stale && !frame->here && !directed) {
        frame->deliver = 0;
        wn_count(r->dp, WN_C_DROP_STALE_FLOOD, 1);
        return;
    }
    frame->flood = !frame->here && !directed && forwards_flood(source, frame->from);
    if (!directed && may_be_duplicate(r, frame))
        wn_suppress_duplicate(r->dp, frame, r->now_ms);
    if (frame->data[0] & 1) {
        wn_moves_received(&r->dp->moves, frame, r->now_s);
        wn_group_arrived(r->dp, frame);
    }
}

/* Decide where a frame that is addressed to us goes. Return true if its headers alone show that it is only for our
 * bridge, so that the same decision holds for the predicted frames after it (prediction.h). */
static bool decide(resolver *r, wn_frame *frame, uint32_t mtu)
{
    if (wn_is_ping(frame->data))
        wn_ping_arrived(r->dp, frame, r->now_s);
    else
        resolve(r, frame);
    const bool is_oversize = mtu && frame->len > mtu + WN_ETH_LEN;
    if (frame->deliver && is_oversize)
        wn_oversize(r->dp, r->batch, frame, r->tables->ourself, mtu, r->now_s);
    return frame->here && !is_oversize && !may_be_duplicate(r, frame);
}

void wn_resolve(wn_datapath *dp, wn_batch *batch, uint32_t now_s)
{
    wn_frame *const frames = batch->frames;
    const uint32_t count = batch->n_frames; /* excludes the ICMP errors and reverse ARP that the loop appends */
    const uint32_t mtu = __atomic_load_n(&dp->port_mtu, __ATOMIC_RELAXED);
    pthread_mutex_lock(&dp->fdb_lock);
    wn_datapath_sweep(dp, now_s);
    resolver r = {.dp = dp, .batch = batch, .tables = dp->tables, .now_s = now_s, .now_ms = wn_coarse_ms(dp)};
    r.is_stale = wn_floods_are_stale(&dp->floods, r.now_ms);
    for (uint32_t i = 0, prefetched = 0; i < count; i++) {
        for (prefetched = MAX(prefetched, i); prefetched < count && prefetched <= i + WN_FDB_AHEAD; prefetched++)
            if (!frames[prefetched].is_predicted)
                wn_fdb_prefetch_frame(dp->fdb, &frames[prefetched]);
        frames[i].is_predicted = 0; /* a predicted frame gets here only if it needs its own decision */
        if (frames[i].deliver && decide(&r, &frames[i], mtu))
            while (i + 1 < count && frames[i + 1].is_predicted)
                frames[++i].here = 1;
    }
    pthread_mutex_unlock(&dp->fdb_lock);
}
