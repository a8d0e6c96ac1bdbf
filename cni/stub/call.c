/* This file builds a call's request from the environment and standard input, reads the stub's own settings from the
   configuration, and prints errors. */
#define _GNU_SOURCE
#include <errno.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

#include "stub.h"

static const char default_socket[] = "/run/weave/cni.sock";
static const char default_pending[] = "/var/lib/weave/pending-del";

uint8_t request[HEADER_LEN + NAME_MAX_LEN + ENVIRONMENT_MAX + CONFIG_MAX + 4];

/* ---- output --------------------------------------------------------------------------------- */

int write_all(int fd, const void *data, size_t len)
{
    const uint8_t *from = data;
    while (len > 0) {
        const ssize_t done = write(fd, from, len);
        if (done < 0 && errno == EINTR)
            continue;
        if (done <= 0)
            return -1;
        from += done;
        len -= (size_t)done;
    }
    return 0;
}

static size_t format_error(char *out, size_t out_len, const char *version, int code, const char *message,
                           const char *details)
{
    size_t at = (size_t)snprintf(out, out_len, "{\"cniVersion\":");
    at = append_string(out, out_len, at, version);
    at += (size_t)snprintf(out + at, out_len - at, ",\"code\":%d,\"msg\":", code);
    at = append_string(out, out_len - 1100, at, message);
    at += (size_t)snprintf(out + at, out_len - at, ",\"details\":");
    at = append_string(out, out_len - 4, at, details);
    at += (size_t)snprintf(out + at, out_len - at, "}\n");
    return at;
}

static size_t format_netavark_error(char *out, size_t out_len, const char *message, const char *details)
{
    char line[1280];
    snprintf(line, sizeof line, "%s: %s", message, details);
    size_t at = (size_t)snprintf(out, out_len, "{\"error\":");
    at = append_string(out, out_len - 4, at, line);
    return at + (size_t)snprintf(out + at, out_len - at, "}\n");
}

/* Print an error. Return the exit status. */
int fail(const struct call *call, int code, const char *message, const char *format, ...)
{
    char details[1024], text[8192];
    va_list arguments;
    va_start(arguments, format);
    vsnprintf(details, sizeof details, format, arguments);
    va_end(arguments);
    const char *version = call->version[0] ? call->version : NEWEST_VERSION;
    const size_t len = call->is_netavark ? format_netavark_error(text, sizeof text, message, details)
                                         : format_error(text, sizeof text, version, code, message, details);
    write_all(STDOUT_FILENO, text, len);
    return 1;
}

/* ---- input ---------------------------------------------------------------------------------- */

/* Append text and its NUL to the request. Return 0, or -1 if there is no room before `limit`. */
static int put(struct call *call, const char *text, size_t limit)
{
    const size_t len = strlen(text) + 1;
    if (call->len + len > limit)
        return -1;
    memcpy(request + call->len, text, len);
    call->len += len;
    return 0;
}

/* Put the plugin's name and the variables that control needs into the request. These are CNI_*, PATH and, for podman,
   CONTAINERS_CONF and CONTAINERS_CONF_OVERRIDE. Return 0, or -1 if they are too long. */
int gather(struct call *call)
{
    const size_t limit = HEADER_LEN + NAME_MAX_LEN + ENVIRONMENT_MAX;
    call->len = HEADER_LEN;
    if (strlen(call->name) >= NAME_MAX_LEN || put(call, call->name, limit) != 0)
        return -1;
    for (char **variable = environ; *variable; variable++) {
        const int is_podmans = call->is_netavark && strncmp(*variable, "CONTAINERS_CONF", 15) == 0;
        if (!is_podmans && strncmp(*variable, "CNI_", 4) != 0 && strncmp(*variable, "PATH=", 5) != 0)
            continue;
        if (put(call, *variable, limit) != 0)
            return -1;
    }
    request[call->len++] = 0;
    call->config_at = call->len;
    return 0;
}

/* Append standard input to the request. Return 0 or an errno; EFBIG means that the configuration is too long. */
static int read_config(struct call *call)
{
    for (;;) {
        const size_t room = call->config_at + CONFIG_MAX + 1 - call->len;
        const ssize_t got = read(STDIN_FILENO, request + call->len, room);
        if (got == 0)
            return 0;
        if (got < 0 && errno == EINTR)
            continue;
        if (got < 0)
            return errno;
        call->len += (size_t)got;
        if (call->len - call->config_at > CONFIG_MAX)
            return EFBIG;
    }
}

/* Fill the request from the environment and standard input. Return 0, or the exit status after an
   error has been printed. */
int read_input(struct call *call)
{
    if (gather(call) != 0)
        return fail(call, CODE_BAD_ENVIRONMENT, "the environment's CNI variables are too long", "at most %d bytes",
                    ENVIRONMENT_MAX);
    const int unread = read_config(call);
    if (unread == EFBIG)
        return fail(call, CODE_UNDECODABLE, "configuration is too long", "at most %d bytes", CONFIG_MAX);
    if (unread != 0)
        return fail(call, CODE_IO_FAILURE, "cannot read the configuration", "%s", strerror(unread));
    return 0;
}

int64_t now_ms(void)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (int64_t)now.tv_sec * 1000 + now.tv_nsec / 1000000;
}

void set_timeout(struct call *call, double timeout_s)
{
    call->timeout_ms = (int64_t)(timeout_s * 1000);
    call->deadline_ms = now_ms() + call->timeout_ms + MARGIN_MS;
}

/* Read the stub's own settings from a JSON object. */
void scan_config(struct call *call, const uint8_t *text, size_t len)
{
    char number[32];
    double timeout_s = 25;

    if (find_value(text, len, "cniVersion", call->version, sizeof call->version) &&
        strspn(call->version, "0123456789.") != strlen(call->version))
        call->version[0] = 0;
    find_value(text, len, "name", call->network, sizeof call->network);
    if (!find_value(text, len, "routerSocket", call->socket, sizeof call->socket))
        memcpy(call->socket, default_socket, sizeof default_socket);
    if (!find_value(text, len, "pendingDir", call->pending, sizeof call->pending))
        memcpy(call->pending, default_pending, sizeof default_pending);
    if (find_value(text, len, "timeout", number, sizeof number))
        timeout_s = strtod(number, NULL);
    if (!(timeout_s > 0 && timeout_s <= 3600))
        timeout_s = 25;
    /* a kubelet considers its runtime dead after 30 s without a status */
    if (strcmp(call->command, "STATUS") == 0 && timeout_s > STATUS_TIMEOUT_S)
        timeout_s = STATUS_TIMEOUT_S;
    call->grace_s = STATUS_GRACE_S;
    if (find_value(text, len, "statusGrace", number, sizeof number))
        call->grace_s = strtod(number, NULL);
    set_timeout(call, timeout_s);
}
