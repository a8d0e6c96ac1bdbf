/* fragments.c - puts all fragments of an IP datagram into the same flow queue, and drops either all of them or none.
 *
 * A host keeps the fragments of an incomplete datagram for 30 s, and with 4 MB of such fragments it stops reassembling.
 * So a router that drops single fragments harms all users of the receiving host.
 *
 * When the flow queues drop the first fragment of a datagram, they also drop the later ones. But when a source (a
 * socket or TAP that we read) is overloaded, the kernel drops arbitrary fragments before we read them. So the fragments
 * from an overloaded source are held back until their datagram is complete. Other fragments are never held back,
 * because the rest of their datagram may take the kernel's fast path, or may arrive in another order.
 */
#include "queues.h"

/* Maximum cost of a held datagram; queues.h defines cost and run. It is twice the longest IP datagram, since each frame
 * costs more than its length. */
#define HELD_COST_MAX (128u * 1024u)

static wn_datagram *entry_of(wn_queues *queues, const wn_run *run)
{
    return &queues->fragments.known[run->fragment.datagram % WN_KNOWN_DATAGRAMS];
}

static const wn_datagram *find(wn_queues *queues, const wn_run *run)
{
    const wn_datagram *entry = entry_of(queues, run);
    return entry->id == run->fragment.datagram ? entry : NULL;
}

static void remember(wn_queues *queues, const wn_run *first, uint16_t drop)
{
    *entry_of(queues, first) = (wn_datagram){.id = first->fragment.datagram, .flow = first->hash, .drop = drop};
}

void wn_run_drop(wn_queues *queues, wn_run *run, uint16_t counter)
{
    if (run->fragment.part != WN_RUN_WHOLE)
        remember(queues, run, counter);
    wn_count(queues->dp, counter, run->n_frames);
    wn_run_free(queues, run);
}

uint16_t wn_fragments_drop_reason(wn_queues *queues, const wn_run *run)
{
    const wn_datagram *entry = find(queues, run);
    return entry ? entry->drop : WN_DROP_NONE;
}

static wn_run *release(wn_held *held)
{
    wn_run *runs = held->head;
    *held = (wn_held){0};
    return runs;
}

static void discard(wn_queues *queues, wn_held *held)
{
    for (wn_run *next, *run = release(held); run; run = next) {
        next = run->next;
        wn_run_drop(queues, run, WN_C_DROP_OVERLOAD);
    }
}

void wn_fragments_discard(wn_queues *queues)
{
    for (uint32_t i = 0; i < WN_HELD_DATAGRAMS; i++)
        discard(queues, &queues->fragments.held[i]);
}

static wn_held *find_held(wn_queues *queues, const wn_run *run)
{
    for (wn_held *held = queues->fragments.held; held < queues->fragments.held + WN_HELD_DATAGRAMS; held++)
        if (held->head && held->head->fragment.datagram == run->fragment.datagram)
            return held;
    return NULL;
}

/* Add a run to a held datagram. Return all runs of the datagram once it is complete. Drop them if there is a gap. */
static wn_run *hold(wn_queues *queues, wn_held *held, wn_run *run)
{
    const bool follows = !held->head || held->tail->fragment.end == run->fragment.offset;
    *(held->head ? &held->tail->next : &held->head) = run;
    held->tail = run;
    held->cost += run->cost;
    if (!follows || held->cost > HELD_COST_MAX)
        discard(queues, held);
    return held->head && run->fragment.is_last ? release(held) : NULL;
}

wn_run *wn_fragments_admit(wn_queues *queues, wn_run *run)
{
    wn_held *held = find_held(queues, run);
    if (run->fragment.part == WN_RUN_FIRST_FRAGMENT) {
        if (!held && run->may_have_gaps)
            held = &queues->fragments.held[queues->fragments.n_held++ % WN_HELD_DATAGRAMS];
        if (held)
            discard(queues, held);
        remember(queues, run, WN_DROP_NONE);
        return run->may_have_gaps ? hold(queues, held, run) : run;
    }
    const wn_datagram *entry = find(queues, run);
    if (entry)
        run->hash = entry->flow;
    if (held)
        return hold(queues, held, run);
    if (entry ? entry->drop == WN_DROP_NONE : !run->may_have_gaps)
        return run;
    wn_run_drop(queues, run, entry ? entry->drop : WN_C_DROP_OVERLOAD);
    return NULL;
}
