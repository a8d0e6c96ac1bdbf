/* send_limits.c - keeps the backlog for a slow link in the flow queues, and out of the uplink's qdisc.
 *
 * That qdisc sees all datagrams for a neighbour as one flow, so a frame there waits behind the frames of all other
 * flows. Like the kernel's byte queue limits (BQL) for a NIC, these limits give the kernel only as many bytes as it
 * sends in a few milliseconds.
 *
 * The kernel counts waiting bytes per socket. So a neighbour can be limited only once it has its own link: a TCP
 * stream, or per-peer sockets (io/peer_sockets.c). The shared sockets are never limited, because one slow neighbour
 * would then stop all others.
 */
#include "io/sockets.h"
#include "workers.h"

/* When this many bytes wait in the shared sockets, the next neighbour with bulk traffic gets per-peer sockets. */
#define SHARED_BYTES (256u * 1024u)
#define LIMIT_MIN (32u * 1024u)
#define LIMIT_MAX (16u * 1024u * 1024u)
#define CHECK_BYTES (64u * 1024u)
/* The limit adapts to the bytes that the link sends in this time, which must cover TICK_NS and a late wake-up. */
#define TARGET_NS 3000000u
#define TICK_NS 900000u
/* If a full link has sent nothing for this long, its flows get one more job, since their route may have changed. */
#define STALLED_NS 250000000u
/* If the per-peer sockets run out, their limits are disabled for this long, and only streams stay limited. Otherwise
 * the neighbours without a limit would take the uplink's bandwidth from the neighbours with a limit. */
#define DISABLED_NS 1000000000u

/* Measure the bytes that wait in the kernel or a stream for a link. Return false if the link's limit is disabled. */
static bool measure_backlog(wn_workers *workers, uint16_t link, uint64_t now_ns)
{
    wn_datapath *dp = workers->dp;
    wn_send_limit *limit = &workers->limits.links[link];
    const wn_forwarder *to = &dp->forwarders[link - 1];
    wn_rdlock(&dp->lock);
    const bool is_stream = to->stream_use == WN_STREAM_SENDS;
    const uint16_t pair = __atomic_load_n(&to->own_pair, __ATOMIC_ACQUIRE);
    limit->waiting = is_stream ? wn_stream_waiting(to->stream) : pair ? wn_peer_socket_waiting(dp, pair) : 0;
    wn_rdunlock(&dp->lock);
    limit->checked_ns = now_ns;
    limit->max_bytes = is_stream ? WN_STREAM_QUEUE_BYTES / 2 : LIMIT_MAX;
    return is_stream || now_ns >= workers->limits.disabled_until_ns;
}

static wn_send_limit *limit_of(wn_workers *workers, uint16_t link)
{
    wn_send_limit *limit = &workers->limits.links[link];
    if (!limit->bytes) {
        limit->bytes = link ? LIMIT_MIN : SHARED_BYTES;
        wn_queues_throttle(workers->queues, link, limit->bytes);
    }
    return limit;
}

static void check_shared(wn_workers *workers, wn_run *run, uint64_t now_ns)
{
    const wn_sockets *shared = &workers->settings.sockets;
    const bool has_pair = __atomic_load_n(&workers->dp->forwarders[run->forwarder].own_pair, __ATOMIC_ACQUIRE);
    if (has_pair || now_ns < workers->limits.disabled_until_ns ||
        wn_socket_waiting(shared->df[run->family]) + wn_socket_waiting(shared->frag[run->family]) <= SHARED_BYTES)
        return;
    if (wn_peer_socket_assign(workers->dp, run->forwarder, run->family, shared) != WN_PEER_SOCKET_ASSIGNED) {
        workers->limits.disabled_until_ns = now_ns + DISABLED_NS;
        return;
    }
    run->link = (uint16_t)(run->forwarder + 1); /* so that the limit already shortens the flow's next job */
    limit_of(workers, run->link);
}

static void check_own_link(wn_workers *workers, uint16_t link, uint64_t now_ns)
{
    wn_send_limits *limits = &workers->limits;
    wn_send_limit *limit = &limits->links[link];
    if (!measure_backlog(workers, link, now_ns) || limit->waiting <= limit->bytes || limit->is_full)
        return;
    limit->is_full = true;
    limit->drained_ns = now_ns;
    limits->full[limits->n_full++] = link;
    wn_queues_throttle(workers->queues, link, 0);
}

void wn_send_limits_sent(wn_workers *workers, wn_run *job, uint64_t now_ns)
{
    for (wn_run *run = job; run && !workers->is_stopping; run = run->next) {
        if (run->forwarder == WN_FORWARDER_NONE)
            continue;
        wn_send_limit *limit = limit_of(workers, run->link);
        limit->unchecked += run->cost;
        const bool has_next = run->next && run->next->forwarder == run->forwarder;
        if (has_next || (limit->unchecked < CHECK_BYTES && limit->unchecked < limit->bytes / 4))
            continue;
        limit->unchecked = 0;
        if (run->link)
            check_own_link(workers, run->link, now_ns);
        else
            check_shared(workers, run, now_ns);
    }
}

/* Adapt the limit of a full link to the rate at which it has drained. If the link has drained completely, it was idle
 * for part of the time, so double the limit. */
static void adapt(wn_send_limit *limit, uint32_t waiting_before, uint64_t elapsed_ns)
{
    const uint64_t sent = waiting_before > limit->waiting ? waiting_before - limit->waiting : 0;
    const uint64_t target_bytes = sent * TARGET_NS / elapsed_ns;
    const uint64_t bytes = limit->waiting ? (7ull * limit->bytes + target_bytes) / 8 : 2ull * limit->bytes;
    limit->bytes = bytes < LIMIT_MIN ? LIMIT_MIN : bytes > limit->max_bytes ? limit->max_bytes : (uint32_t)bytes;
    if (sent)
        limit->drained_ns = limit->checked_ns;
}

static bool stays_full(wn_workers *workers, uint16_t link, uint64_t now_ns)
{
    wn_send_limit *limit = &workers->limits.links[link];
    if (now_ns >= limit->checked_ns + TICK_NS) {
        const wn_send_limit before = *limit;
        if (!measure_backlog(workers, link, now_ns))
            return false;
        adapt(limit, before.waiting, now_ns - before.checked_ns);
    }
    return !workers->is_stopping && limit->waiting > limit->bytes && now_ns < limit->drained_ns + STALLED_NS;
}

void wn_send_limits_poll(wn_workers *workers, uint64_t now_ns)
{
    wn_send_limits *limits = &workers->limits;
    for (uint32_t i = limits->n_full; i-- > 0;) {
        const uint16_t link = limits->full[i];
        if (stays_full(workers, link, now_ns))
            continue;
        limits->full[i] = limits->full[--limits->n_full];
        limits->links[link].is_full = false;
        wn_queues_throttle(workers->queues, link, limits->links[link].bytes);
    }
}
