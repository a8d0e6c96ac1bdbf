/* socket.c - opens one socket of the sleeve port's SO_REUSEPORT group. */
#define _GNU_SOURCE 1
#include <errno.h>
#include <linux/sockios.h>
#include <sys/ioctl.h>
#include <unistd.h>

#include "sockets.h"

/* These values are from linux/in6.h, which cannot be included because it conflicts with musl's headers. */
#define ADDR_PREFERENCES 72
#define PREFER_SRC_PUBLIC 2

static bool set(int fd, int level, int option, int value)
{
    return setsockopt(fd, level, option, &value, sizeof value) == 0;
}

static bool set_channel(int fd, int family, bool df)
{
    if (family == WN_IPV4)
        return set(fd, IPPROTO_IP, IP_MTU_DISCOVER, df ? IP_PMTUDISC_DO : IP_PMTUDISC_DONT);
    /* IPv6 has no DF bit, so the DF and the non-DF socket differ only in whether this host fragments. The kernel must
     * not prefer temporary source addresses (RFC 8981), because neighbours do not know them. */
    return set(fd, IPPROTO_IPV6, IPV6_MTU_DISCOVER, df ? IPV6_PMTUDISC_DO : IPV6_PMTUDISC_DONT) &&
           set(fd, IPPROTO_IPV6, IPV6_DONTFRAG, df) && set(fd, IPPROTO_IPV6, ADDR_PREFERENCES, PREFER_SRC_PUBLIC);
}

static int bound_socket(const wn_endpoint *at, bool shared, bool df)
{
    int family = wn_endpoint_family(at);
    int fd = socket(at->any.sa_family, SOCK_DGRAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0);
    if (fd < 0)
        return -1;
    if ((family == WN_IPV4 || set(fd, IPPROTO_IPV6, IPV6_V6ONLY, 1)) && set(fd, SOL_SOCKET, SO_REUSEPORT, shared) &&
        set_channel(fd, family, df) && bind(fd, &at->any, wn_endpoint_len(at)) == 0)
        return fd;
    int err = errno;
    close(fd);
    errno = err;
    return -1;
}

/* The test socket does not set SO_REUSEPORT. With that option, its bind would succeed even while another router of the
 * same user has the port. */
bool wn_udp_port_is_free(const wn_endpoint *at)
{
    int fd = bound_socket(at, false, false);
    if (fd >= 0)
        close(fd);
    return fd >= 0;
}

int wn_udp_socket(const wn_endpoint *at, bool df, int buffer_bytes)
{
    int fd = bound_socket(at, true, df);
    if (fd < 0)
        return -1;
    /* the FORCE options may exceed net.core.[rw]mem_max, but need a capability */
    if (!set(fd, SOL_SOCKET, SO_RCVBUFFORCE, buffer_bytes))
        set(fd, SOL_SOCKET, SO_RCVBUF, buffer_bytes);
    if (!set(fd, SOL_SOCKET, SO_SNDBUFFORCE, buffer_bytes))
        set(fd, SOL_SOCKET, SO_SNDBUF, buffer_bytes);
    return fd;
}

uint32_t wn_socket_waiting(int fd)
{
    int waiting = 0;
    return ioctl(fd, SIOCOUTQ, &waiting) == 0 ? (uint32_t)waiting : 0;
}
