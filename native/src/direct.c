/* direct.c - threads that wait for frames and datagrams, and take them through all stages without Python.
 *
 * A lone frame would find the interpreter's code out of the cache, which lengthens its round trip. So Python gets only
 * a batch that direct_stages.c could not finish. The source of that batch is not read until Python gives it a batch
 * again.
 *
 * A source has one owner at a time, and so needs no lock: it is in the epoll set of one thread, or with Python.
 * Unlike poll, epoll holds no reference to a socket, so that wn_udp_reopen finds the port free.
 *
 * The threads do not spin to catch a reply without a wake-up: docs/design/datapath.md has what that gains and costs.
 */
#include "base/datapath.h"

#include <errno.h>
#include <signal.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <time.h>
#include <unistd.h>

#define STACK_BYTES (1u << 20) /* musl's default, 128 KiB, is less than wn_coalesce alone takes */
#define FRAMES_MAX 1024u
#define DATAGRAMS_MAX 64u
/* A source that is readable again within this time is read in whole batches. Otherwise one frame is read, since a
 * second read would delay it by a system call. */
#define BURST_NS 100000u
/* Quick requests and responses come within BURST_NS too, but one by one. After so many batches of one short frame,
 * only one read in so many checks for more. */
#define LONE_BATCHES 8u
#define LONE_LEN 2048u
/* WN_THREADS_AUTO: the second thread reads a socket once the first was busy for half of such a time, and until
 * the traffic pauses for as long. Lone frames do not count: none waits behind them, so a second thread only adds a
 * wake-up. */
#define LOAD_NS 5000000u
/* So many small UDP frames in one read are a flood. The sender pays for each wake-up of the thread, so the thread
 * pauses then, and finds more frames at once. */
#define FLOOD_FRAMES 8u
#define FLOOD_LEN 400u
#define FLOOD_PAUSE_NS 50000

typedef struct worker {
    wn_direct *direct;
    pthread_t thread;
    bool running;
    int epoll;
    uint64_t since_ns; /* start of the time over which busy_ns is summed */
    uint64_t busy_ns;
    bool loaded;
} worker;

typedef struct source {
    int fd;
    wn_batch *batch;
    worker *worker;
    uint64_t last_ns;
    uint32_t lone; /* batches in a row that had one short frame */
    int result;    /* atomic; for Python */
} source;

struct wn_direct {
    wn_datapath *dp;
    wn_direct_settings set;
    int stop_fd;
    int results_fd;
    source sources[WN_DIRECT_SOURCES];
    worker workers[2];
};

static uint64_t clock_ns(void)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (uint64_t)now.tv_sec * 1000000000u + (uint64_t)now.tv_nsec;
}

static void leave_to_python(wn_direct *direct, source *from, int result)
{
    __atomic_store_n(&from->result, result, __ATOMIC_RELEASE);
    eventfd_write(direct->results_fd, 1);
}

static void watch(worker *by, source *from)
{
    struct epoll_event event = {.events = EPOLLIN, .data.ptr = from};
    from->worker = by;
    if (epoll_ctl(by->epoll, EPOLL_CTL_ADD, from->fd, &event) != 0) {
        from->batch->err = errno;
        leave_to_python(by->direct, from, WN_ERR_SYSCALL);
    }
}

static void unwatch(const worker *by, const source *from) { epoll_ctl(by->epoll, EPOLL_CTL_DEL, from->fd, NULL); }

static int forward_batch(wn_direct *direct, source *from, bool burst, uint32_t now_s)
{
    const wn_direct_settings *set = &direct->set;
    wn_datapath *dp = direct->dp;
    const int number = (int)(from - direct->sources);
    wn_gate_enter(&dp->gate);
    int got = number == WN_DIRECT_PORT ? wn_direct_egress(dp, from->batch, set->port_fd, set->kind, &set->sockets,
                                                          now_s, burst ? FRAMES_MAX : 1)
                                       : wn_direct_ingress(dp, from->batch, set->port_fd, set->joins, &set->sockets,
                                                           number, now_s, burst ? DATAGRAMS_MAX : 1);
    wn_gate_leave(&dp->gate);
    wn_count(dp, WN_C_DIRECT_BATCHES, got > 0);
    wn_count(dp, WN_C_DIRECT_HANDOFFS, got > 0 && got != WN_DIRECT_DONE);
    return got;
}

static void add_load(worker *self, uint64_t busy_ns, uint64_t end_ns)
{
    self->busy_ns += busy_ns;
    if (end_ns - self->since_ns >= LOAD_NS) {
        self->loaded = 2 * self->busy_ns > end_ns - self->since_ns;
        self->since_ns = end_ns;
        self->busy_ns = 0;
    }
}

/* Choose the thread that reads a socket next. One thread for both directions has lower latency, since it is still
 * awake when the reply arrives; two use two cores. */
static worker *next_reader(worker *self, uint64_t pause_ns)
{
    worker *first = self->direct->workers;
    if (self->direct->set.threads != WN_THREADS_AUTO)
        return self;
    return pause_ns < LOAD_NS && (self != first || self->loaded) ? first + 1 : first;
}

/* Return true if a batch from the port is part of a flood, with which the thread keeps up. */
static bool is_flood(const wn_batch *batch)
{
    wn_view view;
    if (batch->n_frames < FLOOD_FRAMES || batch->n_frames > FRAMES_MAX / 8)
        return false;
    const wn_frame *last = &batch->frames[batch->n_frames - 1];
    return last->len < FLOOD_LEN && wn_frame_parse(last->data, last->len, &view) == WN_OK &&
           view.l4_proto == IPPROTO_UDP;
}

static bool is_lone(const wn_batch *batch) { return batch->n_frames == 1 && batch->frames[0].len <= LONE_LEN; }

static bool expects_burst(const source *from, uint64_t pause_ns)
{
    return pause_ns < BURST_NS && (from->lone < LONE_BATCHES || from->lone % LONE_BATCHES == 0);
}

static void poll_source(worker *self, source *from)
{
    wn_direct *direct = self->direct;
    const bool is_port = from == &direct->sources[WN_DIRECT_PORT];
    uint64_t start_ns = clock_ns();
    uint64_t pause_ns = start_ns - from->last_ns;
    int got = forward_batch(direct, from, expects_burst(from, pause_ns), (uint32_t)(start_ns / 1000000000u));
    from->last_ns = clock_ns();
    from->lone = is_lone(from->batch) ? from->lone + 1 : 0;
    add_load(self, from->lone ? 0 : from->last_ns - start_ns, from->last_ns);
    if (got == WN_DIRECT_DONE && is_port && is_flood(from->batch)) {
        nanosleep(&(struct timespec){.tv_nsec = FLOOD_PAUSE_NS}, NULL);
        from->last_ns = clock_ns();
    }
    if (got != 0 && got != WN_DIRECT_DONE) {
        unwatch(self, from);
        leave_to_python(direct, from, got);
        return;
    }
    worker *next = is_port ? self : next_reader(self, pause_ns);
    if (next != self) {
        unwatch(self, from);
        watch(next, from);
    }
}

static void *work(void *argument)
{
    worker *self = argument;
    for (;;) {
        struct epoll_event ready[WN_DIRECT_SOURCES + 1];
        int n = epoll_wait(self->epoll, ready, WN_DIRECT_SOURCES + 1, -1);
        for (int i = 0; i < n; i++) {
            if (!ready[i].data.ptr)
                return NULL;
            poll_source(self, ready[i].data.ptr);
        }
    }
}

/* Start a thread that takes no signals, which are Python's. False: errno has the reason. */
static bool start(wn_direct *direct, worker *self, const char *name)
{
    struct epoll_event stop = {.events = EPOLLIN, .data.ptr = NULL};
    sigset_t all, before;
    self->direct = direct;
    self->epoll = epoll_create1(EPOLL_CLOEXEC);
    if (self->epoll < 0 || epoll_ctl(self->epoll, EPOLL_CTL_ADD, direct->stop_fd, &stop) != 0)
        return false;
    pthread_attr_t attributes;
    pthread_attr_init(&attributes);
    pthread_attr_setstacksize(&attributes, STACK_BYTES);
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before);
    int err = pthread_create(&self->thread, &attributes, work, self);
    pthread_sigmask(SIG_SETMASK, &before, NULL);
    pthread_attr_destroy(&attributes);
    self->running = err == 0;
    if (self->running)
        pthread_setname_np(self->thread, name);
    errno = err;
    return self->running;
}

wn_direct *wn_direct_start(wn_datapath *dp, const wn_direct_settings *settings)
{
    wn_direct *direct = calloc(1, sizeof *direct);
    if (!direct)
        return NULL;
    worker *first = direct->workers;
    direct->dp = dp;
    direct->set = *settings;
    direct->sources[WN_DIRECT_PORT] = (source){.fd = settings->port_fd, .worker = first};
    for (int family = 0; family < WN_FAMILIES; family++)
        direct->sources[family] = (source){.fd = settings->sockets.frag[family],
                                           .worker = settings->threads == WN_THREADS_TWO ? first + 1 : first};
    first[0].epoll = first[1].epoll = -1;
    direct->stop_fd = eventfd(0, EFD_CLOEXEC);
    direct->results_fd = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
    if (direct->stop_fd >= 0 && direct->results_fd >= 0 && start(direct, first, "weft-frames") &&
        (settings->threads == WN_THREADS_ONE || start(direct, first + 1, "weft-ingress")))
        return direct;
    int err = errno;
    wn_direct_free(direct);
    errno = err;
    return NULL;
}

void wn_direct_give(wn_direct *direct, int number, wn_batch *batch)
{
    source *from = &direct->sources[number];
    from->batch = batch;
    watch(from->worker, from);
}

int wn_direct_fd(const wn_direct *direct) { return direct->results_fd; }

int wn_direct_result(wn_direct *direct, int number)
{
    return __atomic_exchange_n(&direct->sources[number].result, 0, __ATOMIC_ACQUIRE);
}

void wn_direct_stop(wn_direct *direct)
{
    eventfd_write(direct->stop_fd, 1);
    for (worker *each = direct->workers; each < direct->workers + 2; each++) {
        if (each->running)
            pthread_join(each->thread, NULL);
        each->running = false;
    }
}

void wn_direct_free(wn_direct *direct)
{
    wn_direct_stop(direct);
    const int fds[] = {direct->stop_fd, direct->results_fd, direct->workers[0].epoll, direct->workers[1].epoll};
    for (size_t i = 0; i < sizeof fds / sizeof *fds; i++)
        if (fds[i] >= 0)
            close(fds[i]);
    free(direct);
}

void wn_direct_hold(wn_datapath *dp) { wn_gate_close(&dp->gate); }

void wn_direct_release(wn_datapath *dp) { wn_gate_open(&dp->gate); }
