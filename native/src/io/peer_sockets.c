/* peer_sockets.c - per-peer sockets for neighbours whose datagrams wait in the kernel.
 *
 * All neighbours share the sleeve sockets and thus one send buffer. Datagrams for a slow link wait in the queue of
 * its interface and fill this buffer, and then no neighbour gets any. The kernel does not report whose datagrams wait,
 * but it counts them for each socket. So a neighbour for which the common socket is full gets another socket with
 * the same port. A neighbour with a fast link finds it empty; one with a slow link fills its own socket, and only its
 * datagrams are dropped. A neighbour keeps its pair of sockets until another one needs it.
 *
 * Per-peer sockets only send. They join the port's group after the socket that receives (udp.c).
 */
#define _GNU_SOURCE 1
#include <errno.h>
#include <fcntl.h>
#include <sys/epoll.h>
#include <unistd.h>

#include "sockets.h"

/* The common socket's buffer is this many times as large as a per-peer socket's. */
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

/* Open a pair of sockets on the port of fd_frag, under the pair's old descriptors if it has any. */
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

/* Return a pair without an owner, or whose owner has no datagrams waiting; WN_PEER_SOCKETS: there is none. Called with
 * the lock. */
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

int wn_peer_socket_give(wn_datapath *dp, uint16_t forwarder, int family, const wn_sockets *shared)
{
    wn_peer_sockets *sockets = &dp->peer_sockets;
    int result = WN_PEER_SOCKET_FULL;
    pthread_mutex_lock(&sockets->lock);
    if (!__atomic_load_n(&dp->forwarders[forwarder].own_pair, __ATOMIC_RELAXED)) {
        uint32_t i = free_pair(dp);
        if (i < WN_PEER_SOCKETS) {
            sockets->pair[i].forwarder = forwarder;
            bool open = sockets->pair[i].family == family || open_pair(sockets, i, shared->frag[family]);
            result = open ? WN_PEER_SOCKET_GIVEN : WN_PEER_SOCKET_NONE;
            if (result == WN_PEER_SOCKET_GIVEN)
                __atomic_store_n(&dp->forwarders[forwarder].own_pair, (uint16_t)(i + 1), __ATOMIC_RELEASE);
        }
    }
    pthread_mutex_unlock(&sockets->lock);
    return result;
}

void wn_peer_sockets_vacate(wn_datapath *dp, bool (*vacate)(int fd))
{
    wn_peer_sockets *sockets = &dp->peer_sockets;
    pthread_mutex_lock(&sockets->lock);
    for (uint32_t i = 0; i < sockets->n; i++) {
        uint16_t *owned = &dp->forwarders[sockets->pair[i].forwarder].own_pair;
        if (__atomic_load_n(owned, __ATOMIC_RELAXED) == i + 1)
            __atomic_store_n(owned, 0, __ATOMIC_RELAXED);
        for (int df = 0; df < 2; df++)
            if (sockets->pair[i].fd[df] >= 0)
                vacate(sockets->pair[i].fd[df]);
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
