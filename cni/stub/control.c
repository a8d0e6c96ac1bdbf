/* This file sends a request to the node's control process and prints the response. The stub keeps waiting as long as
   control makes progress. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <libgen.h>
#include <limits.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/time.h>
#include <sys/un.h>
#include <time.h>
#include <unistd.h>

#include "stub.h"

static uint8_t response[RESPONSE_MAX];

/* The deadline of the wait for control, and the time of control's latest response to any call, as last checked. */
static int64_t deadline_ms;
static struct timespec responded;

/* Return the mtime of the file whose name is the socket's path plus `suffix`, or zero if the file is missing. */
static struct timespec time_of(const struct call *call, const char *suffix)
{
    char path[2 * VALUE_MAX];
    struct stat found;
    snprintf(path, sizeof path, "%s%s", call->socket, suffix);
    return stat(path, &found) == 0 ? found.st_mtim : (struct timespec){0};
}

/* Return whether control has responded to any call since the last use of this function. */
static int has_responded(const struct call *call)
{
    const struct timespec before = responded;
    responded = time_of(call, ".responded");
    return responded.tv_sec != 0 && (responded.tv_sec != before.tv_sec || responded.tv_nsec != before.tv_nsec);
}

/*
 * Return the time left to wait for control. If control has responded to other calls meanwhile, the wait restarts:
 * control is working through a burst, and enforces the timeout itself. The wait of STATUS is never extended.
 */
static int64_t time_left_ms(const struct call *call)
{
    const int64_t now = now_ms();
    if (now >= deadline_ms && strcmp(call->command, "STATUS") != 0 && has_responded(call))
        deadline_ms = now + call->timeout_ms + MARGIN_MS;
    return deadline_ms - now;
}

/* Wait until fd can be read or written, while there is time left. Return 0 or an errno. */
static int await(const struct call *call, int fd, short events)
{
    for (;;) {
        const int64_t left = time_left_ms(call);
        struct pollfd wait = {.fd = fd, .events = events};
        const int ready = poll(&wait, 1, left > INT_MAX ? INT_MAX : left > 0 ? (int)left : 0);
        if (ready > 0)
            return 0;
        if (left <= 0)
            return ETIMEDOUT;
        if (ready < 0 && errno != EINTR)
            return errno;
    }
}

/*
 * Open the network namespace and its directory; -1 stands for one that cannot be opened. With O_PATH the open has no
 * side effect, whatever the path leads to. Control checks it. Through the directory, a node in a pod sees the mounts
 * that do not propagate to it.
 */
static void open_netns(int netns[2])
{
    char directory[PATH_MAX];
    const char *path = getenv("CNI_NETNS");
    snprintf(directory, sizeof directory, "%s", path ? path : "");
    netns[0] = open(directory, O_PATH | O_CLOEXEC);
    netns[1] = open(dirname(directory), O_PATH | O_DIRECTORY | O_CLOEXEC);
}

/* Send the request, with the descriptors of open_netns() attached to its first byte. Return 0 or an errno. */
static int send_request(const struct call *call, int fd, const int netns[2])
{
    char space[CMSG_SPACE(2 * sizeof(int))] = {0};
    const size_t netns_len = (netns[1] < 0 ? 1 : 2) * sizeof(int);
    size_t sent = 0;

    while (sent < call->len) {
        struct iovec part = {request + sent, call->len - sent};
        struct msghdr message = {.msg_iov = &part, .msg_iovlen = 1};
        if (sent == 0 && netns[0] >= 0) {
            message.msg_control = space;
            message.msg_controllen = CMSG_SPACE(netns_len);
            struct cmsghdr *header = CMSG_FIRSTHDR(&message);
            header->cmsg_level = SOL_SOCKET;
            header->cmsg_type = SCM_RIGHTS;
            header->cmsg_len = CMSG_LEN(netns_len);
            memcpy(CMSG_DATA(header), netns, netns_len);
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

/* Receive len bytes. Return 0 or an errno; EPIPE means that control closed the connection early. */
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
static size_t get_length(const uint8_t *from)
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
    const int64_t left_ms = time_left_ms(call);
    const struct timeval limit = {.tv_sec = left_ms > 1000 ? left_ms / 1000 : 1};
    setsockopt(fd, SOL_SOCKET, SO_SNDTIMEO, &limit, sizeof limit);
    if (connect(fd, (const struct sockaddr *)&address, sizeof address) == 0)
        return fd;
    const int reason = errno;
    close(fd);
    errno = reason;
    return -1;
}

/* Return whether a process locks the file of this name next to the socket. */
static int is_locked(const struct call *call, const char *name)
{
    char path[2 * VALUE_MAX];
    const char *slash = strrchr(call->socket, '/');
    snprintf(path, sizeof path, "%.*s%s", slash ? (int)(slash - call->socket) + 1 : 0, call->socket, name);
    const int fd = open(path, O_RDONLY | O_CLOEXEC);
    if (fd < 0)
        return 0;
    struct flock lock = {.l_type = F_WRLCK, .l_whence = SEEK_SET};
    const int locked = fcntl(fd, F_GETLK, &lock) == 0 && lock.l_type != F_UNLCK;
    close(fd);
    return locked;
}

/*
 * Return whether `weft launch` runs here. A standby releases its own lock only after it has taken the node's lock, so
 * in this order one of the two checks sees it.
 */
static int is_launched(const struct call *call)
{
    return is_locked(call, "standby.lock") || is_locked(call, "launch.lock");
}

/*
 * Return whether the node served containers within the grace period. STATUS then succeeds, because the node may only
 * be restarting or being updated, and one failed STATUS makes a runtime report that the whole host has no network.
 * Control records the time as the mtime of a file next to its socket.
 */
static int has_served_lately(const struct call *call)
{
    const double ago_s = difftime(time(NULL), time_of(call, ".served").tv_sec);
    return ago_s > -call->grace_s && ago_s < call->grace_s;
}

/* Return whether the call waits for control. A DEL is stored instead, and STATUS has its grace period. */
static int waits(const struct call *call)
{
    return strcmp(call->command, "DEL") != 0 && strcmp(call->command, "STATUS") != 0;
}

/*
 * Connect to control. Return a socket, or -1 with errno set. A call waits for a node that is being launched, or whose
 * control is being replaced. Without the wait, containers would stay down, since some runtimes start them once at boot
 * and never try again.
 */
static int connect_with_retries(const struct call *call)
{
    const int64_t begin_ms = now_ms();
    const int creates = !strcmp(call->command, "ADD") || !strcmp(call->command, "CREATE");
    const int64_t not_launched_ms = creates ? call->timeout_ms / NOT_LAUNCHED_SHARE : 0;
    for (;;) {
        const int fd = connect_once(call);
        if (fd < 0 && errno == EAGAIN) { /* the backlog is still full */
            if (time_left_ms(call) > 0)
                continue;
            errno = ETIMEDOUT;
        }
        if (fd >= 0 || !waits(call) || (errno != ENOENT && errno != ECONNREFUSED))
            return fd;
        const int reason = errno;
        if (now_ms() - begin_ms >= (is_launched(call) ? call->timeout_ms / LAUNCHED_SHARE : not_launched_ms)) {
            errno = reason;
            return -1;
        }
        poll(NULL, 0, RETRY_MS);
    }
}

/* Send the request on fd and receive the response. Return 0 or an errno. On success, the response has *response_len
   bytes, which include at least a whole header. */
static int exchange(const struct call *call, int fd, const int netns[2], size_t *response_len)
{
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

/*
 * Connect to control, and call exchange(). If control ends during the call while the node runs on, repeat the call for
 * the next control process. That process has undone an unfinished ADD, and responds to a finished one as before.
 */
static int call_control(const struct call *call, size_t *response_len)
{
    deadline_ms = call->deadline_ms;
    responded = time_of(call, ".responded");
    int netns[2];
    open_netns(netns);
    for (;;) {
        const int fd = connect_with_retries(call);
        if (fd < 0)
            return errno;
        const int reason = exchange(call, fd, netns, response_len);
        close(fd);
        if ((reason != EPIPE && reason != ECONNRESET) || !waits(call) || !is_launched(call) || time_left_ms(call) <= 0)
            return reason;
        poll(NULL, 0, RETRY_MS);
    }
}

static int without_control(const struct call *call, int reason)
{
    static const char message[] = "the node service does not respond";
    const char *help = call->is_netavark ? "start it with 'weft launch --detach', or see 'weft status'"
                                         : "is the weave-net pod (DaemonSet weave-net in kube-system), or weft "
                                           "launch, running on this node?";
    if (reason == EPIPE || reason == ECONNRESET)
        help = "the node was stopped or restarted during the call; try again once 'weft status' responds";
    const int is_status = strcmp(call->command, "STATUS") == 0;
    const int code = is_status ? CODE_UNAVAILABLE : CODE_TRY_AGAIN;
    if (is_status && (has_served_lately(call) || (reason == ETIMEDOUT && has_responded(call))))
        return 0;
    if (strcmp(call->command, "DEL") != 0)
        return fail(call, code, message, "%s: %s; %s", call->socket, strerror(reason), help);
    const char *id = getenv("CNI_CONTAINERID"), *ifname = getenv("CNI_IFNAME");
    if (!is_name(id, ID_MAX, 0))
        return fail(call, CODE_BAD_ENVIRONMENT, "environment variable CNI_CONTAINERID is missing or invalid",
                    "needed for DEL");
    if (!is_name(ifname, IFNAME_MAX, 1))
        return fail(call, CODE_BAD_ENVIRONMENT, "environment variable CNI_IFNAME is missing or invalid",
                    "needed for DEL");
    const int failed = store_pending(call, id, ifname);
    if (failed != 0)
        return fail(call, CODE_TRY_AGAIN, message, "%s: %s; and the release cannot be written to %s: %s; %s",
                    call->socket, strerror(reason), call->pending, strerror(failed), help);
    fprintf(stderr, "%s: %s: %s; the release is pending in %s\n", call->name, call->socket, strerror(reason),
            call->pending);
    return 0;
}

/* Send the request to control, and print its response. Return the exit status. */
int forward(const struct call *call)
{
    static const char netavark_error[] = "{\"error\"";
    const size_t len = call->len - 4;
    for (int at = 0; at < 4; at++)
        request[at] = (uint8_t)(len >> (24 - 8 * at));
    request[4] = PROTOCOL_VERSION;
    size_t response_len = 0;
    const int reason = call_control(call, &response_len);
    if (reason != 0)
        return without_control(call, reason);
    const size_t errors_len = get_length(response + 1);
    if (errors_len > response_len - RESPONSE_HEADER_LEN)
        return without_control(call, EPROTO);
    write_all(STDERR_FILENO, response + RESPONSE_HEADER_LEN, errors_len);
    const uint8_t *output = response + RESPONSE_HEADER_LEN + errors_len;
    const size_t output_len = response_len - RESPONSE_HEADER_LEN - errors_len;
    /* An error comes in CNI's format if the call was a DEL. Convert it. */
    if (call->is_netavark && response[0] != 0 &&
        memmem(output, output_len, netavark_error, strlen(netavark_error)) != output)
        return fail(call, 0, "the node refused the call; is it older than this plugin?", "%.*s", (int)output_len,
                    (const char *)output);
    return write_all(STDOUT_FILENO, output, output_len) == 0 ? response[0] : 1;
}
