/* loss.c - estimates the share of a link's echo requests that are lost, and decides whether the link is lossy.
 *
 * The decision uses a cumulative sum (CUSUM) of points: a lost request adds LOST_POINTS, and a response subtracts one.
 * So the sum rises if more than one request in eight is lost, and stays near zero if only a few percent are. A link
 * becomes lossy when the sum is high, and stays lossy until the sum is zero again, which acts as a hold-down.
 *
 * On VXLAN the kernel only counts the responses, without identifying them. So on both overlays, each response is
 * matched with the oldest request that is still waiting.
 *
 * Sans-IO: the caller supplies the time. Ref: docs/protocol/echoes.md#loss.
 */
#include "echoes.h"

#define LOST_POINTS 7u
/* A link becomes lossy when its sum reaches LOSSY_POINTS and has been above zero for LOSSY_AFTER_MS. */
#define LOSSY_POINTS 56u
#define LOSSY_AFTER_MS 10000u
#define POINTS_MAX 80u
/* A link is suspect if its sum reaches SUSPECT_POINTS, or if SUSPECT_LOST of the echoes in its history were lost. From
 * then on, possible detours are measured (witnesses.c), so that the results are ready if the link becomes lossy. */
#define SUSPECT_POINTS 28u
#define SUSPECT_LOST 8
/* Selects the last 24 echoes in the history. If two of them were lost, measuring continues even at a sum of zero. */
#define RECENT_MASK 0xffffffu
/* The credit is the opposite sum: a response adds one, and a loss subtracts LOST_POINTS. A link is clean, and so
 * fit to be a detour, while its credit is at least CLEAN_CREDIT. */
#define CLEAN_CREDIT 64u
#define CREDIT_MAX 96u
/* The minimum number of echoes for which a loss rate is reported. */
#define SAMPLES_MIN 5u
#define SAMPLES_MAX 64u

static uint32_t min_u32(uint32_t a, uint32_t b) { return a < b ? a : b; }

static void sample(wn_loss *loss, bool is_lost)
{
    loss->history = loss->history << 1 | is_lost;
    loss->samples = min_u32(loss->samples + 1, SAMPLES_MAX);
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
    loss->points = min_u32(loss->points + LOST_POINTS, POINTS_MAX);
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
    } else { /* No request is waiting, so this late response belongs to a request that may have counted as lost. */
        loss->history &= loss->history - 1;
        loss->points -= min_u32(LOST_POINTS, loss->points);
    }
    sample(loss, false);
    loss->points -= min_u32(1, loss->points);
    loss->credit = min_u32(loss->credit + 1, CREDIT_MAX);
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

/* Overdue requests are counted as lost only when the next response arrives. Only then is the cause known: requests that
 * went unanswered during a silence or a pause are not loss. */
void wn_loss_tick(wn_loss *loss, uint32_t responses, wn_blame blame, uint32_t wait_ms, uint64_t now_ms)
{
    for (uint32_t i = 0; i < min_u32(responses, SAMPLES_MAX); i++)
        count_response(loss);
    if (responses && blame == WN_BLAME_PAUSE) { /* After a pause, a peer may not respond to all earlier requests. */
        loss->settled = loss->asked;
        loss->overdue = 0;
    }
    for (uint32_t i = 0; responses && i < min_u32(loss->overdue, SAMPLES_MAX); i++) {
        sample(loss, true);
        loss->credit -= min_u32(LOST_POINTS, loss->credit);
        if (blame == WN_BLAME_LINK)
            count_lost(loss, now_ms);
    }
    if (responses)
        loss->overdue = 0;
    for (; loss->settled != loss->asked; loss->settled++, loss->overdue++)
        if ((uint32_t)now_ms - loss->asked_ms[loss->settled % WN_ECHOES_IN_FLIGHT] < wait_ms)
            break;
}

/* Both ends measure the same round trip, so the end that first finds the link lossy decides for both. */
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
