/* socket.c - opens one socket of the sleeve port's SO_REUSEPORT group. */
#define _GNU_SOURCE 1
#include <errno.h>
#include <unistd.h>

#include "sockets.h"

int wn_udp_socket(const struct sockaddr_in *at, int discover, int buffer_bytes)
{
    int one = 1;
    int fd = socket(AF_INET, SOCK_DGRAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0);
    if (fd < 0)
        return -1;
    if (setsockopt(fd, SOL_SOCKET, SO_REUSEPORT, &one, sizeof one) ||
        setsockopt(fd, IPPROTO_IP, IP_MTU_DISCOVER, &discover, sizeof discover) ||
        bind(fd, (const struct sockaddr *)at, sizeof *at)) {
        int err = errno;
        close(fd);
        errno = err;
        return -1;
    }
    /* the FORCE options may exceed net.core.[rw]mem_max, but need a capability */
    if (setsockopt(fd, SOL_SOCKET, SO_RCVBUFFORCE, &buffer_bytes, sizeof buffer_bytes))
        setsockopt(fd, SOL_SOCKET, SO_RCVBUF, &buffer_bytes, sizeof buffer_bytes);
    if (setsockopt(fd, SOL_SOCKET, SO_SNDBUFFORCE, &buffer_bytes, sizeof buffer_bytes))
        setsockopt(fd, SOL_SOCKET, SO_SNDBUF, &buffer_bytes, sizeof buffer_bytes);
    return fd;
}
