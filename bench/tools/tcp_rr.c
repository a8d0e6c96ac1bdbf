/* tcp_rr - requests of one byte over TCP, one at a time, as netperf's TCP_RR and TCP_CRR send them.
 *
 *   tcp_rr serve PORT
 *   tcp_rr rr  ADDRESS PORT SECONDS    all requests on one connection
 *   tcp_rr crr ADDRESS PORT SECONDS    a new connection for each request
 *
 * The server prints "ready" on standard error, and echoes until it is ended. The client checks each response, and
 * prints one JSON object: the number of requests and their time. It closes with a reset, since TIME_WAIT would use
 * up its ports within seconds.
 */
#include <arpa/inet.h>
#include <errno.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

/* The server gives up first, so that the next client is still waiting if the reset of the last was lost. */
static const struct timeval SERVER_TIMEOUT = {.tv_sec = 2}, CLIENT_TIMEOUT = {.tv_sec = 5};
static const int ON = 1;

static double now_s(void)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (double)now.tv_sec + (double)now.tv_nsec * 1e-9;
}

static _Noreturn void die(const char *what, const char *why)
{
    fprintf(stderr, "tcp_rr: %s: %s\n", what, why);
    exit(1);
}

static _Noreturn void usage(void)
{
    fputs("usage: tcp_rr serve PORT | rr ADDRESS PORT SECONDS | crr ADDRESS PORT SECONDS\n", stderr);
    exit(2);
}

static int check(int result, const char *what)
{
    if (result < 0)
        die(what, errno == EAGAIN || errno == EINPROGRESS ? "timed out" : strerror(errno));
    return result;
}

#define SET(fd, level, name, value) check(setsockopt(fd, level, name, &(value), sizeof(value)), #name)

static int open_socket(const struct timeval *timeout)
{
    int fd = check(socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0), "socket");
    SET(fd, IPPROTO_TCP, TCP_NODELAY, ON);
    SET(fd, SOL_SOCKET, SO_RCVTIMEO, *timeout);
    return fd;
}

static _Noreturn void serve(const struct sockaddr_in *address)
{
    int listener = open_socket(&SERVER_TIMEOUT); /* accepted sockets inherit its options */
    SET(listener, SOL_SOCKET, SO_REUSEADDR, ON);
    check(bind(listener, (const struct sockaddr *)address, sizeof *address), "bind");
    check(listen(listener, SOMAXCONN), "listen");
    fputs("ready\n", stderr);
    for (;;) {
        int fd = accept(listener, NULL, NULL);
        if (fd < 0 && (errno == EAGAIN || errno == ECONNABORTED || errno == EINTR))
            continue;
        check(fd, "accept");
        unsigned char byte;
        while (recv(fd, &byte, 1, 0) == 1)
            if (send(fd, &byte, 1, MSG_NOSIGNAL) != 1)
                break;
        close(fd);
    }
}

static int dial(const struct sockaddr_in *address)
{
    const struct linger reset = {.l_onoff = 1, .l_linger = 0};
    int fd = open_socket(&CLIENT_TIMEOUT);
    SET(fd, SOL_SOCKET, SO_SNDTIMEO, CLIENT_TIMEOUT); /* also limits connect */
    SET(fd, SOL_SOCKET, SO_LINGER, reset);
    check(connect(fd, (const struct sockaddr *)address, sizeof *address), "connect");
    return fd;
}

static void exchange(int fd, unsigned char request)
{
    unsigned char response;
    check((int)send(fd, &request, 1, MSG_NOSIGNAL), "send");
    if (check((int)recv(fd, &response, 1, 0), "receive") == 0)
        die("receive", "the server closed the connection");
    if (response != request)
        die("receive", "the response differs from the request");
}

static void measure(const struct sockaddr_in *address, bool reconnect, double seconds)
{
    const int kept = reconnect ? -1 : dial(address);
    const double begin_s = now_s();
    unsigned long requests = 0;
    double elapsed_s;
    do {
        int fd = reconnect ? dial(address) : kept;
        exchange(fd, (unsigned char)requests++);
        if (reconnect)
            close(fd);
    } while ((elapsed_s = now_s() - begin_s) < seconds);
    printf("{\"requests\": %lu, \"seconds\": %.6f}\n", requests, elapsed_s);
}

static double positive(const char *text, double most)
{
    char *end;
    double value = strtod(text, &end);
    if (*end || !(value > 0 && value <= most))
        usage();
    return value;
}

int main(int argc, char **argv)
{
    struct sockaddr_in address = {.sin_family = AF_INET};
    if (argc == 3 && strcmp(argv[1], "serve") == 0) {
        address.sin_port = htons((uint16_t)positive(argv[2], 65535));
        serve(&address);
    }
    if (argc != 5 || inet_pton(AF_INET, argv[2], &address.sin_addr) != 1)
        usage();
    const bool reconnect = strcmp(argv[1], "crr") == 0;
    if (!reconnect && strcmp(argv[1], "rr") != 0)
        usage();
    address.sin_port = htons((uint16_t)positive(argv[3], 65535));
    measure(&address, reconnect, positive(argv[4], 3600));
    return 0;
}
