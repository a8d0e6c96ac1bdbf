/* messages.c - builds echo requests, responds to them, and reads the responses. An echo is a special frame:
 *
 *   14 zeros | UID (8) | kind | flags | witness (4) | the requester's time in microseconds (4)
 *
 * The witness is a neighbour that the requester reaches with little loss; see witnesses.c.
 *
 * The thread that receives a request sends the response, and the thread that receives the response reads the clock.
 * Python is not involved, so an echo has the same round-trip time as an ordinary frame. On VXLAN, a BPF program sends
 * the responses and counts those that arrive (native/bpf/fast.bpf.c).
 *
 * Ref: docs/protocol/echoes.md.
 */
#include <netpacket/packet.h>

#include "echoes.h"
#include "fast_path/fast.h"
#include "fast_path/fast_maps.h"
#include "packets/bytes.h"

#define KIND_AT 22u
#define FLAGS_AT 23u
#define WITNESS_AT 24u
#define STAMP_AT 28u
/* The flags of a request, in addition to WN_ECHO_HEARD. FLAG_MISSED is shifted left by the index of the overlay on
 * which the sender misses responses. */
#define FLAG_MISSED 2u
#define FLAG_PAUSE 8u
#define FLAG_IDLE 16u

/* ---- receiving, on any thread ------------------------------------------------------------------- */

bool wn_is_echo(const uint8_t *frame, uint32_t len)
{
    return len == WN_ECHO_LEN && (frame[KIND_AT] == WN_ECHO_REQUEST || frame[KIND_AT] == WN_ECHO_RESPONSE);
}

static void take_flags(wn_liveness *live, uint8_t flags)
{
    __atomic_store_n(&live->peer_says_idle, (flags & FLAG_IDLE) != 0, __ATOMIC_RELAXED);
    if (flags & WN_ECHO_HEARD)
        wn_link_note(&live->links[WN_BY_SLEEVE], WN_SIGN_HEARD);
    if (flags & FLAG_PAUSE)
        wn_link_note(&live->links[WN_BY_SLEEVE], WN_SIGN_PAUSE);
    for (int overlay = 0; overlay < WN_OVERLAYS; overlay++)
        if (flags & FLAG_MISSED << overlay)
            wn_link_note(&live->links[overlay], WN_SIGN_MISSED | WN_SIGN_SUSPECT);
}

bool wn_echo_take(wn_datapath *dp, uint16_t forwarder, uint8_t *frame)
{
    wn_liveness *live = &dp->forwarders[forwarder].liveness;
    const uint64_t uid = (uint64_t)wn_get32(frame + WN_ETH_LEN) << 32 | wn_get32(frame + WN_ETH_LEN + 4);
    const bool is_ours = uid == __atomic_load_n(&live->uid, __ATOMIC_RELAXED);
    if (frame[KIND_AT] == WN_ECHO_REQUEST) {
        /* Respond whatever the UID is. While a control process restarts, the two ends may have different UIDs. */
        if (is_ours)
            take_flags(live, frame[FLAGS_AT]);
        if (is_ours && wn_get32(frame + WITNESS_AT))
            __atomic_store_n(&live->witness, wn_get32(frame + WITNESS_AT), __ATOMIC_RELAXED);
        frame[KIND_AT] = WN_ECHO_RESPONSE;
        return true;
    }
    if (is_ours) {
        const uint32_t rtt_us = (uint32_t)wn_echoes_clock_us(dp) - wn_get32(frame + STAMP_AT);
        __atomic_store_n(&live->last_us, rtt_us, __ATOMIC_RELAXED);
        if (rtt_us > __atomic_load_n(&live->longest_us, __ATOMIC_RELAXED))
            __atomic_store_n(&live->longest_us, rtt_us, __ATOMIC_RELAXED);
        __atomic_fetch_add(&live->responses, 1, __ATOMIC_RELEASE);
    }
    return false;
}

/* ---- requests ------------------------------------------------------------------------------------ */

static void put_request(uint8_t *frame, uint64_t uid, uint32_t flags)
{
    memset(frame, 0, WN_ECHO_LEN);
    wn_put32(frame + WN_ETH_LEN, (uint32_t)(uid >> 32));
    wn_put32(frame + WN_ETH_LEN + 4, (uint32_t)uid);
    frame[KIND_AT] = WN_ECHO_REQUEST;
    frame[FLAGS_AT] = (uint8_t)flags;
}

static void request_by_sleeve(wn_datapath *dp, wn_batch *batch, uint16_t forwarder, uint32_t flags)
{
    wn_forwarder *f = &dp->forwarders[forwarder];
    uint8_t record[WN_RECORD_LEN + WN_ECHO_LEN];
    if (!wn_can_send(f))
        return;
    wn_sleeve_put_record(record, dp->tables->peers[dp->tables->ourself].name, f->name, WN_ECHO_LEN);
    put_request(record + WN_RECORD_LEN, f->liveness.uid, flags);
    if (f->liveness.links[WN_BY_SLEEVE].loss.is_lossy)
        wn_put32(record + WN_RECORD_LEN + WITNESS_AT, wn_witness_next(dp, &f->liveness));
    wn_put32(record + WN_RECORD_LEN + STAMP_AT, (uint32_t)wn_echoes_clock_us(dp));
    wn_batch_put_message(dp, batch, forwarder, 1, record, sizeof record);
}

/* Send a request on the router's port, like a VXLAN heartbeat, so that the BPF program encapsulates it. If the kernel
 * refuses to send the request, it counts as lost. */
static void request_by_vxlan(const wn_tick *t, const wn_forwarder *f, uint32_t flags)
{
    const struct sockaddr_ll port = {.sll_family = AF_PACKET, .sll_ifindex = (int)t->fast->port};
    const uint32_t peer = f->peer;
    uint8_t frame[WN_ECHO_LEN];
    put_request(frame, f->liveness.uid, flags);
    memcpy(frame + WN_FAST_PEER_AT, &peer, sizeof peer);
    sendto(t->vxlan_fd, frame, sizeof frame, MSG_DONTWAIT, (const struct sockaddr *)&port, sizeof port);
}

void wn_echo_request(const wn_tick *t, uint16_t forwarder, int overlay)
{
    wn_forwarder *f = &t->dp->forwarders[forwarder];
    wn_link *links = f->liveness.links;
    uint32_t flags = t->now_ms < links[overlay].receiving_until_ms ? WN_ECHO_HEARD : 0;
    for (int i = 0; i < WN_OVERLAYS; i++)
        if (wn_detector_misses(&links[i].detector))
            flags |= FLAG_MISSED << i;
    wn_loss_asked(&links[overlay].loss, t->now_ms);
    if (overlay == WN_BY_SLEEVE)
        request_by_sleeve(t->dp, t->batch, forwarder, flags | (f->liveness.says_idle ? FLAG_IDLE : 0));
    else if (t->fast)
        request_by_vxlan(t, f, flags);
}

void wn_echo_send_pause(wn_datapath *dp, wn_batch *batch, uint16_t forwarder)
{
    request_by_sleeve(dp, batch, forwarder, FLAG_PAUSE);
}
