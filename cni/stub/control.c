/* The exchange of a request and its response with control, limited by the deadline of the call. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <poll.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/time.h>
#include <sys/un.h>
#include <time.h>
#include <unistd.h>

#include "stub.h"

int64_t now_ms(void)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (int64_t)now.tv_sec * 1000 + now.tv_nsec / 1000000;
}

/* Wait until fd can be read or written, at most until the deadline. Return 0 or an errno. */
static int await(const struct call *call, int fd, short events)
{
    for (;;) {
        const int64_t left = call->deadline_ms - now_ms();
        struct pollfd wait = {.fd = fd, .events = events};
        const int ready = left > 0 ? poll(&wait, 1, left > INT_MAX ? INT_MAX : (int)left) : 0;
        if (ready == 0)
            return ETIMEDOUT;
        if (ready > 0)
            return 0;
        if (errno != EINTR)
            return errno;
    }
}

/* Send the request; the descriptor netns, unless it is -1, goes with the first byte. Return 0 or an
   errno. */
static int send_request(const struct call *call, int fd, int netns)
{
    char space[CMSG_SPACE(sizeof(int))] = {0};
    size_t sent = 0;

    while (sent < call->len) {
        struct iovec part = {request + sent, call->len - sent};
        struct msghdr message = {.msg_iov = &part, .msg_iovlen = 1};
        if (sent == 0 && netns >= 0) {
            message.msg_control = space;
            message.msg_controllen = sizeof space;
            struct cmsghdr *header = CMSG_FIRSTHDR(&message);
            header->cmsg_level = SOL_SOCKET;
            header->cmsg_type = SCM_RIGHTS;
            header->cmsg_len = CMSG_LEN(sizeof netns);
            memcpy(CMSG_DATA(header), &netns, sizeof netns);
        }
        const ssize_t done = sendmsg(fd, &message, MSG_NOSIGNAL | MSG_DONTWAIT);
        if (done >= 0) {
            sent += (size_t)done;
        } else if (errno == EAGAIN) {
            const int reason = await(call, fd, POLLOUT);
            if (reason != 0)
                return reason;
        } else if (errno != EINTR) {
            return errno;
        }
    }
    return 0;
}

/* Receive len bytes. Return 0 or an errno; EPIPE: control closed the connection before that. */
static int receive(const struct call *call, int fd, uint8_t *into, size_t len)
{
    while (len > 0) {
        const int reason = await(call, fd, POLLIN);
        if (reason != 0)
            return reason;
        const ssize_t got = recv(fd, into, len, MSG_DONTWAIT);
        if (got == 0)
            return EPIPE;
        if (got > 0) {
            into += got;
            len -= (size_t)got;
        } else if (errno != EINTR && errno != EAGAIN) {
            return errno;
        }
    }
    return 0;
}

/* Return the length that four bytes hold, big endian. */
size_t get_length(const uint8_t *from)
{
    return (size_t)from[0] << 24 | (size_t)from[1] << 16 | (size_t)from[2] << 8 | from[3];
}

/* Try once to connect. Return a socket, or -1 with errno set. */
static int connect_once(const struct call *call)
{
    struct sockaddr_un address = {.sun_family = AF_UNIX};
    if (strlen(call->socket) >= sizeof address.sun_path) {
        errno = ENAMETOOLONG;
        return -1;
    }
    memcpy(address.sun_path, call->socket, strlen(call->socket) + 1);
    const int fd = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);
    if (fd < 0)
        return -1;
    /* connect() waits while the backlog is full; a limit of zero would mean for ever */
    const int64_t left_ms = call->deadline_ms - now_ms();
    const struct timeval limit = {.tv_sec = left_ms > 1000 ? left_ms / 1000 : 1};
    setsockopt(fd, SOL_SOCKET, SO_SNDTIMEO, &limit, sizeof limit);
    if (connect(fd, (const struct sockaddr *)&address, sizeof address) == 0)
        return fd;
    const int reason = errno;
    close(fd);
    errno = reason;
    return -1;
}

/* Return whether `weft launch` runs here: while it does, it locks a file next to the socket. */
static int is_launched(const struct call *call)
{
    static const char name[] = "launch.lock";
    char path[VALUE_MAX + sizeof name];
    const char *slash = strrchr(call->socket, '/');
    const size_t directory_len = slash ? (size_t)(slash - call->socket) + 1 : 0;
    memcpy(path, call->socket, directory_len);
    memcpy(path + directory_len, name, sizeof name);
    const int fd = open(path, O_RDONLY | O_CLOEXEC);
    if (fd < 0)
        return 0;
    struct flock lock = {.l_type = F_WRLCK, .l_whence = SEEK_SET};
    const int locked = fcntl(fd, F_GETLK, &lock) == 0 && lock.l_type != F_UNLCK;
    close(fd);
    return locked;
}

/*
 * Return whether the node served containers within the grace period. It may just restart or be
 * updated, and after a failure a runtime reports that the whole host has no network. Control keeps
 * the time as that of a file next to its socket.
 */
int has_served_lately(const struct call *call)
{
    static const char suffix[] = ".served";
    char path[VALUE_MAX + sizeof suffix];
    struct stat found;
    const size_t len = strlen(call->socket);
    memcpy(path, call->socket, len);
    memcpy(path + len, suffix, sizeof suffix);
    if (stat(path, &found) != 0)
        return 0;
    const double ago_s = difftime(time(NULL), found.st_mtime);
    return ago_s > -call->grace_s && ago_s < call->grace_s;
}

/*
 * Connect to control. Return a socket, or -1 with errno set. An ADD, and the creation of a
 * network, wait for a node that is being launched, since some runtimes start their containers once
 * at boot and never try again.
 */
static int connect_with_retries(const struct call *call)
{
    const int64_t begin_ms = now_ms();
    const int waits = !strcmp(call->command, "ADD") || !strcmp(call->command, "CREATE");
    for (;;) {
        const int fd = connect_once(call);
        if (fd >= 0 || !waits || (errno != ENOENT && errno != ECONNREFUSED))
            return fd;
        const int reason = errno;
        const int64_t share = is_launched(call) ? LAUNCHED_SHARE : NOT_LAUNCHED_SHARE;
        if (now_ms() - begin_ms >= call->timeout_ms / share) {
            errno = reason;
            return -1;
        }
        poll(NULL, 0, RETRY_MS);
    }
}

/* Send the request to control and receive the response. Return 0 or an errno. After 0 the response
has
   *response_len bytes, at least a whole header. */
int call_control(const struct call *call, size_t *response_len)
{
    const int fd = connect_with_retries(call);
    if (fd < 0)
        return errno;
    /* With O_PATH the open has no side effect, whatever the path leads to. Control checks it. */
    const char *path = getenv("CNI_NETNS");
    const int netns = path && *path ? open(path, O_PATH | O_CLOEXEC) : -1;
    int reason = send_request(call, fd, netns);
    uint8_t header[4];
    if (reason == 0)
        reason = receive(call, fd, header, sizeof header);
    if (reason != 0)
        return reason;
    *response_len = get_length(header);
    if (*response_len < RESPONSE_HEADER_LEN || *response_len > sizeof response)
        return EPROTO;
    return receive(call, fd, response, *response_len);
}
