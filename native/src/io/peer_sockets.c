/* peer_sockets.c - gives separate send sockets to neighbours whose datagrams queue up in the kernel.
 *
 * All neighbours share the sleeve sockets, and thus their send buffers. Datagrams for a slow link wait in the queue of
 * its interface and fill such a buffer, which then blocks the datagrams for all other neighbours too. The kernel does
 * not report whose datagrams are waiting, but it counts them per socket.
 *
 * So if the shared socket is full when we send to a neighbour, that neighbour gets a pair of per-peer sockets (non-DF
 * and DF) on the same port. If its link is fast, these sockets stay empty. If its link is slow, they fill up, and only
 * this neighbour's datagrams are dropped. A neighbour keeps its pair until another neighbour needs it.
 *
 * Per-peer sockets only send. They join the port's SO_REUSEPORT group after the socket that receives (udp.c).
 */
#define _GNU_SOURCE 1
#include <errno.h>
#include <fcntl.h>
#include <sys/epoll.h>
#include <unistd.h>

#include "sockets.h"

/* The send buffer of a shared socket is this many times as large as that of a per-peer socket. */
#define BUFFER_SHARE 4

static uint32_t waiting(const wn_peer_sockets *sockets, uint32_t i)
{
    return wn_socket_waiting(sockets->pair[i].fd[0]) + wn_socket_waiting(sockets->pair[i].fd[1]);
}

uint32_t wn_peer_socket_waiting(wn_datapath *dp, uint16_t pair) { return waiting(&dp->peer_sockets, pair - 1u); }

void wn_peer_sockets_guard(const wn_peer_sockets *sockets, int fd)
{
    struct epoll_event readable = {.events = EPOLLIN};
    if (sockets->guard)
        (void)epoll_ctl(sockets->guard, EPOLL_CTL_ADD, fd, &readable);
}

int wn_udp_guard(wn_datapath *dp, const wn_sockets *shared)
{
    wn_peer_sockets *sockets = &dp->peer_sockets;
    pthread_mutex_lock(&sockets->lock);
    if (!sockets->guard) {
        int guard = epoll_create1(EPOLL_CLOEXEC);
        sockets->guard = guard > 0 ? guard : 0;
        for (int family = 0; family < WN_FAMILIES; family++)
            if (shared->df[family] >= 0)
                wn_peer_sockets_guard(sockets, shared->df[family]);
    }
    pthread_mutex_unlock(&sockets->lock);
    return sockets->guard ? sockets->guard : WN_ERR_SYSCALL;
}

static void set_family(wn_peer_sockets *sockets, uint32_t i, int family)
{
    __atomic_store_n(&sockets->pair[i].family, family, __ATOMIC_RELAXED);
}

/* Open pair `i` on the address and port of `fd_frag`. If the pair was open before, keep its descriptor numbers. */
static bool open_pair(wn_peer_sockets *sockets, uint32_t i, int fd_frag)
{
    wn_endpoint at = {0};
    socklen_t at_len = sizeof at;
    int buffer_bytes = 0;
    socklen_t len = sizeof buffer_bytes;
    if (getsockname(fd_frag, &at.any, &at_len) || getsockopt(fd_frag, SOL_SOCKET, SO_SNDBUF, &buffer_bytes, &len))
        return false;
    set_family(sockets, i, -1);
    for (int df = 0; df < 2; df++) {
        /* the kernel reports twice the size that was set */
        int fd = wn_udp_socket(&at, df, buffer_bytes / 2 / BUFFER_SHARE);
        if (fd < 0)
            return false;
        if (sockets->pair[i].fd[df] < 0) {
            sockets->pair[i].fd[df] = fd;
        } else {
            int moved = dup3(fd, sockets->pair[i].fd[df], O_CLOEXEC);
            close(fd);
            if (moved < 0)
                return false;
        }
        wn_peer_sockets_guard(sockets, sockets->pair[i].fd[df]);
    }
    set_family(sockets, i, wn_endpoint_family(&at));
    return true;
}

/* Return the index of a pair that has no owner, or take a pair from an owner without waiting datagrams. Return
 * WN_PEER_SOCKETS if there is no such pair. The caller holds wn_peer_sockets.lock. */
static uint32_t free_pair(wn_datapath *dp)
{
    wn_peer_sockets *sockets = &dp->peer_sockets;
    for (uint32_t i = 0; i < sockets->n; i++) {
        uint16_t *owned = &dp->forwarders[sockets->pair[i].forwarder].own_pair;
        if (__atomic_load_n(owned, __ATOMIC_RELAXED) != i + 1)
            return i;
    }
    if (sockets->n < WN_PEER_SOCKETS) {
        sockets->pair[sockets->n].fd[0] = sockets->pair[sockets->n].fd[1] = -1;
        set_family(sockets, sockets->n, -1);
        return sockets->n++;
    }
    for (uint32_t i = 0; i < sockets->n; i++)
        if (sockets->pair[i].family >= 0 && !waiting(sockets, i)) {
            __atomic_store_n(&dp->forwarders[sockets->pair[i].forwarder].own_pair, 0, __ATOMIC_RELAXED);
            return i;
        }
    return WN_PEER_SOCKETS;
}

int wn_peer_socket_assign(wn_datapath *dp, uint16_t forwarder, int family, const wn_sockets *shared)
{
    wn_peer_sockets *sockets = &dp->peer_sockets;
    int result = WN_PEER_SOCKET_FULL;
    pthread_mutex_lock(&sockets->lock);
    if (!__atomic_load_n(&dp->forwarders[forwarder].own_pair, __ATOMIC_RELAXED)) {
        uint32_t i = free_pair(dp);
        if (i < WN_PEER_SOCKETS) {
            sockets->pair[i].forwarder = forwarder;
            bool open = sockets->pair[i].family == family || open_pair(sockets, i, shared->frag[family]);
            result = open ? WN_PEER_SOCKET_ASSIGNED : WN_PEER_SOCKET_NONE;
            if (result == WN_PEER_SOCKET_ASSIGNED)
                __atomic_store_n(&dp->forwarders[forwarder].own_pair, (uint16_t)(i + 1), __ATOMIC_RELEASE);
        }
    }
    pthread_mutex_unlock(&sockets->lock);
    return result;
}

void wn_peer_sockets_unbind(wn_datapath *dp, bool (*unbind)(int fd))
{
    wn_peer_sockets *sockets = &dp->peer_sockets;
    pthread_mutex_lock(&sockets->lock);
    for (uint32_t i = 0; i < sockets->n; i++) {
        uint16_t *owned = &dp->forwarders[sockets->pair[i].forwarder].own_pair;
        if (__atomic_load_n(owned, __ATOMIC_RELAXED) == i + 1)
            __atomic_store_n(owned, 0, __ATOMIC_RELAXED);
        for (int df = 0; df < 2; df++)
            if (sockets->pair[i].fd[df] >= 0)
                unbind(sockets->pair[i].fd[df]);
        set_family(sockets, i, -1);
    }
    pthread_mutex_unlock(&sockets->lock);
}

void wn_peer_sockets_close(wn_peer_sockets *sockets)
{
    for (uint32_t i = 0; i < sockets->n; i++)
        for (int df = 0; df < 2; df++)
            if (sockets->pair[i].fd[df] >= 0)
                close(sockets->pair[i].fd[df]);
    if (sockets->guard)
        close(sockets->guard);
}
