/* moves.c - distinguishes a MAC address that has moved to this host from a loop (docs/protocol/sleeve.md#mac-table).
 *
 * In both cases, the bridge gives us frames whose source the FDB has at another peer. In a loop, however, a copy of
 * each broadcast also arrives from the overlay, shortly before or after. A container that has moved here begins with
 * ARP or neighbour discovery, and no copies of these frames arrive.
 *
 * So this file keeps such frames for a moment. If no copy arrives from the overlay meanwhile, wn_moves_confirm moves
 * the FDB entry to this host, and the kept frames are forwarded.
 */
#include <sys/eventfd.h>

#include "packets/bytes.h"
#include "tables.h"

/* Only this many bytes of two frames are compared: the length of an ARP request, without the padding that LANs add. */
#define COMPARED_LEN 42u
/* The time for which a frame from the overlay is remembered. */
#define COPY_S 2u

/* Return true if a frame may announce a move: it is a short broadcast or multicast of ARP, reverse ARP or IPv6. */
static bool may_announce_move(const wn_frame *frame)
{
    if (!(frame->data[0] & 1) || frame->len < COMPARED_LEN || frame->len > WN_MOVE_LEN || frame->vnet.flags)
        return false;
    uint16_t type = wn_get16(frame->data + 2 * WN_MAC_LEN);
    return type == 0x0806 || type == 0x8035 || type == 0x86dd;
}

/* Return the hash slot with the time until which this frame counts as a copy of a frame from the overlay. Different
 * frames may collide in a slot, which only delays a move. */
static uint32_t *copy_until_s(wn_moves *moves, const wn_frame *frame)
{
    uint32_t hash = 2166136261u;
    for (uint32_t i = 0; i < COMPARED_LEN; i++)
        hash = (hash ^ frame->data[i]) * 16777619u;
    return &moves->copy_until_s[(hash ^ hash >> 16) % WN_MOVE_COPIES];
}

void wn_moves_received(wn_moves *moves, const wn_frame *frame, uint32_t now_s)
{
    if (may_announce_move(frame))
        *copy_until_s(moves, frame) = now_s + COPY_S;
}

void wn_moves_refused(wn_moves *moves, const wn_frame *frame, uint32_t now_s)
{
    if (moves->fd < 0 || moves->n == WN_MOVES || !may_announce_move(frame) || now_s < *copy_until_s(moves, frame))
        return;
    memcpy(moves->kept[moves->n].data, frame->data, frame->len);
    moves->kept[moves->n].len = frame->len;
    if (moves->n++ == 0)
        eventfd_write(moves->fd, 1);
}

void wn_moves_watch(wn_datapath *dp, int fd)
{
    pthread_mutex_lock(&dp->fdb_lock);
    dp->moves.fd = fd;
    dp->moves.n = 0;
    pthread_mutex_unlock(&dp->fdb_lock);
}

void wn_moves_take(wn_datapath *dp, wn_batch *batch)
{
    wn_batch_reset(batch);
    pthread_mutex_lock(&dp->fdb_lock);
    for (uint32_t i = 0; i < dp->moves.n; i++)
        wn_batch_put_captured(batch, NULL, dp->moves.kept[i].data, dp->moves.kept[i].len);
    dp->moves.n = 0;
    pthread_mutex_unlock(&dp->fdb_lock);
}

void wn_moves_confirm(wn_datapath *dp, wn_batch *batch, uint32_t taken_s, uint32_t now_s)
{
    uint32_t confirmed = 0;
    wn_rdlock(&dp->lock);
    pthread_mutex_lock(&dp->fdb_lock);
    for (uint32_t i = 0; dp->tables && i < batch->n_frames; i++) {
        const wn_frame *frame = &batch->frames[i];
        if (!may_announce_move(frame) || taken_s < *copy_until_s(&dp->moves, frame))
            continue;
        if (wn_fdb_learn_remote(dp->fdb, frame->data + WN_MAC_LEN, dp->tables->ourself, now_s) == WN_LEARN_MOVED)
            wn_count(dp, WN_C_FDB_MOVED, 1);
        batch->frames[confirmed] = *frame;
        batch->frames[confirmed++].has_new_source = true;
    }
    pthread_mutex_unlock(&dp->fdb_lock);
    wn_rdunlock(&dp->lock);
    batch->n_frames = confirmed;
}
