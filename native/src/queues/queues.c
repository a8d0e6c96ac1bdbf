/* queues.c - the flow queues, which implement FQ-CoDel (RFC 8290): a queue for each flow, with a fair share and CoDel.
 *
 * A run is a series of consecutive frames of one flow, which are queued as a unit. A job consists of the runs that a
 * worker takes and forwards at once. A link is the TCP stream or the per-peer sockets of one neighbour.
 *
 * Parallel workers and super-frames need these deviations from the RFC:
 *
 *   - A flow is in only one job at a time. So different flows are forwarded in parallel, and each flow stays in order.
 *   - The quantum of a bulk flow is a whole job. Its receiver thus gets several super-frames at once, and wakes up and
 *     acknowledges less often. But a round of all bulk flows takes milliseconds, and flows below their fair share must
 *     not wait for it. So each flow saves the unused part of its share as an allowance, up to ALLOWANCE bytes. The
 *     allowance puts the flow into one of three classes:
 *       sparse   the allowance is within SPARSE_BYTES of being full; such flows go first
 *       light    the allowance is lower, but not used up; light and bulk flows get alternate jobs
 *       bulk     the allowance is used up
 *   - Jobs are small while any flow is interactive, that is, sends only short messages. The reason is that such a
 *     message may have to wait for one job.
 *   - While CoDel is dropping and the sender keeps sending, every run that has waited for a whole interval is dropped
 *     too. This bounds the queue of a sender that ignores loss.
 *   - Only TCP is known to retransmit. So CoDel drops from a non-TCP flow only if that flow overloads its link, which
 *     means that its queue reaches a new peak after it has not been empty for a second. A burst is not an overload: its
 *     queue peaks at once, and delays only its own flow while it drains.
 *
 * No function in this file reads a clock or makes a system call.
 */
#include <stdlib.h>

#include "queues.h"

#define SPARSE_BYTES (16 * 1024)
#define ALLOWANCE (128 * 1024)
#define TARGET_NS 5000000u
#define INTERVAL_NS 100000000u
#define INTERACTIVE_NS 300000000u
#define BURST_NS 1000000000u
/* Maximum number of frames in a job. This leaves room in the batch for the ICMP errors that the frames cause. */
#define JOB_FRAMES_MAX (WN_FRAMES / 2)

static void push(wn_flow_list *list, wn_flow_queue *flow)
{
    flow->next = NULL;
    *(list->head ? &list->tail->next : &list->head) = flow;
    list->tail = flow;
}

static wn_flow_queue *pop(wn_flow_list *list)
{
    wn_flow_queue *flow = list->head;
    list->head = flow->next;
    return flow;
}

static void schedule(wn_queues *queues, wn_flow_queue *flow) { push(&queues->lists[flow->list], flow); }

static void set_list(wn_queues *queues, wn_flow_queue *flow, uint8_t list)
{
    queues->n_bulk += (uint32_t)(list != WN_SPARSE) - (flow->list != WN_SPARSE);
    flow->list = list;
}

static void deactivate(wn_queues *queues, wn_flow_queue *flow)
{
    set_list(queues, flow, WN_SPARSE);
    flow->is_active = false;
}

static void end_turn(wn_queues *queues, wn_flow_queue *flow)
{
    if (flow->head)
        schedule(queues, flow);
    else
        deactivate(queues, flow);
}

/* Unlink and return the run at *at. If it was the last of several runs, the caller must update the flow's tail. */
static wn_run *remove_run(wn_queues *queues, wn_flow_queue *flow, wn_run **at)
{
    wn_run *run = *at;
    *at = run->next;
    flow->bytes -= run->cost;
    queues->bytes -= run->cost;
    run->next = NULL;
    return run;
}

static uint32_t job_bytes(const wn_queues *queues, const wn_flow_queue *flow)
{
    const uint32_t max_bytes = queues->is_interactive ? WN_JOB_MIN : queues->job_bytes;
    const uint32_t limit = queues->links[flow->link].job_bytes;
    return queues->links[flow->link].is_limited && limit < max_bytes ? limit : max_bytes;
}

/* Classify a flow as sparse, light or bulk, and give it the credit for its next turn. */
static void grant_turn(wn_queues *queues, wn_flow_queue *flow)
{
    const int32_t cost = (int32_t)flow->head->cost, sparse_allowance = flow->allowance - (ALLOWANCE - SPARSE_BYTES);
    set_list(queues, flow, sparse_allowance >= cost ? WN_SPARSE : flow->allowance >= cost ? WN_LIGHT : WN_BULK);
    if (flow->list != WN_BULK) {
        flow->credit = flow->list == WN_SPARSE ? sparse_allowance : flow->allowance;
    } else {
        const uint32_t quantum = job_bytes(queues, flow);
        flow->credit += quantum > SPARSE_BYTES ? (int32_t)quantum : SPARSE_BYTES;
    }
}

wn_queues *wn_queues_new(wn_datapath *dp, size_t limit, uint64_t seed)
{
    wn_queues *queues = calloc(1, sizeof *queues);
    if (!queues)
        return NULL;
    queues->dp = dp;
    queues->limit = queues->pool.limit = limit;
    queues->seed = seed;
    queues->job_bytes = WN_JOB_MIN;
    queues->served = (uint64_t)WN_FLOWS * ALLOWANCE; /* so that every flow begins with a full allowance */
    pthread_mutex_init(&queues->pool.lock, NULL);
    return queues;
}

void wn_queues_free(wn_queues *queues)
{
    if (!queues)
        return;
    for (wn_flow_queue *flow = queues->flows; queues->bytes; flow++)
        while (flow->head)
            wn_run_free(queues, remove_run(queues, flow, &flow->head));
    wn_fragments_discard(queues);
    wn_pool_empty(&queues->pool);
    pthread_mutex_destroy(&queues->pool.lock);
    free(queues);
}

size_t wn_queues_bytes(const wn_queues *queues) { return queues->bytes; }

/* ---- adding --------------------------------------------------------------------------------------------------- */

/* Activate a flow whose queue was empty: add the share that it has not used to its allowance, and put it in a list. */
static void activate(wn_queues *queues, wn_flow_queue *flow, const wn_run *run)
{
    if (flow->hash != run->hash) {
        flow->hash = run->hash;
        flow->link = 0;
    }
    /* Reset CoDel only if the flow has been idle for an interval, or if all queues have been empty. TCP sends its
     * window as a burst, so a single queue may be empty for a moment although the congestion continues. */
    if (run->queued_ns > flow->served_ns + INTERVAL_NS || queues->emptied_ns >= flow->served_ns)
        flow->codel = (wn_codel){0};
    const uint64_t missed =
        queues->n_bulk ? (queues->served - flow->allowance_updated_at) / queues->n_bulk : UINT32_MAX;
    flow->allowance = missed < (uint64_t)(ALLOWANCE - flow->allowance) ? flow->allowance + (int32_t)missed : ALLOWANCE;
    flow->allowance_updated_at = queues->served;
    flow->credit = 0;
    flow->is_active = true;
    grant_turn(queues, flow);
    schedule(queues, flow);
}

/* Drop the oldest eighth of a queue. With `keep_started`, keep the remaining fragments of a partly sent datagram. */
static void shorten(wn_queues *queues, wn_flow_queue *flow, bool keep_started)
{
    const uint32_t kept = flow->bytes / 8 * 7;
    wn_run **at = &flow->head, *last_kept = NULL;
    while (*at) {
        const bool is_later = (*at)->fragment.part == WN_RUN_LATER_FRAGMENT;
        const bool is_datagram_dropped = is_later && wn_fragments_drop_reason(queues, *at) != WN_DROP_NONE;
        if (flow->bytes <= kept && !is_datagram_dropped)
            break;
        if (keep_started && is_later && !is_datagram_dropped) {
            last_kept = *at;
            at = &last_kept->next;
        } else {
            wn_run_drop(queues, remove_run(queues, flow, at), WN_C_DROP_QUEUE_FULL);
        }
    }
    if (!*at)
        flow->tail = last_kept;
    flow->backlog.peak = flow->bytes;
}

/* Shorten all queues that are more than half as long as the longest. Return false if that freed nothing. The search
 * visits every queue, so each call frees many bytes in order to amortise that cost. */
static bool make_room(wn_queues *queues, bool keep_started)
{
    const size_t before = queues->bytes;
    uint32_t longest = 0;
    for (const wn_flow_queue *flow = queues->flows; flow < queues->flows + WN_FLOWS; flow++)
        longest = flow->bytes > longest ? flow->bytes : longest;
    for (wn_flow_queue *flow = queues->flows; flow < queues->flows + WN_FLOWS; flow++)
        if (flow->bytes > longest / 2)
            shorten(queues, flow, keep_started);
    return queues->bytes < before;
}

static void enqueue(wn_queues *queues, wn_run *run, uint64_t now_ns)
{
    wn_flow_queue *flow = &queues->flows[run->hash % WN_FLOWS];
    if (!flow->head)
        flow->backlog = (wn_backlog){.since_ns = now_ns};
    run->next = NULL;
    run->queued_ns = now_ns;
    *(flow->head ? &flow->tail->next : &flow->head) = run;
    flow->tail = run;
    flow->bytes += run->cost;
    queues->bytes += run->cost;
    if (flow->bytes > flow->backlog.peak) {
        flow->backlog.peak = flow->bytes;
        flow->backlog.is_overloading |= now_ns > flow->backlog.since_ns + BURST_NS;
    }
    if (run->cost > SPARSE_BYTES)
        flow->long_run_ns = now_ns;
    else if (!run->is_ack && now_ns > flow->long_run_ns + INTERACTIVE_NS)
        queues->interactive_until_ns = now_ns + INTERACTIVE_NS;
    if (!flow->is_active)
        activate(queues, flow, run);
}

void wn_queues_add(wn_queues *queues, wn_run *runs, uint64_t now_ns)
{
    while (runs) {
        wn_run *run = runs;
        runs = run->next;
        run->next = NULL;
        if (run->fragment.part != WN_RUN_WHOLE)
            run = wn_fragments_admit(queues, run);
        for (wn_run *next; run; run = next) {
            next = run->next;
            enqueue(queues, run, now_ns);
        }
    }
    while (queues->bytes > queues->limit)
        if (!make_room(queues, true))
            make_room(queues, false);
}

/* ---- CoDel ---------------------------------------------------------------------------------------------------- */

/* Return the interval divided by the square root of `count`. */
static uint64_t drop_interval_ns(uint32_t count)
{
    const uint64_t scaled = (uint64_t)count << 20;
    uint64_t root = 0;
    for (uint64_t bit = 1ull << 26; bit; bit >>= 1)
        if ((root | bit) * (root | bit) <= scaled)
            root |= bit;
    return ((uint64_t)INTERVAL_NS << 10) / root;
}

/* Return true if a run that leaves its queue now has to signal congestion, by a drop or an ECN mark. */
static bool must_signal(wn_codel *codel, bool is_above_target, uint64_t now_ns)
{
    if (!is_above_target) {
        codel->above_until_ns = 0;
        codel->is_dropping = false;
        return false;
    }
    if (!codel->above_until_ns)
        codel->above_until_ns = now_ns + INTERVAL_NS;
    if (now_ns < (codel->is_dropping ? codel->drop_next_ns : codel->above_until_ns))
        return false;
    if (codel->is_dropping) {
        codel->count += codel->count < UINT32_MAX;
    } else { /* if dropping ended only recently, resume at the previous rate */
        const uint32_t recent = codel->count - codel->last_count;
        codel->count = recent > 1 && now_ns < codel->drop_next_ns + 16ull * INTERVAL_NS ? recent : 1;
        codel->last_count = codel->count;
        codel->drop_next_ns = now_ns;
        codel->is_dropping = true;
    }
    codel->drop_next_ns += drop_interval_ns(codel->count);
    return true;
}

/* Apply CoDel to a run that leaves its queue. Return the counter under which the whole run is to be dropped, or
 * WN_DROP_NONE. To signal congestion, it is enough to mark or drop the run's first packet. */
static uint16_t apply_codel(wn_queues *queues, wn_flow_queue *flow, wn_run *run, uint64_t now_ns)
{
    const uint64_t waited_ns = now_ns > run->queued_ns ? now_ns - run->queued_ns : 0;
    const bool may_drop = run->is_tcp || flow->backlog.is_overloading;
    const bool is_above_target = flow->list != WN_SPARSE && queues->bytes && waited_ns >= TARGET_NS;
    const bool signals = must_signal(&flow->codel, is_above_target && (may_drop || run->is_ect), now_ns);
    if (!flow->codel.is_dropping)
        return WN_DROP_NONE;
    const bool is_sender_active = flow->head && flow->tail->queued_ns + INTERVAL_NS > now_ns;
    const bool is_one_packet = run->n_frames == 1 || run->fragment.part != WN_RUN_WHOLE;
    if ((may_drop && is_sender_active && waited_ns > INTERVAL_NS) || (signals && !run->is_ect && is_one_packet))
        return WN_C_DROP_QUEUE_DELAY;
    if (signals) {
        run->is_marked = run->is_ect;
        run->first = !run->is_ect;
        wn_count(queues->dp, run->is_ect ? WN_C_CONGESTION_MARKS : WN_C_DROP_QUEUE_DELAY, 1);
    }
    return WN_DROP_NONE;
}

/* Take the first run of a flow. Return NULL if that run was dropped. */
static wn_run *dequeue(wn_queues *queues, wn_flow_queue *flow, uint64_t now_ns)
{
    wn_run *run = remove_run(queues, flow, &flow->head);
    flow->served_ns = now_ns;
    if (!queues->bytes)
        queues->emptied_ns = now_ns;
    const uint16_t drop = run->fragment.part == WN_RUN_LATER_FRAGMENT ? wn_fragments_drop_reason(queues, run)
                                                                      : apply_codel(queues, flow, run, now_ns);
    if (drop == WN_DROP_NONE)
        return run;
    wn_run_drop(queues, run, drop);
    return NULL;
}

/* ---- taking --------------------------------------------------------------------------------------------------- */

typedef struct job {
    wn_run *runs;
    wn_run **end;
    uint32_t cost;
    uint32_t frames;
} job;

static bool has_room(const wn_queues *queues, const job *to, const wn_flow_queue *flow)
{
    return !to->runs || (to->cost + flow->head->cost <= job_bytes(queues, flow) &&
                         to->frames + flow->head->n_frames <= JOB_FRAMES_MAX);
}

static void charge(wn_queues *queues, wn_flow_queue *flow, uint32_t cost)
{
    flow->credit -= (int32_t)cost;
    if (flow->list == WN_BULK) { /* a bulk flow has used all of its share so far */
        flow->allowance = 0;
        flow->allowance_updated_at = queues->served + cost;
    } else {
        flow->allowance -= (int32_t)cost;
    }
    queues->served += flow->list != WN_SPARSE ? cost : 0;
}

/* Add runs of a flow to a job, as long as the flow has credit or no other flow is waiting. */
static void serve(wn_queues *queues, wn_flow_queue *flow, job *to, uint64_t now_ns)
{
    const bool is_alone = !wn_queues_have_sparse(queues) && !wn_queues_have_bulk(queues);
    while (flow->head && has_room(queues, to, flow) && (flow->credit > 0 || is_alone)) {
        while (flow->credit <= 0)
            grant_turn(queues, flow);
        wn_run *run = dequeue(queues, flow, now_ns);
        if (!run)
            continue;
        charge(queues, flow, run->cost);
        flow->is_in_job = true;
        to->cost += run->cost;
        to->frames += run->n_frames;
        *to->end = run;
        to->end = &run->next;
    }
    if (!flow->is_in_job) /* CoDel has dropped every run that was taken, but the flow may have more */
        end_turn(queues, flow);
}

/* Add runs from the flows of a list to a job, until the job is full. */
static void serve_list(wn_queues *queues, wn_flow_list *list, job *to, uint64_t now_ns)
{
    for (wn_flow_queue *flow; (flow = list->head);) {
        if (!flow->head) {
            deactivate(queues, pop(list));
        } else if (!job_bytes(queues, flow)) {
            push(&queues->links[flow->link].waiting, pop(list));
        } else if (flow->credit <= 0) {
            grant_turn(queues, pop(list));
            schedule(queues, flow);
        } else if (has_room(queues, to, flow)) {
            serve(queues, pop(list), to, now_ns);
        } else {
            break;
        }
    }
}

wn_run *wn_queues_take(wn_queues *queues, uint64_t now_ns)
{
    job taken = {.end = &taken.runs};
    queues->is_interactive = now_ns < queues->interactive_until_ns;
    /* Light and bulk flows get alternate jobs. A new flow is light if its first run costs more than SPARSE_BYTES, so a
     * steady supply of new flows could otherwise starve the bulk flows. */
    while (!taken.runs && (wn_queues_have_sparse(queues) || wn_queues_have_bulk(queues))) {
        if (!wn_queues_have_sparse(queues))
            queues->was_light = queues->lists[WN_LIGHT].head && !(queues->was_light && queues->lists[WN_BULK].head);
        const int list = wn_queues_have_sparse(queues) ? WN_SPARSE : queues->was_light ? WN_LIGHT : WN_BULK;
        serve_list(queues, &queues->lists[list], &taken, now_ns);
    }
    return taken.runs;
}

void wn_queues_finish(wn_queues *queues, wn_run *runs)
{
    while (runs) {
        wn_run *run = runs;
        wn_flow_queue *flow = &queues->flows[run->hash % WN_FLOWS];
        runs = run->next;
        flow->link = run->link;
        if (flow->is_in_job)
            end_turn(queues, flow);
        flow->is_in_job = false;
        wn_run_free(queues, run);
    }
}

void wn_queues_throttle(wn_queues *queues, uint16_t link, uint32_t bytes)
{
    if (link == 0 || link >= WN_LINKS)
        return;
    queues->links[link].is_limited = true;
    queues->links[link].job_bytes = bytes;
    while (bytes && queues->links[link].waiting.head)
        schedule(queues, pop(&queues->links[link].waiting));
}
