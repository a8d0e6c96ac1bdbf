/* echoes.c - sends and answers echo requests, and feeds the detector of each link with what has happened on it.
 *
 *   14 zeros | UID (8) | kind | flags | witness (4) | the requester's time in microseconds (4)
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
#define WITNESS_AT 24u
#define STAMP_AT 28u
/* Further flags, next to WN_ECHO_HEARD. The first is shifted by the overlay that it is about. */
#define FLAG_MISSED 2u
#define FLAG_PAUSE 8u
#define FLAG_IDLE 16u

/* So many frames in one tick may be a part of bulk traffic. */
#define BULK_FRAMES 2u
/* How long received frames, and the peer's flags, count. */
#define RECEIVING_MS 300u
#define MISSED_MS 2500u
#define PAUSE_MS 4000u
/* A round trip that differs from the median by a factor of two, and by more than this, is measured again. */
#define JITTER_US 250u

/* A link is idle after this long without frames. After UNUSED_MS its loss no longer matters. */
#define IDLE_AFTER_MS 10000u
#define UNUSED_MS 60000u
/* The interval of requests to relays while no link of this router has had frames for UNUSED_MS. */
#define IDLE_TRANSIT_MS 5000u
/* Our own frames saturate a link if so many of them wait in a queue on it. A policer or a short queue adds no delay,
 * so the same is assumed from a high rate on. */
#define QUEUED_FRAMES 4u
#define QUEUED_US 5000u
#define SATURATING_PER_S 1000u
/* The round trip without a queue may rise by this much with each response, since the underlay's route may change. */
#define BASE_CREEP_US 100u
/* A response that takes this much longer than the recent ones has waited for a host. */
#define LATE_US 200000u
/* A very lossy link is often silent for a moment. After this long without a response it is down instead. */
#define DOWN_AFTER_MS 20000u
/* With this loss a witness would not prove clean, so it gets no additional requests. */
#define HOPELESS_PERMILLE 125
/* How long a reason to leave a lossy link holds. Requests that renew it are lost too. */
#define DETOUR_MS 30000u

typedef struct ticker {
    wn_datapath *dp;
    wn_batch *batch;
    const wn_fast *fast;
    int vxlan_fd;
    uint64_t now_ms;
    uint64_t before_ms; /* the previous tick */
    uint32_t overload_ms;
    bool retries;
    bool needs_witnesses;
} ticker;

/* What has happened on a link since the last tick. */
typedef struct activity {
    uint8_t signs;
    uint32_t responses;
    uint64_t frames;
} activity;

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
        /* Any UID gets a response: while a control restarts, the two ends may have different connections. */
        if (is_ours)
            take_flags(live, frame[FLAGS_AT]);
        if (is_ours && wn_get32(frame + WITNESS_AT))
            __atomic_store_n(&live->witness, wn_get32(frame + WITNESS_AT), __ATOMIC_RELAXED);
        frame[KIND_AT] = WN_ECHO_RESPONSE;
        return true;
    }
    if (is_ours) {
        const uint32_t rtt_us = (uint32_t)clock_us(dp) - wn_get32(frame + STAMP_AT);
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
    wn_forwarder *f = &t->dp->forwarders[forwarder];
    wn_link *links = f->liveness.links;
    uint32_t flags = t->now_ms < links[overlay].receiving_until_ms ? WN_ECHO_HEARD : 0;
    for (int each = 0; each < WN_OVERLAYS; each++)
        if (wn_detector_misses(&links[each].detector))
            flags |= FLAG_MISSED << each;
    wn_loss_asked(&links[overlay].loss, t->now_ms);
    if (overlay == WN_BY_SLEEVE)
        request_by_sleeve(t->dp, t->batch, forwarder, flags | (f->liveness.says_idle ? FLAG_IDLE : 0));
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

static bool is_new_interval(const ticker *t, uint32_t interval_ms)
{
    return t->before_ms / interval_ms != t->now_ms / interval_ms;
}

/* Take a link's signs, with those that follow from its counts. */
static activity take_activity(wn_link *link, uint64_t rx_frames, uint32_t responses, uint64_t now_ms)
{
    const uint64_t received = increase(&link->rx_frames, rx_frames);
    uint8_t signs = __atomic_exchange_n(&link->signs, 0, __ATOMIC_ACQUIRE);
    if (responses)
        signs |= WN_SIGN_RESPONSE;
    if (signs & WN_SIGN_MISSED)
        link->missed_until_ms = now_ms + MISSED_MS;
    if (received >= BULK_FRAMES) {
        link->receiving_until_ms = now_ms + RECEIVING_MS;
        signs |= WN_SIGN_SENT; /* the sender needs our requests, for their flag */
        if (now_ms >= link->missed_until_ms)
            signs |= WN_SIGN_HEARD; /* it probes too, and would have said that it misses us */
    }
    return (activity){signs, responses, received};
}

static activity take_sleeve_activity(wn_forwarder *f, uint64_t now_ms)
{
    wn_liveness *live = &f->liveness;
    wn_link *link = &live->links[WN_BY_SLEEVE];
    const bool has_sent = __atomic_load_n(&link->signs, __ATOMIC_RELAXED) & WN_SIGN_SENT;
    const uint64_t sent = increase(&live->tx_frames, __atomic_load_n(&f->tx_frames, __ATOMIC_RELAXED));
    const uint32_t responses = __atomic_exchange_n(&live->responses, 0, __ATOMIC_ACQUIRE);
    activity found = take_activity(link, __atomic_load_n(&f->rx_frames, __ATOMIC_RELAXED), responses, now_ms);
    if (has_sent) /* the count includes special frames, and leaves out those that still wait */
        found.frames += sent ? sent : 1;
    return found;
}

static activity take_kernel_activity(const wn_fast *fast, wn_forwarder *f, uint64_t now_ms)
{
    wn_liveness *live = &f->liveness;
    if (!fast || !live->links[WN_BY_VXLAN].watched)
        return (activity){0};
    const volatile struct wn_fast_count *count = &fast->counts[f->peer];
    const uint64_t sent = increase(&live->kernel_tx_frames, count->tx_frames);
    const uint32_t responses = (uint32_t)increase(&live->kernel_responses, count->responses);
    activity found = take_activity(&live->links[WN_BY_VXLAN], count->rx_frames, responses, now_ms);
    found.frames += sent;
    if (sent)
        found.signs |= WN_SIGN_SENT;
    if (increase(&live->kernel_heard, count->heard))
        found.signs |= WN_SIGN_HEARD;
    return found;
}

/* The kernel does not count frames by their length, so any of them may have been long. */
static bool has_sent_long(const wn_fast *fast, const wn_forwarder *f)
{
    return __atomic_load_n(&f->liveness.has_sent_long, __ATOMIC_RELAXED) ||
           (fast && fast->counts[f->peer].tx_frames != f->liveness.taken_kernel_frames);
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

/* Return the shortest of the last round trips: a queue that it includes is a standing one. */
static uint32_t least_us(const wn_liveness *live)
{
    uint32_t found = UINT32_MAX;
    for (uint32_t i = 0; i < WN_RTT_SAMPLES && i < live->n_samples; i++)
        found = live->samples_us[i] < found ? live->samples_us[i] : found;
    return found;
}

/* Take the round trips since the last tick; return true if a response was late. */
static bool measure(wn_liveness *live)
{
    const uint32_t last_us = __atomic_load_n(&live->last_us, __ATOMIC_RELAXED);
    const uint32_t longest_us = __atomic_exchange_n(&live->longest_us, 0, __ATOMIC_RELAXED);
    live->samples_us[live->n_samples++ % WN_RTT_SAMPLES] = last_us;
    const uint32_t usual_us = median_us(live);
    live->is_rtt_settled =
        live->n_samples >= WN_RTT_SAMPLES && last_us / 2 <= usual_us + JITTER_US && usual_us / 2 <= last_us + JITTER_US;
    if (wn_loss_permille(&live->links[WN_BY_SLEEVE].loss) == 0)
        live->base_us += BASE_CREEP_US;
    if (live->n_samples == 1 || last_us < live->base_us)
        live->base_us = last_us;
    for (int overlay = 0; overlay < WN_OVERLAYS; overlay++)
        wn_detector_measured(&live->links[overlay].detector, last_us / 1000, longest_us / 1000);
    return longest_us > (uint64_t)usual_us + LATE_US;
}

/* Frames get through and echoes do not: a full queue drops them, and both overlays share that queue. */
static bool is_congested(const wn_link *link, uint8_t signs)
{
    return (signs & (WN_SIGN_HEARD | WN_SIGN_RESPONSE)) == WN_SIGN_HEARD && wn_detector_is_overdue(&link->detector);
}

/* By Little's law, the delay in a queue times the rate of our frames is the number of them that wait there. */
static bool is_saturated(const wn_liveness *live)
{
    const uint32_t queue_us = live->n_samples && least_us(live) > live->base_us ? least_us(live) - live->base_us : 0;
    return live->frames_per_s >= SATURATING_PER_S ||
           (queue_us >= QUEUED_US && (uint64_t)queue_us * live->frames_per_s >= QUEUED_FRAMES * 1000000u);
}

/* Count a forwarder's frames. Return true if it has become idle or is used again, which the peer has to learn. */
static bool note_use(const ticker *t, wn_liveness *live, uint64_t frames)
{
    const bool said_idle = live->says_idle;
    if (is_new_interval(t, 1000)) {
        live->frames_per_s = live->frames;
        live->frames = 0;
    }
    live->frames += (uint32_t)frames;
    if (frames)
        live->used_ms = t->dp->echoes.used_ms = t->now_ms;
    live->says_idle = t->now_ms >= live->used_ms + IDLE_AFTER_MS;
    return live->says_idle != said_idle;
}

/* Add the signs that follow from the state of a forwarder and of its other link. */
static void add_signs(const ticker *t, wn_liveness *live, activity *sleeve, activity *vxlan)
{
    const wn_link *links = live->links;
    const bool is_router_used = t->now_ms < t->dp->echoes.used_ms + UNUSED_MS;
    if (note_use(t, live, sleeve->frames + vxlan->frames) ||
        (live->is_transit && (is_router_used || is_new_interval(t, IDLE_TRANSIT_MS))))
        sleeve->signs |= WN_SIGN_SENT;
    if (sleeve->signs & WN_SIGN_PAUSE)
        live->paused_until_ms = t->now_ms + PAUSE_MS;
    /* Most faults hit both overlays, which must not time out one after the other. */
    if (!live->is_rtt_settled || (vxlan->signs & WN_SIGN_SENT) || wn_detector_is_overdue(&links[WN_BY_VXLAN].detector))
        sleeve->signs |= WN_SIGN_SENT;
    if (wn_detector_is_overdue(&links[WN_BY_SLEEVE].detector))
        vxlan->signs |= WN_SIGN_SENT;
    if (t->now_ms < live->paused_until_ms || is_congested(&links[WN_BY_SLEEVE], sleeve->signs) ||
        is_congested(&links[WN_BY_VXLAN], vxlan->signs)) {
        sleeve->signs |= WN_SIGN_EXCUSED;
        vxlan->signs |= WN_SIGN_EXCUSED;
    }
}

/* Count a link's lost echoes, and ask for more echoes while the verdict is open. */
static void count_loss(const ticker *t, const wn_liveness *live, wn_link *link, activity *seen, bool is_late)
{
    wn_loss *loss = &link->loss;
    wn_blame blame = is_saturated(live) ? WN_BLAME_LOAD : WN_BLAME_LINK;
    if (is_late || t->overload_ms || t->now_ms < live->paused_until_ms || link->detector.state == WN_LINK_SILENT)
        blame = WN_BLAME_PAUSE;
    wn_loss_tick(loss, seen->responses, blame, wn_detector_wait_ms(&link->detector), t->now_ms);
    if (seen->responses)
        link->responded_ms = t->now_ms;
    if ((!link->is_left && t->now_ms >= live->used_ms + UNUSED_MS) ||
        (link->detector.state == WN_LINK_SILENT && t->now_ms >= link->responded_ms + DOWN_AFTER_MS))
        wn_loss_forget(loss);
    if (loss->is_lossy)
        seen->signs |= WN_SIGN_SENT;
    else if (wn_loss_is_open(loss) && !live->says_idle && link->detector.state != WN_LINK_SILENT)
        seen->signs |= WN_SIGN_MEASURE;
}

/* Have a sleeve measured that may become the detour of another link, or of its own VXLAN. Older credit is void. */
static void prove_sleeve(wn_liveness *live, activity *seen, bool is_wanted)
{
    wn_link *link = &live->links[WN_BY_SLEEVE];
    if (!is_wanted) {
        link->loss.credit = 0;
        return;
    }
    seen->signs |= WN_SIGN_SENT;
    if (link->detector.state == WN_LINK_ALIVE && !link->loss.is_suspect && !wn_loss_is_clean(&link->loss) &&
        wn_loss_permille(&link->loss) < HOPELESS_PERMILLE)
        seen->signs |= WN_SIGN_MEASURE;
}

static void leave_if_lossy(wn_link *link, bool has_detour, uint64_t now_ms)
{
    if (!link->loss.is_lossy)
        link->detour_until_ms = 0;
    else if (has_detour)
        link->detour_until_ms = now_ms + DETOUR_MS;
    link->is_left = now_ms < link->detour_until_ms;
}

static bool is_witness(const wn_echoes *echoes, uint16_t forwarder)
{
    for (uint32_t i = 0; i < echoes->n_witnesses; i++)
        if (echoes->witnesses[i] == forwarder)
            return true;
    return false;
}

/* Judge the loss of a forwarder's links. The kernel uses VXLAN whatever the routes, so that is left with its sleeve. */
static void judge_loss(ticker *t, uint16_t forwarder, activity seen[WN_OVERLAYS], bool is_late)
{
    wn_liveness *live = &t->dp->forwarders[forwarder].liveness;
    wn_link *sleeve = &live->links[WN_BY_SLEEVE], *vxlan = &live->links[WN_BY_VXLAN];
    const uint32_t tag = __atomic_exchange_n(&live->witness, 0, __ATOMIC_RELAXED);
    for (int overlay = 0; overlay < WN_OVERLAYS; overlay++)
        count_loss(t, live, &live->links[overlay], &seen[overlay], is_late);
    if (tag) /* only an end that finds the link lossy names a witness */
        wn_loss_concur(&sleeve->loss);
    if (sleeve->is_left)
        wn_loss_concur(&vxlan->loss);
    prove_sleeve(live, &seen[WN_BY_SLEEVE], vxlan->loss.is_suspect || is_witness(&t->dp->echoes, forwarder));
    leave_if_lossy(sleeve, wn_witness_agrees(t->dp, forwarder, tag), t->now_ms);
    leave_if_lossy(vxlan, sleeve->is_left || wn_loss_is_clean(&sleeve->loss), t->now_ms);
    t->needs_witnesses |= sleeve->loss.is_suspect;
}

static uint32_t state_of(const wn_link *link)
{
    return link->is_left && link->detector.state == WN_LINK_ALIVE ? WN_LINK_HELD : link->detector.state;
}

/* Return a number that changes with all that a link's owner acts on. */
static uint32_t summary(const wn_link *link)
{
    return state_of(link) << 2 | (uint32_t)link->is_left << 1 | link->loss.is_lossy;
}

/* Return true if a forwarder's owner has to learn of a change in its use. */
static bool has_new_use(const ticker *t, wn_forwarder *f)
{
    wn_liveness *live = &f->liveness;
    const bool was_idle = live->is_idle, was_reported = live->is_long_reported;
    live->is_idle = live->says_idle && __atomic_load_n(&live->peer_says_idle, __ATOMIC_RELAXED);
    live->is_long_reported = was_reported || has_sent_long(t->fast, f);
    return live->is_idle != was_idle || live->is_long_reported != was_reported;
}

/* Return true if the state of one of the forwarder's links has changed. */
static bool tick_forwarder(ticker *t, uint16_t forwarder)
{
    wn_forwarder *f = &t->dp->forwarders[forwarder];
    wn_liveness *live = &f->liveness;
    const uint32_t before[WN_OVERLAYS] = {summary(&live->links[0]), summary(&live->links[1])};
    activity seen[WN_OVERLAYS] = {take_sleeve_activity(f, t->now_ms), take_kernel_activity(t->fast, f, t->now_ms)};
    const bool is_late = seen[WN_BY_SLEEVE].responses && measure(live);
    add_signs(t, live, &seen[WN_BY_SLEEVE], &seen[WN_BY_VXLAN]);
    judge_loss(t, forwarder, seen, is_late);
    bool changed = has_new_use(t, f);
    /* VXLAN first, since a request on the sleeve reports its state */
    for (int overlay = WN_OVERLAYS; overlay-- > 0;) {
        wn_link *link = &live->links[overlay];
        if (link->watched && wn_detector_tick(&link->detector, seen[overlay].signs, t->overload_ms, t->now_ms))
            request(t, forwarder, overlay);
        t->retries |= wn_detector_is_overdue(&link->detector) || (seen[overlay].signs & WN_SIGN_MEASURE);
        if (summary(link) != before[overlay]) {
            __atomic_store_n(&link->given_up, state_of(link) >= WN_LINK_SILENT, __ATOMIC_RELAXED);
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
    ticker t = {.dp = dp, .batch = batch, .fast = wn_fdb_fast(dp->fdb), .vxlan_fd = vxlan_fd, .now_ms = now_ms};
    t.before_ms = dp->echoes.overload.ticked_ms;
    t.overload_ms = wn_overload_tick(&dp->echoes.overload, now_ms);
    int n = 0;
    wn_batch_reset(batch);
    for (uint16_t each = next_watched(dp, 0); each < WN_FORWARDERS_MAX; each = next_watched(dp, each + 1u))
        if (tick_forwarder(&t, each))
            changed[n++] = each;
    dp->echoes.n_witnesses = 0;
    if (t.needs_witnesses)
        for (uint16_t each = next_watched(dp, 0); each < WN_FORWARDERS_MAX; each = next_watched(dp, each + 1u))
            wn_witness_offer(dp, each);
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
    link->watched = link->is_left = false;
    link->responded_ms = 0;
    link->loss = (wn_loss){0};
    link->detector = (wn_detector){.silences = link->detector.silences};
    __atomic_store_n(&link->given_up, false, __ATOMIC_RELAXED);
    if (overlay == WN_BY_SLEEVE) {
        live->n_samples = 0;
        live->is_idle = false;
        __atomic_store_n(&live->responses, 0, __ATOMIC_RELAXED);
    }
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
    f->liveness.used_ms = dp->echoes.used_ms = clock_us(dp) / 1000; /* it may be about to get frames */
    dp->echoes.watched[forwarder / 64] |= 1ull << forwarder % 64;
    if (overlay == WN_BY_VXLAN) /* the kernel's counts include those of earlier links */
        take_kernel_activity(wn_fdb_fast(dp->fdb), f, 0);
    return WN_OK;
}

int wn_link_hold(wn_datapath *dp, uint16_t forwarder, uint32_t hold_ms)
{
    if (forwarder >= WN_NEIGHBOURS_MAX || !dp->forwarders[forwarder].liveness.links[WN_BY_SLEEVE].watched)
        return WN_ERR_RANGE;
    wn_link *link = &dp->forwarders[forwarder].liveness.links[WN_BY_SLEEVE];
    link->is_left = false;
    link->loss = (wn_loss){0};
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
    const wn_link *link = &live->links[overlay];
    const wn_detector *d = &link->detector;
    const bool is_down = d->state == WN_LINK_SILENT && !link->loss.is_lossy;
    const uint64_t quiet_ms = clock_us(dp) / 1000 - link->responded_ms;
    *out = (wn_link_status){.state = state_of(link),
                            .silences = d->silences,
                            .flaps = d->flaps,
                            .rtt_us = median_us(live),
                            .loss_permille = is_down ? 1000 : wn_loss_permille(&link->loss),
                            .quiet_ms = link->responded_ms && quiet_ms <= INT32_MAX ? (int32_t)quiet_ms : -1,
                            .is_lossy = link->loss.is_lossy,
                            .is_left = state_of(link) != d->state,
                            .is_idle = live->is_idle};
    return WN_OK;
}

int wn_link_take_long(wn_datapath *dp, uint16_t forwarder)
{
    if (forwarder >= WN_FORWARDERS_MAX || !dp->forwarders[forwarder].in_use)
        return 0;
    const wn_fast *fast = wn_fdb_fast(dp->fdb);
    wn_forwarder *f = &dp->forwarders[forwarder];
    if (!has_sent_long(fast, f))
        return 0;
    __atomic_store_n(&f->liveness.has_sent_long, false, __ATOMIC_RELAXED);
    f->liveness.taken_kernel_frames = fast ? fast->counts[f->peer].tx_frames : 0;
    f->liveness.is_long_reported = false;
    return 1;
}
