/* udp.c - opens the sleeve's UDP sockets, and receives many datagrams per system call. udp_send.c sends the datagrams.
 *
 * In each address family, two sockets share the sleeve port (docs/protocol/sleeve.md#two-channels). One sends with DF
 * and never fragments; the other sends without DF. They form a SO_REUSEPORT group, whose classic BPF program selects
 * member 0 for every datagram. So the first socket, which is the one without DF, receives everything.
 *
 * Unlike a raw socket, this design allows UDP GSO both with and without DF. Unlike a single socket that changes
 * IP_MTU_DISCOVER for each send, it needs no lock between the two kinds of sends.
 */
#define _GNU_SOURCE 1
#include <errno.h>
#include <fcntl.h>
#include <linux/filter.h>
#include <linux/sock_diag.h>
#include <netinet/udp.h>
#include <unistd.h>

#include "sockets.h"

#ifndef UDP_GRO
#define UDP_GRO 104
#endif
#ifndef SO_MEMINFO
#define SO_MEMINFO 55
#endif
#define BURST 64u
/* If a read fills all receive slots with more than BULK_BYTES on average, the next reads use only BULK_VLEN slots. The
 * data then stay in the CPU cache, whereas 64 GRO batches would be 4 MiB. */
#define BULK_BYTES 8192u
#define BULK_VLEN 16u

int wn_udp_open(wn_sockets *sockets, int family, const wn_addr *addr, uint16_t port, int buffer_bytes, int *err)
{
    const wn_endpoint at = wn_endpoint_of(family, addr, port);
    struct sock_filter first_member[] = {{BPF_RET | BPF_K, 0, 0, 0}};
    struct sock_fprog program = {1, first_member};
    int one = 1;
    int df = -1;
    int frag = wn_udp_port_is_free(&at) ? wn_udp_socket(&at, false, buffer_bytes) : -1;
    if (frag >= 0 && setsockopt(frag, SOL_SOCKET, SO_ATTACH_REUSEPORT_CBPF, &program, sizeof program) == 0)
        df = wn_udp_socket(&at, true, buffer_bytes);
    *err = errno;
    sockets->df[family] = df;
    sockets->frag[family] = df >= 0 ? frag : -1;
    if (df >= 0) {
        /* kernels before 5.0 have no GRO for sockets, and deliver each datagram separately */
        (void)setsockopt(frag, IPPROTO_UDP, UDP_GRO, &one, sizeof one);
        return WN_OK;
    }
    if (frag >= 0)
        close(frag);
    return WN_ERR_SYSCALL;
}

/* Make descriptor `fd` refer to the socket of `with`, atomically for all threads, and close `with`. */
static bool replace(int fd, int with)
{
    bool done = dup3(with, fd, O_CLOEXEC) >= 0;
    int err = errno;
    close(with);
    errno = err;
    return done;
}

/* Release the port of a descriptor: the descriptor stays open, but now refers to an unbound socket. */
static bool unbind(int fd)
{
    int idle = socket(AF_INET, SOCK_DGRAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0);
    return idle >= 0 && replace(fd, idle);
}

/* Binding is retried, because an old socket keeps the port until another thread's system call on it has returned. */
#define REOPEN_TRIES 100
#define REOPEN_WAIT_US 1000

static bool reopen_pair(const wn_sockets *sockets, int family, const wn_addr *addr, uint16_t port, int buffer_bytes,
                        int *err)
{
    wn_sockets fresh;
    if (!unbind(sockets->df[family]) || !unbind(sockets->frag[family])) {
        *err = errno;
        return false;
    }
    for (int i = 0; wn_udp_open(&fresh, family, addr, port, buffer_bytes, err) != WN_OK; i++) {
        if (*err != EADDRINUSE || i == REOPEN_TRIES)
            return false;
        usleep(REOPEN_WAIT_US);
    }
    bool done = replace(sockets->frag[family], fresh.frag[family]);
    done = replace(sockets->df[family], fresh.df[family]) && done;
    *err = errno;
    return done;
}

int wn_udp_reopen(wn_datapath *dp, const wn_sockets *sockets, const wn_addr *addr, uint16_t port, int buffer_bytes,
                  int *err)
{
    wn_peer_sockets_unbind(dp, unbind);
    for (int family = 0; family < WN_FAMILIES; family++) {
        if (sockets->df[family] < 0)
            continue;
        if (!reopen_pair(sockets, family, addr, port, buffer_bytes, err))
            return WN_ERR_SYSCALL;
        wn_peer_sockets_guard(&dp->peer_sockets, sockets->df[family]);
    }
    return WN_OK;
}

static bool read_meminfo(int fd, uint32_t info[SK_MEMINFO_VARS])
{
    socklen_t len = SK_MEMINFO_VARS * sizeof *info;
    return getsockopt(fd, SOL_SOCKET, SO_MEMINFO, info, &len) == 0;
}

uint64_t wn_udp_drops(int fd)
{
    uint32_t info[SK_MEMINFO_VARS] = {0};
    return read_meminfo(fd, info) ? info[SK_MEMINFO_DROPS] : 0;
}

bool wn_udp_is_half_full(int fd)
{
    uint32_t info[SK_MEMINFO_VARS] = {0};
    return read_meminfo(fd, info) && info[SK_MEMINFO_RMEM_ALLOC] >= info[SK_MEMINFO_RCVBUF] / 2;
}

static uint32_t gro_size_of(struct msghdr *msg)
{
    for (struct cmsghdr *c = CMSG_FIRSTHDR(msg); c; c = CMSG_NXTHDR(msg, c)) {
        if (c->cmsg_level == IPPROTO_UDP && c->cmsg_type == UDP_GRO) {
            int size = 0;
            memcpy(&size, CMSG_DATA(c), sizeof size);
            return size > 0 && size <= WN_FRAME_MAX ? (uint32_t)size : 0;
        }
    }
    return 0;
}

/* Receive into `vlen` slots. A datagram or GRO batch of more than `longest` bytes is dropped, and the kernel copies
 * only `longest` bytes of it. */
static int receive(wn_datapath *dp, wn_batch *batch, int fd, uint32_t vlen, uint32_t longest)
{
    struct mmsghdr msgs[BURST];
    struct iovec iovs[BURST];
    wn_endpoint from[BURST];
    _Alignas(struct cmsghdr) uint8_t control[BURST][CMSG_SPACE(sizeof(int))];
    wn_batch_reset(batch);
    for (uint32_t i = 0; i < vlen; i++) {
        iovs[i] = (struct iovec){i < batch->n_buffers ? batch->buffers[i] : batch->arena + (size_t)i * WN_DGRAM_SLOT,
                                 longest};
        msgs[i].msg_hdr = (struct msghdr){.msg_name = &from[i],
                                          .msg_namelen = sizeof from[i],
                                          .msg_iov = &iovs[i],
                                          .msg_iovlen = 1,
                                          .msg_control = control[i],
                                          .msg_controllen = sizeof control[i]};
    }
    int got = 0;
    do
        got = recvmmsg(fd, msgs, vlen, MSG_DONTWAIT, NULL);
    while (got < 0 && errno == EINTR);
    if (got < 0) {
        batch->err = errno;
        batch->is_drained = errno == EAGAIN || errno == EWOULDBLOCK;
        return batch->is_drained ? 0 : WN_ERR_SYSCALL;
    }
    batch->is_drained = (uint32_t)got < vlen;
    uint32_t bytes = 0;
    for (int i = 0; i < got; i++) {
        const wn_addr addr = wn_endpoint_addr(&from[i]);
        bytes += msgs[i].msg_len;
        if (msgs[i].msg_hdr.msg_flags & MSG_TRUNC) {
            wn_count(dp, WN_C_DROP_OVERLOAD, 1);
            continue;
        }
        /* Linux accepts IPv6 packets with an IPv4-mapped source, which we would mistake for those of
         * an IPv4 neighbour. */
        if (wn_endpoint_family(&from[i]) == WN_IPV6 && wn_addr_family(&addr) == WN_IPV4) {
            wn_count(dp, WN_C_DROP_WRONG_ADDRESS, 1);
            continue;
        }
        batch->dgrams[batch->n_dgrams++] = (wn_dgram){.data = iovs[i].iov_base,
                                                      .len = msgs[i].msg_len,
                                                      .gso_size = gro_size_of(&msgs[i].msg_hdr),
                                                      .addr = addr,
                                                      .buffer = (uint32_t)i < batch->n_buffers ? (uint8_t)(i + 1) : 0,
                                                      .port = wn_endpoint_port(&from[i])};
    }
    if ((uint32_t)got == batch->rx_vlen)
        batch->rx_vlen = bytes / (uint32_t)got > BULK_BYTES ? BULK_VLEN : BURST;
    return (int)batch->n_dgrams;
}

int wn_udp_recv(wn_datapath *dp, wn_batch *batch, int fd, uint32_t max_slots)
{
    return receive(dp, batch, fd, max_slots < batch->rx_vlen ? max_slots : batch->rx_vlen, WN_FRAME_MAX);
}

int wn_udp_recv_short(wn_datapath *dp, wn_batch *batch, int fd, uint32_t longest)
{
    return receive(dp, batch, fd, BURST, longest);
}
