/* udp.c - opens the sleeve sockets, and receives datagrams, many per system call.
 *
 * Two sockets share the sleeve port (docs/protocol/sleeve.md#two-channels): one sends with DF and never fragments, the
 * other without. They form a SO_REUSEPORT group whose classic-BPF program selects member 0 for every
 * datagram, so that the first socket, the one without DF, receives everything and the second nothing.
 * Unlike a raw socket, this allows UDP GSO on both channels. Unlike a single socket whose IP_MTU_DISCOVER
 * changes with each send, it needs no lock between the two channels. udp_send.c sends the datagrams.
 */
#define _GNU_SOURCE 1
#include <arpa/inet.h>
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
/* Above this average length fewer datagrams are read at once, to keep them in the cache: 64 GRO batches are 4 MiB. */
#define BULK_BYTES 8192u
#define BULK_VLEN 16u

/* Check the port without SO_REUSEPORT, which would let a second router of the same user share it. */
static bool port_is_free(const struct sockaddr_in *at)
{
    int fd = socket(AF_INET, SOCK_DGRAM | SOCK_CLOEXEC, 0);
    if (fd < 0)
        return false;
    int failed = bind(fd, (const struct sockaddr *)at, sizeof *at);
    int err = errno;
    close(fd);
    errno = err;
    return failed == 0;
}

int wn_udp_open(uint32_t addr, uint16_t port, int buffer_bytes, int *fd_df, int *fd_frag, int *err)
{
    struct sockaddr_in at = {.sin_family = AF_INET, .sin_port = htons(port), .sin_addr.s_addr = addr};
    struct sock_filter first_member[] = {{BPF_RET | BPF_K, 0, 0, 0}};
    struct sock_fprog program = {1, first_member};
    int one = 1;
    *fd_df = *fd_frag = -1;
    if (port_is_free(&at))
        *fd_frag = wn_udp_socket(&at, IP_PMTUDISC_DONT, buffer_bytes);
    if (*fd_frag >= 0 &&
        setsockopt(*fd_frag, SOL_SOCKET, SO_ATTACH_REUSEPORT_CBPF, &program, sizeof program) == 0)
        *fd_df = wn_udp_socket(&at, IP_PMTUDISC_DO, buffer_bytes);
    *err = errno;
    if (*fd_df >= 0) {
        /* kernels before 5.0 have no GRO for sockets, and deliver each datagram separately */
        (void)setsockopt(*fd_frag, IPPROTO_UDP, UDP_GRO, &one, sizeof one);
        return WN_OK;
    }
    if (*fd_frag >= 0)
        close(*fd_frag);
    *fd_frag = -1;
    return WN_ERR_SYSCALL;
}

/* Replace descriptor fd by `with`, at once for all threads, and close `with`. */
static bool replace(int fd, int with)
{
    bool done = dup3(with, fd, O_CLOEXEC) >= 0;
    int err = errno;
    close(with);
    errno = err;
    return done;
}

/* Take a descriptor off the port: it stays open, but refers to a socket without a port. */
static bool vacate(int fd)
{
    int idle = socket(AF_INET, SOCK_DGRAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0);
    return idle >= 0 && replace(fd, idle);
}

/* A call of another thread on an old socket keeps the port busy until it returns. */
#define REOPEN_TRIES 100
#define REOPEN_WAIT_US 1000

int wn_udp_reopen(wn_datapath *dp, uint32_t addr, uint16_t port, int buffer_bytes, int fd_df, int fd_frag,
                  int *err)
{
    int df = -1;
    int frag = -1;
    wn_peer_sockets_vacate(dp, vacate);
    if (!vacate(fd_df) || !vacate(fd_frag)) {
        *err = errno;
        return WN_ERR_SYSCALL;
    }
    for (int i = 0; wn_udp_open(addr, port, buffer_bytes, &df, &frag, err) != WN_OK; i++) {
        if (*err != EADDRINUSE || i == REOPEN_TRIES)
            return WN_ERR_SYSCALL;
        usleep(REOPEN_WAIT_US);
    }
    bool done = replace(fd_frag, frag);
    done = replace(fd_df, df) && done;
    *err = errno;
    wn_peer_sockets_guard(&dp->peer_sockets, fd_df);
    return done ? WN_OK : WN_ERR_SYSCALL;
}

uint64_t wn_udp_drops(int fd)
{
    uint32_t info[SK_MEMINFO_VARS] = {0};
    socklen_t len = sizeof info;
    if (getsockopt(fd, SOL_SOCKET, SO_MEMINFO, info, &len))
        return 0;
    return info[SK_MEMINFO_DROPS];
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

int wn_udp_recv(wn_datapath *dp, wn_batch *batch, int fd, uint32_t most)
{
    struct mmsghdr msgs[BURST];
    struct iovec iovs[BURST];
    struct sockaddr_in from[BURST];
    _Alignas(struct cmsghdr) uint8_t control[BURST][CMSG_SPACE(sizeof(int))];
    uint32_t vlen = most < batch->rx_vlen ? most : batch->rx_vlen;
    (void)dp;
    wn_batch_reset(batch);
    for (uint32_t i = 0; i < vlen; i++) {
        iovs[i] = (struct iovec){batch->arena + (size_t)i * WN_DGRAM_SLOT, WN_FRAME_MAX};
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
        return errno == EAGAIN || errno == EWOULDBLOCK ? 0 : WN_ERR_SYSCALL;
    }
    uint32_t bytes = 0;
    for (int i = 0; i < got; i++) {
        batch->dgrams[i] = (wn_dgram){.data = iovs[i].iov_base,
                                      .len = msgs[i].msg_len,
                                      .gso_size = gro_size_of(&msgs[i].msg_hdr),
                                      .addr = from[i].sin_addr.s_addr,
                                      .port = ntohs(from[i].sin_port)};
        bytes += msgs[i].msg_len;
    }
    batch->n_dgrams = (uint32_t)got;
    if ((uint32_t)got == batch->rx_vlen)
        batch->rx_vlen = bytes / (uint32_t)got > BULK_BYTES ? BULK_VLEN : BURST;
    return got;
}
