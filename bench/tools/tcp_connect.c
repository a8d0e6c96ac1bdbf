/* tcp_connect - new TCP connections, one after the other, as fast as they are accepted.
 *
 *   tcp_connect recv PORT
 *   tcp_connect send ADDRESS PORT SECONDS
 *
 * The receiver accepts and closes until it is ended; it prints "ready" on standard error first. The
 * sender resets each connection at once, so that no port stays in use, and prints one JSON object: the
 * number of connections and their rate.
 */
#include <arpa/inet.h>
#include <errno.h>
#include <netinet/in.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

static double now_s(void)
{
    struct timespec t;
    clock_gettime(CLOCK_MONOTONIC, &t);
    return (double)t.tv_sec + (double)t.tv_nsec * 1e-9;
}

static void die(const char *what)
{
    fprintf(stderr, "tcp_connect: %s: %s\n", what, strerror(errno));
    exit(1);
}

static void receive(struct sockaddr_in *addr)
{
    const int on = 1;
    int fd = socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0);
    if (fd < 0 || setsockopt(fd, SOL_SOCKET, SO_REUSEADDR, &on, sizeof on) != 0 ||
        bind(fd, (struct sockaddr *)addr, sizeof *addr) != 0 || listen(fd, 4096) != 0)
        die("listen");
    fputs("ready\n", stderr);
    for (;;) {
        int one = accept(fd, NULL, NULL);
        if (one >= 0)
            close(one);
        else if (errno != ECONNABORTED && errno != EINTR)
            die("accept");
    }
}

static void send_all(const struct sockaddr_in *addr, double seconds)
{
    const struct linger reset = {.l_onoff = 1, .l_linger = 0};
    unsigned long count = 0;
    const double begin = now_s();
    double end = begin;
    for (; end - begin < seconds; end = now_s()) {
        int fd = socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0);
        if (fd < 0 || setsockopt(fd, SOL_SOCKET, SO_LINGER, &reset, sizeof reset) != 0 ||
            connect(fd, (const struct sockaddr *)addr, sizeof *addr) != 0)
            die("connect");
        close(fd);
        count++;
    }
    printf("{\"connections\": %lu, \"per_second\": %.1f}\n", count, (double)count / (end - begin));
}

int main(int argc, char **argv)
{
    struct sockaddr_in addr = {.sin_family = AF_INET};
    if (argc == 3 && strcmp(argv[1], "recv") == 0) {
        addr.sin_port = htons((unsigned short)atoi(argv[2]));
        receive(&addr);
    }
    if (argc != 5 || strcmp(argv[1], "send") != 0 || inet_pton(AF_INET, argv[2], &addr.sin_addr) != 1) {
        fputs("usage: tcp_connect recv PORT | send ADDRESS PORT SECONDS\n", stderr);
        return 2;
    }
    addr.sin_port = htons((unsigned short)atoi(argv[3]));
    send_all(&addr, atof(argv[4]));
    return 0;
}
