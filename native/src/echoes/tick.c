/* tick.c - checks all watched links periodically. echoes.h explains the terms.
 *
 * A tick collects what has happened on each link since the previous tick, and passes it to the link's silence
 * detector (detector.c) and loss estimate (loss.c). It then sends the echo requests that are due (messages.c).
 *
 * Ref: docs/protocol/echoes.md.
 */
#include "echoes.h"
#include "fast_path/fast.h"
#include "fast_path/fast_maps.h"
#include "floods/floods.h"
#include "tables/tables.h"

/* A link that receives at least this many frames in one tick may have bulk traffic. */
#define BULK_FRAMES 2u
/* How long after such frames our requests have the flag WN_ECHO_HEARD, which says "I am receiving your frames". */
#define RECEIVING_MS 300u
/* How long the peer's report that it misses our responses remains valid. */
#define MISSED_MS 2500u
/* How long missing responses are excused after the peer has announced a pause. */
#define PAUSE_MS 4000u
/* The round-trip time is measured again if the last sample and the median differ too much: half of the larger value
 * exceeds the smaller value by more than this margin. */
#define JITTER_US 250u

/* A link is idle after this long without frames. */
#define IDLE_AFTER_MS 10000u
/* After this long without frames, the loss of a link is forgotten. */
#define UNUSED_MS 60000u
/* The interval between requests to relays, while no link of this router has had frames for UNUSED_MS. */
#define IDLE_TRANSIT_MS 5000u
/* Our own frames are assumed to saturate a link if at least QUEUED_FRAMES of them wait in a queue on that link, and the
 * queue's delay is at least QUEUED_US. */
#define QUEUED_FRAMES 4u
#define QUEUED_US 5000u
/* Saturation is also assumed from this rate of frames on, because a policer or a short queue drops without a delay. */
#define SATURATING_PER_S 1000u
/* The estimate of the round-trip time without queuing (base_us) rises by this step with each sample, as long as the
 * sleeve has no loss. The estimate must be able to rise, since the underlay's route may become longer. */
#define BASE_CREEP_US 100u
/* If a response takes this much longer than the median, one of the two hosts is assumed to have paused. */
#define LATE_US 200000u
/* A very lossy link is often silent for a moment. It counts as down, not lossy, after this long without a response. */
#define DOWN_AFTER_MS 20000u
/* A link with this loss, in thousandths, could not prove to be clean, so it gets no additional requests. */
#define HOPELESS_PERMILLE 125
/* How long frames avoid a lossy link after a better detour was last confirmed. The confirmations arrive on the lossy
 * link itself, so this time must outlast several lost ones. */
#define DETOUR_MS 30000u

/* What has happened on a link since the last tick. */
typedef struct activity {
    uint8_t signs;
    uint32_t responses;
    uint64_t frames;
} activity;

/* Return the increase of a counter since its value *kept, and store the new value there. */
static uint64_t increase(uint64_t *kept, uint64_t count)
{
    const uint64_t before = *kept;
    *kept = count;
    return count - before;
}

static bool is_new_interval(const wn_tick *t, uint32_t interval_ms)
{
    return t->before_ms / interval_ms != t->now_ms / interval_ms;
}

/* Return and clear the signs of a link, and add the signs that follow from its counters. */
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
        /* Send requests as if we had frames too. The peer needs their flag WN_ECHO_HEARD: its frames arrive. */
        signs |= WN_SIGN_SENT;
        /* A peer that sends frames also sends requests. If these report no missing responses, it receives ours. */
        if (now_ms >= link->missed_until_ms)
            signs |= WN_SIGN_HEARD;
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
    /* The counter alone is not reliable: it includes special frames, and omits frames that are still queued. */
    if (has_sent)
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

void wn_skip_kernel_counts(const wn_fast *fast, wn_forwarder *f) { take_kernel_activity(fast, f, 0); }

/* The kernel does not count frames by their length, so any of them may have been long. */
bool wn_has_sent_long(const wn_fast *fast, const wn_forwarder *f)
{
    return __atomic_load_n(&f->liveness.has_sent_long, __ATOMIC_RELAXED) ||
           (fast && fast->counts[f->peer].tx_frames != f->liveness.taken_kernel_frames);
}

uint32_t wn_median_rtt_us(const wn_liveness *live)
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

/* Return the shortest of the recent round-trip times. Any queuing delay in this minimum comes from a standing queue. */
static uint32_t min_rtt_us(const wn_liveness *live)
{
    uint32_t found = UINT32_MAX;
    for (uint32_t i = 0; i < WN_RTT_SAMPLES && i < live->n_samples; i++)
        found = live->samples_us[i] < found ? live->samples_us[i] : found;
    return found;
}

/* Record the round-trip times since the last tick; return true if a response was later than LATE_US allows. */
static bool measure(wn_liveness *live)
{
    const uint32_t last_us = __atomic_load_n(&live->last_us, __ATOMIC_RELAXED);
    const uint32_t longest_us = __atomic_exchange_n(&live->longest_us, 0, __ATOMIC_RELAXED);
    live->samples_us[live->n_samples++ % WN_RTT_SAMPLES] = last_us;
    const uint32_t usual_us = wn_median_rtt_us(live);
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

/* Return true if frames get through a link although its echoes do not. A full queue is then dropping the echoes. */
static bool is_congested(const wn_link *link, uint8_t signs)
{
    return (signs & (WN_SIGN_HEARD | WN_SIGN_RESPONSE)) == WN_SIGN_HEARD && wn_detector_is_overdue(&link->detector);
}

/* Return true if our own frames saturate a link. By Little's law, the number of our frames in a queue is their rate
 * multiplied by the queuing delay. */
static bool is_saturated(const wn_liveness *live)
{
    const uint32_t queue_us =
        live->n_samples && min_rtt_us(live) > live->base_us ? min_rtt_us(live) - live->base_us : 0;
    return live->frames_per_s >= SATURATING_PER_S ||
           (queue_us >= QUEUED_US && (uint64_t)queue_us * live->frames_per_s >= QUEUED_FRAMES * 1000000u);
}

/* Count a forwarder's frames. Return true if it has become idle or is in use again; the peer must be notified. */
static bool note_use(const wn_tick *t, wn_liveness *live, uint64_t frames)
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

/* Add the signs that follow from the state of a forwarder and of both its links. WN_SIGN_SENT makes a link send
 * requests as often as if it had frames. */
static void add_signs(const wn_tick *t, wn_liveness *live, activity *sleeve, activity *vxlan)
{
    const wn_link *links = live->links;
    const bool is_router_used = t->now_ms < t->dp->echoes.used_ms + UNUSED_MS;
    if (note_use(t, live, sleeve->frames + vxlan->frames) ||
        (live->is_transit && (is_router_used || is_new_interval(t, IDLE_TRANSIT_MS))))
        sleeve->signs |= WN_SIGN_SENT;
    if (sleeve->signs & WN_SIGN_PAUSE)
        live->paused_until_ms = t->now_ms + PAUSE_MS;
    /* Most faults affect both overlays. Probe them together, so that they do not time out one after the other. */
    if (!live->is_rtt_settled || (vxlan->signs & WN_SIGN_SENT) || wn_detector_is_overdue(&links[WN_BY_VXLAN].detector))
        sleeve->signs |= WN_SIGN_SENT;
    if (wn_detector_is_overdue(&links[WN_BY_SLEEVE].detector))
        vxlan->signs |= WN_SIGN_SENT;
    /* Congestion explains missing responses on both overlays, since they share the underlay's queues. */
    if (t->now_ms < live->paused_until_ms || is_congested(&links[WN_BY_SLEEVE], sleeve->signs) ||
        is_congested(&links[WN_BY_VXLAN], vxlan->signs)) {
        sleeve->signs |= WN_SIGN_EXCUSED;
        vxlan->signs |= WN_SIGN_EXCUSED;
    }
}

/* Count a link's lost echoes, and ask for more echoes while it is undecided whether the link is lossy. */
static void count_loss(const wn_tick *t, const wn_liveness *live, wn_link *link, activity *seen, bool is_late)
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

/* Measure a sleeve until it proves clean, if it is wanted as a detour for another link or for its own VXLAN. While it
 * is not wanted, its credit is reset, so that the proof rests only on recent echoes. */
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

/* Make frames avoid a link while it is lossy and a better detour has been confirmed within DETOUR_MS. */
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

/* Decide for both links of a forwarder whether they are lossy, and whether frames avoid them. If frames avoid the
 * sleeve, they must avoid a lossy VXLAN too, because the kernel would go on using VXLAN whatever the routes say. */
static void judge_loss(wn_tick *t, uint16_t forwarder, activity seen[WN_OVERLAYS], bool is_late)
{
    wn_liveness *live = &t->dp->forwarders[forwarder].liveness;
    wn_link *sleeve = &live->links[WN_BY_SLEEVE], *vxlan = &live->links[WN_BY_VXLAN];
    const uint32_t tag = __atomic_exchange_n(&live->witness, 0, __ATOMIC_RELAXED);
    for (int overlay = 0; overlay < WN_OVERLAYS; overlay++)
        count_loss(t, live, &live->links[overlay], &seen[overlay], is_late);
    if (tag) /* The peer names a witness only if it has found the link lossy. */
        wn_loss_concur(&sleeve->loss);
    if (sleeve->is_left)
        wn_loss_concur(&vxlan->loss);
    prove_sleeve(live, &seen[WN_BY_SLEEVE], vxlan->loss.is_suspect || is_witness(&t->dp->echoes, forwarder));
    leave_if_lossy(sleeve, wn_witness_agrees(t->dp, forwarder, tag), t->now_ms);
    leave_if_lossy(vxlan, sleeve->is_left || wn_loss_is_clean(&sleeve->loss), t->now_ms);
    t->needs_witnesses |= sleeve->loss.is_suspect;
}

/* Pack the parts of a link's state that Python acts on into one number, so that changes are easy to detect. */
static uint32_t packed_state(const wn_link *link)
{
    return wn_link_state(link) << 2 | (uint32_t)link->is_left << 1 | link->loss.is_lossy;
}

/* Return true if Python must be notified that a forwarder has become idle or active, or has sent a long frame. */
static bool has_new_use(const wn_tick *t, wn_forwarder *f)
{
    wn_liveness *live = &f->liveness;
    const bool was_idle = live->is_idle, was_reported = live->is_long_reported;
    live->is_idle = live->says_idle && __atomic_load_n(&live->peer_says_idle, __ATOMIC_RELAXED);
    live->is_long_reported = was_reported || wn_has_sent_long(t->fast, f);
    return live->is_idle != was_idle || live->is_long_reported != was_reported;
}

/* Process one tick for a forwarder. Return true if Python must be notified of a change. */
static bool tick_forwarder(wn_tick *t, uint16_t forwarder)
{
    wn_forwarder *f = &t->dp->forwarders[forwarder];
    wn_liveness *live = &f->liveness;
    const uint32_t before[WN_OVERLAYS] = {packed_state(&live->links[0]), packed_state(&live->links[1])};
    activity seen[WN_OVERLAYS] = {take_sleeve_activity(f, t->now_ms), take_kernel_activity(t->fast, f, t->now_ms)};
    const bool is_late = seen[WN_BY_SLEEVE].responses && measure(live);
    add_signs(t, live, &seen[WN_BY_SLEEVE], &seen[WN_BY_VXLAN]);
    judge_loss(t, forwarder, seen, is_late);
    bool changed = has_new_use(t, f);
    /* Process VXLAN first, since a request on the sleeve also reports the state of VXLAN. */
    for (int overlay = WN_OVERLAYS; overlay-- > 0;) {
        wn_link *link = &live->links[overlay];
        if (link->watched && wn_detector_tick(&link->detector, seen[overlay].signs, t->overload_ms, t->now_ms))
            wn_echo_request(t, forwarder, overlay);
        t->retries |= wn_detector_is_overdue(&link->detector) || (seen[overlay].signs & WN_SIGN_MEASURE);
        if (packed_state(link) != before[overlay]) {
            __atomic_store_n(&link->given_up, wn_link_state(link) >= WN_LINK_SILENT, __ATOMIC_RELAXED);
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

/* Only the main loop's thread changes tables and forwarders. This function runs on that thread, so it needs no lock. */
int wn_echoes_tick(wn_datapath *dp, wn_batch *batch, int vxlan_fd, uint16_t *changed)
{
    const uint64_t now_ms = wn_echoes_clock_us(dp) / 1000;
    wn_tick t = {.dp = dp, .batch = batch, .fast = wn_fdb_fast(dp->fdb), .vxlan_fd = vxlan_fd, .now_ms = now_ms};
    t.before_ms = dp->echoes.overload.ticked_ms;
    t.overload_ms = wn_overload_tick(&dp->echoes.overload, now_ms);
    wn_floods_tick(dp);
    int n = 0;
    wn_batch_reset(batch);
    for (uint16_t forwarder = next_watched(dp, 0); forwarder < WN_FORWARDERS_MAX;
         forwarder = next_watched(dp, forwarder + 1u))
        if (tick_forwarder(&t, forwarder))
            changed[n++] = forwarder;
    dp->echoes.n_witnesses = 0;
    if (t.needs_witnesses)
        for (uint16_t forwarder = next_watched(dp, 0); forwarder < WN_FORWARDERS_MAX;
             forwarder = next_watched(dp, forwarder + 1u))
            wn_witness_offer(dp, forwarder);
    return n | (t.retries ? WN_MORE : 0);
}

void wn_echoes_announce_pause(wn_datapath *dp, wn_batch *batch)
{
    wn_batch_reset(batch);
    for (uint16_t forwarder = next_watched(dp, 0); forwarder < WN_FORWARDERS_MAX;
         forwarder = next_watched(dp, forwarder + 1u))
        wn_echo_send_pause(dp, batch, forwarder);
}
