/* echoes.c - sends and answers echo requests, and feeds the detector of each link with what has happened on it.
 *
 *   14 zeros | UID (8) | kind | flags | zeros (4) | the requester's time in microseconds (4)
 *
 * The thread that receives a request answers it, and that which receives the response reads the clock. So the round
 * trip is that of frames, and Python has no part in it. On VXLAN the kernel does both (native/bpf/fast.bpf.c).
 *
 * Source of truth: docs/protocol/echoes.md.
 */
#include "echoes.h"

#include <netpacket/packet.h>
#include <time.h>

#include "fast_path/fast.h"
#include "fast_path/fast_maps.h"
#include "packets/bytes.h"
#include "tables/tables.h"

#define KIND_AT 22u
#define FLAGS_AT 23u
#define STAMP_AT 28u
/* Further flags, next to WN_ECHO_HEARD. The first is shifted by the overlay that it is about. */
#define FLAG_MISSED 2u
#define FLAG_PAUSE 8u

/* So many frames in one tick may be a part of bulk traffic. */
#define BULK_FRAMES 2u
/* How long received frames, and the peer's flags, count. */
#define RECEIVING_MS 300u
#define MISSED_MS 2500u
#define PAUSE_MS 4000u
/* A round trip that differs from the median by a factor of two, and by more than this, is measured again. */
#define JITTER_US 250u

typedef struct ticker {
    wn_datapath *dp;
    wn_batch *batch;
    const wn_fast *fast;
    int vxlan_fd;
    uint64_t now_ms;
    uint32_t overload_ms;
    bool retries;
} ticker;

static uint64_t clock_us(const wn_datapath *dp)
{
    struct timespec now;
    if (dp->echoes.clock_us)
        return dp->echoes.clock_us;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (uint64_t)now.tv_sec * 1000000u + (uint64_t)now.tv_nsec / 1000u;
}

void wn_echoes_set_clock(wn_datapath *dp, uint64_t now_us) { dp->echoes.clock_us = now_us; }

/* ---- receiving, on any thread ------------------------------------------------------------------- */

bool wn_is_echo(const uint8_t *frame, uint32_t len)
{
    return len == WN_ECHO_LEN && (frame[KIND_AT] == WN_ECHO_REQUEST || frame[KIND_AT] == WN_ECHO_RESPONSE);
}

static void take_flags(wn_liveness *live, uint8_t flags)
{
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
        /* Any UID gets a response: while a control restarts, the two ends may have different connections. */
        if (is_ours)
            take_flags(live, frame[FLAGS_AT]);
        frame[KIND_AT] = WN_ECHO_RESPONSE;
        return true;
    }
    if (is_ours) {
        const uint32_t rtt_us = (uint32_t)clock_us(dp) - wn_get32(frame + STAMP_AT);
        __atomic_store_n(&live->last_us, rtt_us, __ATOMIC_RELAXED);
        if (rtt_us > __atomic_load_n(&live->longest_us, __ATOMIC_RELAXED))
            __atomic_store_n(&live->longest_us, rtt_us, __ATOMIC_RELAXED);
        wn_link_note(&live->links[WN_BY_SLEEVE], WN_SIGN_RESPONSE);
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
    const wn_forwarder *f = &dp->forwarders[forwarder];
    uint8_t record[WN_RECORD_LEN + WN_ECHO_LEN];
    if (!wn_can_send(f))
        return;
    wn_sleeve_put_record(record, dp->tables->peers[dp->tables->ourself].name, f->name, WN_ECHO_LEN);
    put_request(record + WN_RECORD_LEN, f->liveness.uid, flags);
    wn_put32(record + WN_RECORD_LEN + STAMP_AT, (uint32_t)clock_us(dp));
    wn_batch_put_message(dp, batch, forwarder, 1, record, sizeof record);
}

/* It leaves by the router's port like a heartbeat. If the kernel refuses it, it counts as lost. */
static void request_by_vxlan(const ticker *t, const wn_forwarder *f, uint32_t flags)
{
    const struct sockaddr_ll port = {.sll_family = AF_PACKET, .sll_ifindex = (int)t->fast->port};
    const uint32_t peer = f->peer;
    uint8_t frame[WN_ECHO_LEN];
    put_request(frame, f->liveness.uid, flags);
    memcpy(frame + WN_FAST_PEER_AT, &peer, sizeof peer);
    sendto(t->vxlan_fd, frame, sizeof frame, MSG_DONTWAIT, (const struct sockaddr *)&port, sizeof port);
}

static void request(const ticker *t, uint16_t forwarder, int overlay)
{
    const wn_forwarder *f = &t->dp->forwarders[forwarder];
    const wn_link *links = f->liveness.links;
    uint32_t flags = t->now_ms < links[overlay].receiving_until_ms ? WN_ECHO_HEARD : 0;
    for (int each = 0; each < WN_OVERLAYS; each++)
        if (wn_detector_misses(&links[each].detector))
            flags |= FLAG_MISSED << each;
    if (overlay == WN_BY_SLEEVE)
        request_by_sleeve(t->dp, t->batch, forwarder, flags);
    else if (t->fast)
        request_by_vxlan(t, f, flags);
}

/* ---- ticks --------------------------------------------------------------------------------------- */

static uint64_t increase(uint64_t *kept, uint64_t count)
{
    const uint64_t before = *kept;
    *kept = count;
    return count - before;
}

/* Take a link's signs, with those that follow from its count of received frames. */
static uint8_t take_signs(wn_link *link, uint64_t rx_frames, uint64_t now_ms)
{
    uint8_t signs = __atomic_exchange_n(&link->signs, 0, __ATOMIC_ACQUIRE);
    if (signs & WN_SIGN_MISSED)
        link->missed_until_ms = now_ms + MISSED_MS;
    if (increase(&link->rx_frames, rx_frames) >= BULK_FRAMES) {
        link->receiving_until_ms = now_ms + RECEIVING_MS;
        signs |= WN_SIGN_SENT; /* the sender needs our requests, for their flag */
        if (now_ms >= link->missed_until_ms)
            signs |= WN_SIGN_HEARD; /* it probes too, and would have said that it misses us */
    }
    return signs;
}

static uint8_t take_kernel_signs(const wn_fast *fast, wn_forwarder *f, uint64_t now_ms)
{
    wn_liveness *live = &f->liveness;
    if (!fast || !live->links[WN_BY_VXLAN].watched)
        return 0;
    const volatile struct wn_fast_count *count = &fast->counts[f->peer];
    uint8_t signs = take_signs(&live->links[WN_BY_VXLAN], count->rx_frames, now_ms);
    if (increase(&live->kernel_tx_frames, count->tx_frames))
        signs |= WN_SIGN_SENT;
    if (increase(&live->kernel_responses, count->responses))
        signs |= WN_SIGN_RESPONSE;
    if (increase(&live->kernel_heard, count->heard))
        signs |= WN_SIGN_HEARD;
    return signs;
}

static uint32_t median_us(const wn_liveness *live)
{
    const uint32_t n = live->n_samples < WN_RTT_SAMPLES ? live->n_samples : WN_RTT_SAMPLES;
    uint32_t sorted[WN_RTT_SAMPLES] = {0};
    for (uint32_t i = 0; i < n; i++) {
        uint32_t at = i;
        for (; at > 0 && sorted[at - 1] > live->samples_us[i]; at--)
            sorted[at] = sorted[at - 1];
        sorted[at] = live->samples_us[i];
    }
    return n ? sorted[(n - 1) / 2] : 0;
}

static void measure(wn_liveness *live)
{
    const uint32_t last_us = __atomic_load_n(&live->last_us, __ATOMIC_RELAXED);
    const uint32_t longest_us = __atomic_exchange_n(&live->longest_us, 0, __ATOMIC_RELAXED);
    live->samples_us[live->n_samples++ % WN_RTT_SAMPLES] = last_us;
    const uint32_t usual_us = median_us(live);
    live->is_rtt_settled =
        live->n_samples >= WN_RTT_SAMPLES && last_us / 2 <= usual_us + JITTER_US && usual_us / 2 <= last_us + JITTER_US;
    for (int overlay = 0; overlay < WN_OVERLAYS; overlay++)
        wn_detector_measured(&live->links[overlay].detector, last_us / 1000, longest_us / 1000);
}

/* Frames get through and echoes do not: a full queue drops them, and both overlays share that queue. */
static bool is_congested(const wn_link *link, uint8_t signs)
{
    return (signs & (WN_SIGN_HEARD | WN_SIGN_RESPONSE)) == WN_SIGN_HEARD && wn_detector_is_overdue(&link->detector);
}

/* Gather the signs of both links of a forwarder. */
static void gather(const ticker *t, wn_forwarder *f, uint8_t signs[WN_OVERLAYS])
{
    wn_liveness *live = &f->liveness;
    wn_link *sleeve = &live->links[WN_BY_SLEEVE], *vxlan = &live->links[WN_BY_VXLAN];
    signs[WN_BY_SLEEVE] = take_signs(sleeve, __atomic_load_n(&f->rx_frames, __ATOMIC_RELAXED), t->now_ms);
    signs[WN_BY_VXLAN] = take_kernel_signs(t->fast, f, t->now_ms);
    if (signs[WN_BY_SLEEVE] & WN_SIGN_RESPONSE)
        measure(live);
    if (signs[WN_BY_SLEEVE] & WN_SIGN_PAUSE)
        live->paused_until_ms = t->now_ms + PAUSE_MS;
    /* Most faults hit both overlays, which must not time out one after the other. */
    if (live->is_transit || !live->is_rtt_settled || (signs[WN_BY_VXLAN] & WN_SIGN_SENT) ||
        wn_detector_is_overdue(&vxlan->detector))
        signs[WN_BY_SLEEVE] |= WN_SIGN_SENT;
    if (wn_detector_is_overdue(&sleeve->detector))
        signs[WN_BY_VXLAN] |= WN_SIGN_SENT;
    if (t->now_ms < live->paused_until_ms || is_congested(sleeve, signs[WN_BY_SLEEVE]) ||
        is_congested(vxlan, signs[WN_BY_VXLAN])) {
        signs[WN_BY_SLEEVE] |= WN_SIGN_EXCUSED;
        signs[WN_BY_VXLAN] |= WN_SIGN_EXCUSED;
    }
}

/* Return true if the state of one of the forwarder's links has changed. */
static bool tick_forwarder(ticker *t, uint16_t forwarder)
{
    wn_forwarder *f = &t->dp->forwarders[forwarder];
    uint8_t signs[WN_OVERLAYS];
    bool changed = false;
    gather(t, f, signs);
    /* VXLAN first, since a request on the sleeve reports its state */
    for (int overlay = WN_OVERLAYS; overlay-- > 0;) {
        wn_link *link = &f->liveness.links[overlay];
        const uint8_t before = link->detector.state;
        if (link->watched && wn_detector_tick(&link->detector, signs[overlay], t->overload_ms, t->now_ms))
            request(t, forwarder, overlay);
        t->retries |= wn_detector_is_overdue(&link->detector);
        if (link->detector.state != before) {
            __atomic_store_n(&link->given_up, link->detector.state != WN_LINK_ALIVE, __ATOMIC_RELAXED);
            changed = true;
        }
    }
    return changed;
}

/* Return the first forwarder from `from` on that has a watched link; WN_FORWARDERS_MAX if there is none. */
static uint16_t next_watched(wn_datapath *dp, uint32_t from)
{
    while (dp->tables && from < WN_FORWARDERS_MAX) {
        const uint64_t bits = dp->echoes.watched[from / 64] >> from % 64;
        if (!bits) {
            from = (from | 63) + 1;
            continue;
        }
        from += (uint32_t)__builtin_ctzll(bits);
        const wn_link *links = dp->forwarders[from].liveness.links;
        if (links[WN_BY_SLEEVE].watched || links[WN_BY_VXLAN].watched)
            return (uint16_t)from;
        dp->echoes.watched[from / 64] &= ~(1ull << from % 64);
    }
    return WN_FORWARDERS_MAX;
}

/* This thread alone changes tables and forwarders, so it reads them without the lock. */
int wn_echoes_tick(wn_datapath *dp, wn_batch *batch, int vxlan_fd, uint16_t *changed)
{
    const uint64_t now_ms = clock_us(dp) / 1000;
    ticker t = {dp,   batch, wn_fdb_fast(dp->fdb), vxlan_fd, now_ms, wn_overload_tick(&dp->echoes.overload, now_ms),
                false};
    int n = 0;
    wn_batch_reset(batch);
    for (uint16_t each = next_watched(dp, 0); each < WN_FORWARDERS_MAX; each = next_watched(dp, each + 1u))
        if (tick_forwarder(&t, each))
            changed[n++] = each;
    return n | (t.retries ? WN_MORE : 0);
}

void wn_echoes_announce_pause(wn_datapath *dp, wn_batch *batch)
{
    wn_batch_reset(batch);
    for (uint16_t each = next_watched(dp, 0); each < WN_FORWARDERS_MAX; each = next_watched(dp, each + 1u))
        request_by_sleeve(dp, batch, each, FLAG_PAUSE);
}

/* ---- settings and status ------------------------------------------------------------------------- */

static bool is_link(uint16_t forwarder, int overlay)
{
    return forwarder < WN_FORWARDERS_MAX && overlay >= 0 && overlay < WN_OVERLAYS;
}

int wn_link_unwatch(wn_datapath *dp, uint16_t forwarder, int overlay)
{
    if (!is_link(forwarder, overlay))
        return WN_ERR_RANGE;
    wn_liveness *live = &dp->forwarders[forwarder].liveness;
    wn_link *link = &live->links[overlay];
    link->watched = false;
    link->detector = (wn_detector){.silences = link->detector.silences};
    __atomic_store_n(&link->given_up, false, __ATOMIC_RELAXED);
    if (overlay == WN_BY_SLEEVE)
        live->n_samples = 0;
    return WN_OK;
}

int wn_link_watch(wn_datapath *dp, uint16_t forwarder, int overlay, uint64_t uid)
{
    if (wn_link_unwatch(dp, forwarder, overlay) != WN_OK || !dp->forwarders[forwarder].in_use)
        return WN_ERR_RANGE;
    wn_forwarder *f = &dp->forwarders[forwarder];
    __atomic_store_n(&f->liveness.uid, uid, __ATOMIC_RELAXED);
    __atomic_store_n(&f->liveness.links[overlay].signs, 0, __ATOMIC_RELAXED);
    f->liveness.links[overlay].watched = true;
    dp->echoes.watched[forwarder / 64] |= 1ull << forwarder % 64;
    if (overlay == WN_BY_VXLAN) /* the kernel's counts include those of earlier links */
        take_kernel_signs(wn_fdb_fast(dp->fdb), f, 0);
    return WN_OK;
}

int wn_link_hold(wn_datapath *dp, uint16_t forwarder, uint32_t hold_ms)
{
    if (forwarder >= WN_NEIGHBOURS_MAX || !dp->forwarders[forwarder].liveness.links[WN_BY_SLEEVE].watched)
        return WN_ERR_RANGE;
    wn_link *link = &dp->forwarders[forwarder].liveness.links[WN_BY_SLEEVE];
    link->detector = (wn_detector){.state = WN_LINK_HELD,
                                   .silences = link->detector.silences,
                                   .flaps = 1,
                                   .held_until_ms = clock_us(dp) / 1000 + hold_ms};
    __atomic_store_n(&link->given_up, true, __ATOMIC_RELAXED);
    return WN_OK;
}

int wn_link_set_transit(wn_datapath *dp, uint16_t forwarder, int is_transit)
{
    if (forwarder >= WN_FORWARDERS_MAX)
        return WN_ERR_RANGE;
    dp->forwarders[forwarder].liveness.is_transit = is_transit != 0;
    return WN_OK;
}

int wn_link_suspect(wn_datapath *dp, uint16_t forwarder)
{
    if (forwarder >= WN_FORWARDERS_MAX)
        return WN_ERR_RANGE;
    for (int overlay = 0; overlay < WN_OVERLAYS; overlay++)
        wn_link_note(&dp->forwarders[forwarder].liveness.links[overlay], WN_SIGN_SUSPECT);
    return WN_OK;
}

int wn_link_get_status(const wn_datapath *dp, uint16_t forwarder, int overlay, wn_link_status *out)
{
    if (!is_link(forwarder, overlay))
        return WN_ERR_RANGE;
    const wn_liveness *live = &dp->forwarders[forwarder].liveness;
    const wn_detector *d = &live->links[overlay].detector;
    *out = (wn_link_status){d->state, d->silences, d->flaps, median_us(live)};
    return WN_OK;
}
