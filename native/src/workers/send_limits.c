/* send_limits.c - keeps the backlog for a slow link in the flow queues, and out of the uplink's qdisc.
 *
 * To that qdisc all datagrams for a neighbour are one flow, so a frame there waits behind all others. As the kernel's
 * byte queue limits do for a NIC, these limits leave the kernel only the bytes that it sends in a few milliseconds.
 * The kernel counts waiting bytes by socket, so a neighbour is limited once it has a per-peer socket
 * (io/peer_sockets.c). The shared sockets are never limited: one slow neighbour would stop all.
 */
#include "io/sockets.h"
#include "workers.h"

/* Waiting bytes of the shared sockets at which the next neighbour with bulk traffic gets its own. */
#define SHARED_BYTES (256u * 1024u)
#define LIMIT_MIN (32u * 1024u)
#define LIMIT_MAX (16u * 1024u * 1024u)
#define CHECK_BYTES (64u * 1024u)
/* The limit follows what the link sends in this time, which has to cover a tick and a late wake-up. */
#define TARGET_NS 3000000u
#define TICK_NS 900000u
/* Flows get a job after this time in any case, since their route may have changed. */
#define FULL_MAX_NS 100000000u
/* Neighbours without a limit would take the link from those with one. So if sockets run out, none has a limit. */
#define OFF_NS 1000000000u

static void set_full(wn_workers *workers, uint8_t socket, bool is_full)
{
    wn_send_limits *limits = &workers->limits;
    limits->full = (limits->full & ~(1u << socket)) | (uint32_t)is_full << socket;
    wn_queues_throttle(workers->queues, socket, is_full ? 0 : limits->sockets[socket].bytes);
}

static void check_shared(wn_workers *workers, const wn_run *run, uint64_t now_ns)
{
    const wn_sockets *shared = &workers->set.sockets;
    if (wn_socket_waiting(shared->df[run->family]) + wn_socket_waiting(shared->frag[run->family]) > SHARED_BYTES &&
        wn_peer_socket_give(workers->dp, run->forwarder, run->family, shared) != WN_PEER_SOCKET_GIVEN)
        workers->limits.off_until_ns = now_ns + OFF_NS;
}

static void check_own(wn_workers *workers, uint8_t socket, uint64_t now_ns)
{
    wn_send_limit *limit = &workers->limits.sockets[socket];
    limit->waiting = wn_peer_socket_waiting(workers->dp, socket);
    limit->checked_ns = limit->full_since_ns = now_ns;
    set_full(workers, socket, limit->waiting > limit->bytes);
}

void wn_send_limits_sent(wn_workers *workers, wn_run *job, uint64_t now_ns)
{
    if (workers->is_stopping || now_ns < workers->limits.off_until_ns)
        return;
    for (wn_run *run = job; run; run = run->next) {
        if (run->forwarder == WN_FORWARDER_NONE)
            continue;
        run->socket = (uint8_t)__atomic_load_n(&workers->dp->forwarders[run->forwarder].own_pair, __ATOMIC_ACQUIRE);
        wn_send_limit *limit = &workers->limits.sockets[run->socket];
        if (!limit->bytes)
            limit->bytes = SHARED_BYTES;
        limit->unchecked += run->cost;
        if (limit->unchecked < CHECK_BYTES && limit->unchecked < limit->bytes / 4)
            continue;
        limit->unchecked = 0;
        if (run->socket)
            check_own(workers, run->socket, now_ns);
        else
            check_shared(workers, run, now_ns);
    }
}

/* Adapt the limit of a full socket to what has left it. If it is empty, the link was idle for some time. */
static void adapt(wn_send_limit *limit, uint32_t waiting, uint64_t now_ns)
{
    const uint64_t sent = limit->waiting > waiting ? limit->waiting - waiting : 0;
    const uint64_t enough = sent * TARGET_NS / (now_ns - limit->checked_ns);
    const uint64_t bytes = waiting ? (7ull * limit->bytes + enough) / 8 : 2ull * limit->bytes;
    limit->bytes = bytes < LIMIT_MIN ? LIMIT_MIN : bytes > LIMIT_MAX ? LIMIT_MAX : (uint32_t)bytes;
    limit->waiting = waiting;
    limit->checked_ns = now_ns;
}

void wn_send_limits_poll(wn_workers *workers, uint64_t now_ns)
{
    const bool is_off = workers->is_stopping || now_ns < workers->limits.off_until_ns;
    for (uint32_t full = workers->limits.full; full; full &= full - 1) {
        const uint8_t socket = (uint8_t)__builtin_ctz(full);
        wn_send_limit *limit = &workers->limits.sockets[socket];
        if (now_ns >= limit->checked_ns + TICK_NS)
            adapt(limit, wn_peer_socket_waiting(workers->dp, socket), now_ns);
        if (is_off || limit->waiting <= limit->bytes || now_ns > limit->full_since_ns + FULL_MAX_NS)
            set_full(workers, socket, false);
    }
}
