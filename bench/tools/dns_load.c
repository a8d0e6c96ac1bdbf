/* dns_load - queries to a DNS server by UDP, as fast as it answers them.
 *
 *   dns_load ADDRESS PORT CALLERS SECONDS NAME [PAUSE_US]
 *
 * Each caller is a socket with one query for an A record at a time. A "#" in NAME is replaced by the
 * number of the query, so that no server can answer from its cache. With PAUSE_US each caller pauses
 * that long after an answer. Prints one JSON object: the number and rate of answers, the number
 * without an address (refused) and of queries without an answer within a second (lost), and the median
 * and 99th percentile of the time to an answer in microseconds. Exit codes: 0 measured, 1 failed, 2
 * wrong usage. */
#include <arpa/inet.h>
#include <errno.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

enum { CALLERS_MAX = 1024, BUFFER = 4096, SAMPLES_MAX = 1 << 22, HEADER = 12 };

struct caller {
    int fd;
    uint16_t id;
    double asked, next;
};

static struct caller callers[CALLERS_MAX];
static float *samples;
static size_t answered, refused, lost;
static unsigned long number;
static const char *name;
static double pause_s;

static double now(void)
{
    struct timespec t;
    clock_gettime(CLOCK_MONOTONIC, &t);
    return (double)t.tv_sec + (double)t.tv_nsec / 1e9;
}

static void fail(const char *what)
{
    fprintf(stderr, "dns_load: %s: %s\n", what, strerror(errno));
    exit(1);
}

/* Write the name in the form of the wire; return its length. */
static size_t write_name(uint8_t *out)
{
    char text[256];
    const char *mark = strchr(name, '#');
    int head = mark == NULL ? (int)strlen(name) : (int)(mark - name);
    int len = mark == NULL ? snprintf(text, sizeof text, "%s", name)
                           : snprintf(text, sizeof text, "%.*s%lu%s", head, name, number, mark + 1);
    if (len < 0 || (size_t)len >= sizeof text - 1) {
        errno = ENAMETOOLONG;
        fail("name");
    }
    size_t at = 0;
    for (char *label = text; *label != 0;) {
        size_t length = strcspn(label, ".");
        out[at++] = (uint8_t)length;
        memcpy(out + at, label, length);
        at += length;
        label += length + (label[length] == '.');
    }
    out[at++] = 0;
    return at;
}

static void ask(struct caller *c)
{
    uint8_t query[HEADER + 260 + 4] = {0};
    c->id = (uint16_t)(c->id + 1);
    number++;
    query[0] = (uint8_t)(c->id >> 8);
    query[1] = (uint8_t)c->id;
    query[2] = 1; /* recursion desired */
    query[5] = 1; /* one question */
    size_t len = HEADER + write_name(query + HEADER);
    query[len + 1] = 1; /* A */
    query[len + 3] = 1; /* IN */
    c->asked = now();
    c->next = 0;
    if (send(c->fd, query, len + 4, 0) < 0 && errno != ECONNREFUSED)
        fail("send");
}

static void hear(struct caller *c)
{
    uint8_t reply[BUFFER];
    ssize_t got = recv(c->fd, reply, sizeof reply, MSG_DONTWAIT);
    if (got < HEADER || reply[0] != c->id >> 8 || reply[1] != (c->id & 255) || c->next != 0)
        return; /* an answer that came too late, or an error of the socket */
    double at = now();
    if ((reply[3] & 15) != 0 || (reply[6] | reply[7]) == 0)
        refused++;
    if (answered < SAMPLES_MAX)
        samples[answered] = (float)((at - c->asked) * 1e6);
    answered++;
    if (pause_s > 0)
        c->next = at + pause_s;
    else
        ask(c);
}

static int ascending(const void *a, const void *b)
{
    float x = *(const float *)a, y = *(const float *)b;
    return (x > y) - (x < y);
}

int main(int argc, char **argv)
{
    if (argc != 6 && argc != 7) {
        fprintf(stderr, "usage: dns_load ADDRESS PORT CALLERS SECONDS NAME [PAUSE_US]\n");
        return 2;
    }
    struct sockaddr_in server = {.sin_family = AF_INET, .sin_port = htons((uint16_t)atoi(argv[2]))};
    int count = atoi(argv[3]);
    double seconds = atof(argv[4]);
    name = argv[5];
    pause_s = argc == 7 ? atof(argv[6]) / 1e6 : 0;
    if (inet_pton(AF_INET, argv[1], &server.sin_addr) != 1 || count < 1 || count > CALLERS_MAX || seconds <= 0) {
        fprintf(stderr, "dns_load: give an IPv4 address, 1 to %d callers and more than 0 seconds\n", CALLERS_MAX);
        return 2;
    }
    samples = malloc(SAMPLES_MAX * sizeof *samples);
    int poll = epoll_create1(EPOLL_CLOEXEC);
    if (samples == NULL || poll < 0)
        fail("start");
    for (int i = 0; i < count; i++) {
        struct epoll_event event = {.events = EPOLLIN, .data.ptr = &callers[i]};
        callers[i].fd = socket(AF_INET, SOCK_DGRAM | SOCK_CLOEXEC, 0);
        if (callers[i].fd < 0 || connect(callers[i].fd, (struct sockaddr *)&server, sizeof server) < 0)
            fail(argv[1]);
        if (epoll_ctl(poll, EPOLL_CTL_ADD, callers[i].fd, &event) < 0)
            fail("epoll");
    }
    double start = now(), looked = start;
    for (int i = 0; i < count; i++)
        ask(&callers[i]);
    struct epoll_event events[64];
    while (now() - start < seconds) {
        int ready = epoll_wait(poll, events, 64, 1);
        if (ready < 0 && errno != EINTR)
            fail("epoll_wait");
        for (int i = 0; i < ready; i++)
            hear(events[i].data.ptr);
        double at = now();
        if (at - looked < 0.001)
            continue;
        looked = at;
        for (int i = 0; i < count; i++) {
            if (callers[i].next == 0 && at - callers[i].asked > 1) {
                lost++;
                ask(&callers[i]);
            } else if (callers[i].next != 0 && at >= callers[i].next) {
                ask(&callers[i]);
            }
        }
    }
    double took = now() - start;
    size_t kept = answered < SAMPLES_MAX ? answered : SAMPLES_MAX;
    if (kept == 0) {
        errno = ETIMEDOUT;
        fail("no answer");
    }
    qsort(samples, kept, sizeof *samples, ascending);
    printf("{\"answered\": %zu, \"refused\": %zu, \"lost\": %zu, \"seconds\": %.4f, "
           "\"per_second\": %.1f, \"median_us\": %.1f, \"p99_us\": %.1f}\n",
           answered, refused, lost, took, (double)answered / took, (double)samples[kept / 2],
           (double)samples[kept - 1 - kept / 100]);
    return 0;
}
