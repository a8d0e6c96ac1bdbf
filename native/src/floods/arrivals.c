/* arrivals.c - does the receiver's part of limiting floods. floods.h explains the terms.
 *
 * This file restores the destination MAC address of directed frames, and learns from received group frames. It also
 * responds to a frame for a local container with a reverse ARP frame from that container's MAC address. The sender's
 * FDB then learns the address, so the sender stops flooding even if the container never sends anything.
 *
 * Ref: docs/protocol/floods.md#received-frames, docs/protocol/floods.md#silent-containers.
 */
#include "floods.h"
#include "packets/bytes.h"

#define RARP_LEN 60u
#define RARP_ROOM 64u

void wn_restore(wn_datapath *dp, wn_frame *frame)
{
    wn_view view;
    wn_frame_parse(frame->data, frame->len, &view);
    if (view.ethertype == WN_TYPE_RARP) {
        frame->deliver = 0; /* A reverse ARP frame only serves to update the FDB. */
    } else if (!wn_group_mac(frame->data, &view, frame->data)) {
        frame->deliver = 0;
        wn_count(dp, WN_C_DROP_BAD_DIRECTED, 1);
    }
}

void wn_group_arrived(wn_datapath *dp, const wn_frame *frame)
{
    if (!dp->floods.settings.enabled)
        return;
    wn_group_frame seen;
    wn_classify(frame->data, frame->len, &seen);
    wn_sighting_note(dp, frame, &seen.sender);
}

/* Return true at most once a minute for each pair of a destination MAC address and a connection to the source peer.
 * Two pairs may collide in the bitmap, but the hash includes the minute, so a collision does not persist. */
static bool is_due(wn_floods *floods, const wn_frame *frame, uint32_t now_s)
{
    const uint32_t minute = now_s / 60;
    if (minute > floods->rarp_minute) {
        floods->rarp_minute = minute;
        memset(floods->rarp_sent, 0, sizeof floods->rarp_sent);
    }
    const uint32_t sender[] = {floods->rarp_minute, frame->src_peer, floods->epochs[frame->src_peer]};
    const uint32_t bit = wn_slot_of(sender, sizeof sender, frame->data, WN_MAC_LEN, WN_RARP_BITS);
    const uint8_t mask = (uint8_t)(1u << bit % 8), before = floods->rarp_sent[bit / 8];
    floods->rarp_sent[bit / 8] = before | mask;
    return !(before & mask);
}

void wn_notify_sender(wn_datapath *dp, wn_batch *batch, const wn_frame *frame, uint32_t now_s)
{
    static const uint8_t rarp_request[] = {0x80, 0x35, 0, 1, 0x08, 0x00, 6, 4, 0, 3};
    if (!dp->floods.settings.enabled || batch->n_frames == WN_FRAMES || batch->icmp_used + RARP_ROOM > WN_ICMP_BYTES ||
        wn_get16(frame->data + 2 * WN_MAC_LEN) == WN_TYPE_RARP || !is_due(&dp->floods, frame, now_s))
        return;
    uint8_t *out = batch->arena + WN_ICMP_AT + batch->icmp_used;
    batch->icmp_used += RARP_ROOM;
    memset(out, 0, RARP_LEN);
    /* A peer that does not accept directed frames would flood such a frame further. So address it to the MAC address
     * from which that peer's frame came. */
    memcpy(out, wn_takes_directed(dp, frame->src_peer) ? wn_directed_mac : frame->data + WN_MAC_LEN, WN_MAC_LEN);
    memcpy(out + WN_MAC_LEN, frame->data, WN_MAC_LEN);
    memcpy(out + 2 * WN_MAC_LEN, rarp_request, sizeof rarp_request);
    memcpy(out + 22, frame->data, WN_MAC_LEN);
    memcpy(out + 32, frame->data, WN_MAC_LEN);
    wn_frame *rarp = wn_batch_add_frame(batch);
    rarp->data = out;
    rarp->len = RARP_LEN;
    rarp->src_peer = dp->tables->ourself;
    rarp->dst_peer = frame->src_peer;
    rarp->relay = 1;
    wn_count(dp, WN_C_MAC_ANSWERS, 1);
}
