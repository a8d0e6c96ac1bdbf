/* loss.c - the share of a link's echoes that gets no response, and the verdict on it. No I/O and no clock.
 *
 * The verdict is a cumulative sum (CUSUM): a lost request adds LOST_POINTS, and a response takes one point away. So the
 * sum rises above a loss of one in eight, and stays near zero at a few percent. A link is lossy from a high sum until
 * the sum is zero again, which is its hold-down.
 *
 * The kernel only counts responses, so each one stands for the oldest request that waits.
 *
 * Source of truth: docs/protocol/echoes.md#loss.
 */
#include "echoes.h"

#define LOST_POINTS 7u
/* The sum at which a link is lossy, if it has been above zero for LOSSY_AFTER_MS; and its limit. */
#define LOSSY_POINTS 56u
#define LOSSY_AFTER_MS 10000u
#define POINTS_MAX 80u
/* From this sum on, or with so many lost echoes in its history, a link is suspect. Its witnesses are then measured, to
 * be ready at the verdict. */
#define SUSPECT_POINTS 28u
#define SUSPECT_LOST 8
/* A bit for each of the last echoes among which two lost ones keep the verdict open, also at a sum of zero. */
#define RECENT_MASK 0xffffffu
/* The opposite sum, at which a link is clean; and its limit. */
#define CLEAN_CREDIT 64u
#define CREDIT_MAX 96u
/* No share is given for fewer echoes. */
#define SAMPLES_MIN 5u
#define SAMPLES_MAX 64u

static uint32_t least(uint32_t a, uint32_t b) { return a < b ? a : b; }

static void sample(wn_loss *loss, bool is_lost)
{
    loss->history = loss->history << 1 | is_lost;
    loss->samples = least(loss->samples + 1, SAMPLES_MAX);
}

static bool has_lost_many(const wn_loss *loss) { return __builtin_popcountll(loss->history) >= SUSPECT_LOST; }

static void set_lossy(wn_loss *loss)
{
    if (!loss->is_lossy)
        loss->points = POINTS_MAX;
    loss->is_lossy = true;
}

static void count_lost(wn_loss *loss, uint64_t now_ms)
{
    if (!loss->points)
        loss->losing_since_ms = now_ms;
    loss->points = least(loss->points + LOST_POINTS, POINTS_MAX);
    loss->is_suspect |= loss->points >= SUSPECT_POINTS || has_lost_many(loss);
    if (loss->points >= LOSSY_POINTS && now_ms >= loss->losing_since_ms + LOSSY_AFTER_MS)
        set_lossy(loss);
}

static void count_response(wn_loss *loss)
{
    if (loss->settled != loss->asked) {
        loss->settled++;
    } else if (loss->overdue) {
        loss->overdue--;
    } else { /* it is late, and its request may have been counted as lost */
        loss->history &= loss->history - 1;
        loss->points -= least(LOST_POINTS, loss->points);
    }
    sample(loss, false);
    loss->points -= least(1, loss->points);
    loss->credit = least(loss->credit + 1, CREDIT_MAX);
    loss->is_lossy &= loss->points > 0;
    loss->is_suspect &= loss->points > 0 || has_lost_many(loss);
}

void wn_loss_asked(wn_loss *loss, uint64_t now_ms)
{
    if (loss->asked - loss->settled == WN_ECHOES_IN_FLIGHT) {
        loss->settled++;
        loss->overdue++;
    }
    loss->asked_ms[loss->asked++ % WN_ECHOES_IN_FLIGHT] = (uint32_t)now_ms;
}

/* Overdue requests count only at the next response, which shows what kept them: a silence and a pause are no loss. */
void wn_loss_tick(wn_loss *loss, uint32_t responses, wn_blame blame, uint32_t wait_ms, uint64_t now_ms)
{
    for (uint32_t i = 0; i < least(responses, SAMPLES_MAX); i++)
        count_response(loss);
    if (responses && blame == WN_BLAME_PAUSE) { /* a peer does not answer all requests that have waited for it */
        loss->settled = loss->asked;
        loss->overdue = 0;
    }
    for (uint32_t i = 0; responses && i < least(loss->overdue, SAMPLES_MAX); i++) {
        sample(loss, true);
        loss->credit -= least(LOST_POINTS, loss->credit);
        if (blame == WN_BLAME_LINK)
            count_lost(loss, now_ms);
    }
    if (responses)
        loss->overdue = 0;
    for (; loss->settled != loss->asked; loss->settled++, loss->overdue++)
        if ((uint32_t)now_ms - loss->asked_ms[loss->settled % WN_ECHOES_IN_FLIGHT] < wait_ms)
            break;
}

/* Both ends measure the same round trip, so the one that is sure first decides. */
void wn_loss_concur(wn_loss *loss)
{
    if (loss->is_suspect)
        set_lossy(loss);
}

void wn_loss_forget(wn_loss *loss)
{
    loss->points = 0;
    loss->is_suspect = loss->is_lossy = false;
}

bool wn_loss_is_open(const wn_loss *loss)
{
    return !loss->is_lossy && (loss->points || __builtin_popcountll(loss->history & RECENT_MASK) >= 2);
}

bool wn_loss_is_clean(const wn_loss *loss) { return !loss->is_lossy && loss->credit >= CLEAN_CREDIT; }

int32_t wn_loss_permille(const wn_loss *loss)
{
    if (loss->samples < SAMPLES_MIN)
        return -1;
    return __builtin_popcountll(loss->history) * 1000 / (int32_t)loss->samples;
}
