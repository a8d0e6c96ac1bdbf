/* lookup.c - finds the destination of frames captured from the bridge (docs/protocol/sleeve.md#captured-frames).
 *
 * Bulk traffic has many consecutive frames between the same two MAC addresses. Such frames share one FDB lookup.
 */
#include "floods/floods.h"
#include "packets/bytes.h"
#include "ping.h"
#include "tables/tables.h"

/* The group address of spanning tree, 01:80:c2:00:00:00. Frames for it never leave the host. */
static const uint8_t stp_mac[WN_MAC_LEN] = {0x01, 0x80, 0xc2, 0, 0, 0};

/* Complete the partial checksum of a frame that is not a super-frame. Return false if its virtio header is invalid. */
static bool finish_checksum(wn_frame *frame)
{
    uint32_t start = frame->vnet.csum_start;
    uint32_t field = start + frame->vnet.csum_offset;
    if (start < WN_ETH_LEN || field + 2 > frame->len)
        return false;
    uint16_t sum = (uint16_t)~wn_csum_fold(wn_csum_add(frame->data + start, frame->len - start, 0));
    /* Write 0xffff instead of 0. In UDP, 0 means "no checksum"; in TCP, the two values are equivalent. */
    if (sum == 0)
        sum = 0xffff;
    wn_put16(frame->data + field, sum);
    frame->vnet.flags = 0;
    return true;
}

static void decide(wn_datapath *dp, const wn_tables *tables, wn_frame *frame, uint32_t now_s)
{
    static const uint8_t zeros[WN_ETH_LEN];
    if (memcmp(frame->data, zeros, WN_ETH_LEN) == 0) { /* a VXLAN heartbeat that the fast path did not forward */
        frame->drop = WN_C_DROP_STRAY_SPECIAL;
        return;
    }
    int learned = wn_fdb_learn_local(dp->fdb, frame->data + WN_MAC_LEN, tables->ourself, now_s);
    if (learned == WN_LEARN_CONFLICT) {
        frame->drop = WN_C_DROP_REMOTE_SOURCE;
        return;
    }
    if (learned == WN_LEARN_NEW) {
        frame->has_new_source = true;
        wn_count(dp, WN_C_FDB_LEARNED, 1);
    } else if (learned == WN_LEARN_FULL) {
        wn_count(dp, WN_C_FDB_FULL, 1);
    }
    if (memcmp(frame->data, stp_mac, WN_MAC_LEN) == 0) {
        frame->drop = WN_C_DROP_STP;
        return;
    }
    uint16_t peer = wn_fdb_lookup(dp->fdb, frame->data, now_s);
    frame->src_peer = tables->ourself;
    if (peer == tables->ourself) {
        frame->drop = WN_C_DROP_LOCAL_DESTINATION;
    } else if (peer != WN_PEER_NONE) {
        frame->relay = 1;
        frame->dst_peer = peer;
    } else {
        frame->flood = 1;
        frame->dst_peer = WN_PEER_BROADCAST;
    }
}

int wn_lookup(wn_datapath *dp, wn_batch *batch, uint32_t now_s)
{
    uint32_t n_forwarded = 0;
    uint64_t bytes = 0;
    const wn_frame *last = NULL;
    wn_rdlock(&dp->lock);
    const wn_tables *tables = dp->tables;
    pthread_mutex_lock(&dp->fdb_lock);
    wn_datapath_sweep(dp, now_s);
    for (uint32_t i = 0; i < batch->n_frames && i < WN_FDB_AHEAD; i++)
        wn_fdb_prefetch_frame(dp->fdb, &batch->frames[i]);
    for (uint32_t i = 0; i < batch->n_frames; i++) {
        wn_frame *frame = &batch->frames[i];
        if (i + WN_FDB_AHEAD < batch->n_frames)
            wn_fdb_prefetch_frame(dp->fdb, &batch->frames[i + WN_FDB_AHEAD]);
        bytes += frame->len;
        if (frame->len < WN_ETH_LEN) {
            frame->drop = WN_C_DROP_SHORT_FRAME;
        } else if (!tables) {
            frame->drop = WN_C_DROP_NO_ROUTE;
        } else if (wn_is_ping(frame->data)) {
            wn_ping_captured(tables, frame);
        } else if (last && memcmp(last->data, frame->data, 2 * WN_MAC_LEN) == 0) {
            frame->src_peer = last->src_peer;
            frame->dst_peer = last->dst_peer;
            frame->relay = last->relay;
            frame->flood = last->flood;
            frame->drop = last->drop;
        } else {
            decide(dp, tables, frame, now_s);
            last = frame;
        }
        if (frame->drop == WN_DROP_NONE && (frame->vnet.flags & WN_VNET_NEEDS_CSUM) &&
            frame->vnet.gso_type == WN_GSO_NONE && !finish_checksum(frame)) {
            frame->drop = WN_C_DROP_BAD_OFFLOAD;
            frame->relay = frame->flood = 0;
            if (last == frame)
                last = NULL; /* the fault is only in this frame, so the next frame must not copy its result */
        }
        if (frame->flood && (frame->data[0] & 1)) {
            wn_steer(dp, batch, frame, now_s);
            if (!frame->flood)
                last = NULL; /* the result of wn_steer depends on more than the MAC addresses */
        }
        if (frame->drop == WN_C_DROP_REMOTE_SOURCE)
            wn_moves_refused(&dp->moves, frame, now_s);
        if (frame->drop != WN_DROP_NONE)
            wn_count(dp, frame->drop, 1);
        else
            n_forwarded++;
    }
    pthread_mutex_unlock(&dp->fdb_lock);
    wn_rdunlock(&dp->lock);
    wn_count(dp, WN_C_CAPTURED_FRAMES, batch->n_frames);
    wn_count(dp, WN_C_CAPTURED_BYTES, bytes);
    return (int)n_forwarded;
}
