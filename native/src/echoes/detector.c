/* detector.c - decides from echo responses whether a link is alive or silent, in the manner of BFD (RFC 5880).
 *
 *   unknown --response--> alive --time-out--> silent --response--> held --hold-down is over--> alive
 *      '----------------time-out----------------^ ^-----time-out-----'
 *
 * Frames avoid a link while it is silent, and during the hold-down that follows (the state "held"). Each change from
 * alive or unknown to silent counts as a flap. Until a link's first response its round-trip time is unknown, so a long
 * one is assumed.
 *
 * Two kinds of faults tend to recur, and each is damped in its own way:
 *   - A peer that pauses sends its responses late. The longest recent round-trip time, the peak, then adds an allowance
 *     to the time-out.
 *   - A link that loses the requests keeps its time-out, but is held down for longer after each flap.
 *
 * Sans-IO: the caller supplies the time. Ref: docs/protocol/echoes.md#the-rule.
 */
#include "echoes.h"

/* The interval between requests on a link that has frames. */
#define INTERVAL_MS 500u
/* The interval after SLOW_AFTER_TRIES requests in a row have had no response. */
#define SLOW_MS 2000u
#define SLOW_AFTER_TRIES 60u
/* The interval on a link without frames. */
#define IDLE_MS 30000u

/* The margin for a late response. Retries begin after half the round-trip time plus this margin. The loss estimate
 * (loss.c) waits for the whole round-trip time plus this margin. */
#define OVERDUE_MS 200u
/* The time without a response after which a link is silent. The shorter value applies to a suspected link, for which
 * another sign of a failure has been seen (WN_SIGN_SUSPECT). */
#define TIMEOUT_MS 1000u
#define SUSPECT_TIMEOUT_MS 600u
/* The minimum number of unanswered requests before a link is silent. */
#define TRIES_MIN 6u
/* The maximum time that one tick adds to the wait. A longer gap between two ticks means that this router has paused,
 * and responses may be waiting unread. */
#define STEP_MAX_MS 300u

/* The maximum that late responses add to the time-out. The higher limit applies from PATIENT_FLAPS flaps on. */
#define ALLOWANCE_MS 750u
#define PATIENT_ALLOWANCE_MS 8000u
#define PATIENT_FLAPS 2u
/* The peak round-trip time shrinks by a quarter in each PEAK_DECAY_MS. */
#define PEAK_DECAY_MS 30000u
/* While the link is alive and its peak is below TIMEOUT_MS, one flap is forgotten in each FLAP_DECAY_MS. */
#define FLAP_DECAY_MS 120000u

/* Each late tick adds LATE_TICK_SCORE_MS to this host's overload score. Between punctual ticks, the score falls by a
 * fifth of the elapsed time. Only the part of the score above OVERLOAD_FROM_MS is added to all time-outs, so a single
 * pause has no effect. */
#define LATE_TICK_SCORE_MS 500u
#define OVERLOAD_FROM_MS 1000u
#define OVERLOAD_MAX_MS 4000u

/* The duration of the hold-down after the first flap, the second flap, and so on. */
static const uint32_t hold_down_ms[] = {1000, 3000, 10000, 30000, 60000};
#define FLAPS_MAX (sizeof hold_down_ms / sizeof *hold_down_ms)

static uint32_t at_most(uint64_t value, uint32_t limit) { return value < limit ? (uint32_t)value : limit; }

/* Return true if an interval has ended between two times. Intervals are aligned to time 0, so that the requests of all
 * links fall into the same tick and share a system call. */
static bool is_new_interval(uint64_t before_ms, uint64_t now_ms, uint32_t interval_ms)
{
    return before_ms / interval_ms != now_ms / interval_ms;
}

static bool is_silent(const wn_detector *d) { return d->state == WN_LINK_SILENT; }

static uint32_t rtt_ms(const wn_detector *d) { return d->state == WN_LINK_UNKNOWN ? ALLOWANCE_MS : d->rtt_ms; }

static uint32_t allowance_ms(const wn_detector *d)
{
    if (d->state == WN_LINK_UNKNOWN)
        return ALLOWANCE_MS;
    return at_most(d->peak_ms + d->peak_ms / 4, d->flaps < PATIENT_FLAPS ? ALLOWANCE_MS : PATIENT_ALLOWANCE_MS);
}

/* Neighbours are often overloaded for a common reason, and each link that is declared silent makes more work for all of
 * them. So an overloaded host waits longer before it declares a link silent, like Lifeguard in memberlist. */
uint32_t wn_overload_tick(wn_overload *overload, uint64_t now_ms)
{
    const uint64_t elapsed_ms = now_ms - overload->ticked_ms;
    overload->ticked_ms = now_ms;
    if (elapsed_ms > STEP_MAX_MS)
        overload->score_ms = at_most(overload->score_ms + LATE_TICK_SCORE_MS, OVERLOAD_FROM_MS + OVERLOAD_MAX_MS);
    else
        overload->score_ms -= at_most(elapsed_ms / 5, overload->score_ms);
    return overload->score_ms - at_most(OVERLOAD_FROM_MS, overload->score_ms);
}

void wn_detector_measured(wn_detector *d, uint32_t last_ms, uint32_t longest_ms)
{
    d->rtt_ms = at_most(last_ms, ALLOWANCE_MS);
    if (longest_ms > d->peak_ms)
        d->peak_ms = at_most(longest_ms, PATIENT_ALLOWANCE_MS);
}

/* Retries begin after half the round-trip time (plus OVERDUE_MS), not after all of it. Otherwise, on a link with a long
 * round trip, too few responses to the retries could return before the time-out. */
bool wn_detector_is_overdue(const wn_detector *d)
{
    return !is_silent(d) && d->tries && (d->suspected || d->waited_ms >= rtt_ms(d) / 2 + OVERDUE_MS);
}

bool wn_detector_misses(const wn_detector *d) { return is_silent(d) || d->waited_ms >= rtt_ms(d) + SUSPECT_TIMEOUT_MS; }

uint32_t wn_detector_wait_ms(const wn_detector *d) { return rtt_ms(d) + OVERDUE_MS; }

static void take_response(wn_detector *d, uint64_t now_ms)
{
    d->tries = d->waited_ms = 0;
    d->suspected = false;
    if (is_silent(d)) {
        const bool has_paused = d->peak_ms >= TIMEOUT_MS;
        d->state = WN_LINK_HELD;
        d->held_until_ms = now_ms + hold_down_ms[has_paused ? 0 : d->flaps - 1];
    } else if (now_ms >= d->held_until_ms) {
        d->state = WN_LINK_ALIVE;
    }
}

/* Declare the link silent if enough requests have gone unanswered for long enough. */
static void judge(wn_detector *d, uint32_t overload_ms)
{
    const uint32_t timeout_ms = (d->suspected ? SUSPECT_TIMEOUT_MS : TIMEOUT_MS) + allowance_ms(d) + overload_ms;
    if (is_silent(d) || d->tries < TRIES_MIN || d->waited_ms < timeout_ms)
        return;
    if (d->state != WN_LINK_HELD) {
        d->silences++;
        d->flaps = (uint8_t)at_most(d->flaps + 1u, FLAPS_MAX);
    }
    d->state = WN_LINK_SILENT;
    d->suspected = false;
}

static void decay(wn_detector *d, uint64_t now_ms)
{
    if (is_new_interval(d->ticked_ms, now_ms, PEAK_DECAY_MS))
        d->peak_ms -= d->peak_ms / 4;
    if (d->state != WN_LINK_ALIVE || d->peak_ms >= TIMEOUT_MS) {
        d->calm_since_ms = now_ms;
    } else if (d->flaps && now_ms >= d->calm_since_ms + FLAP_DECAY_MS) {
        d->calm_since_ms = now_ms;
        d->flaps--;
    }
}

static uint32_t interval_ms(const wn_detector *d, uint8_t signs)
{
    if (wn_detector_is_overdue(d) || (signs & WN_SIGN_MEASURE))
        return WN_ECHO_RETRY_MS;
    if (d->suspected)
        return WN_ECHO_TICK_MS;
    if (d->tries >= SLOW_AFTER_TRIES)
        return SLOW_MS;
    return d->in_demand || d->tries || d->state != WN_LINK_ALIVE ? INTERVAL_MS : IDLE_MS;
}

bool wn_detector_tick(wn_detector *d, uint8_t signs, uint32_t overload_ms, uint64_t now_ms)
{
    if (signs & WN_SIGN_RESPONSE) {
        take_response(d, now_ms);
    } else if (signs & WN_SIGN_EXCUSED) {
        d->waited_ms = 0;
        d->tries = at_most(d->tries, 1);
    } else if (d->tries && !is_silent(d)) {
        d->waited_ms += at_most(now_ms - d->ticked_ms, STEP_MAX_MS);
    }
    d->in_demand |= (signs & WN_SIGN_SENT) != 0;
    d->suspected |= (signs & WN_SIGN_SUSPECT) && d->state == WN_LINK_ALIVE;
    judge(d, overload_ms);
    decay(d, now_ms);
    d->ticked_ms = now_ms;
    if (!is_new_interval(d->asked_ms, now_ms, interval_ms(d, signs)))
        return false;
    d->asked_ms = now_ms;
    d->in_demand = false;
    d->tries++;
    return true;
}
