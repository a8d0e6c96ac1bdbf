/* workers.c - threads that wait for frames and datagrams, and take them through all stages without Python.
 *
 * A lone frame would find the interpreter's code out of the cache, which lengthens its round trip. So Python gets only
 * a batch that needs more: a full socket, work left over, or events. It continues in the pipeline, at the stage that
 * the result names, and its source is not read until Python gives it a batch again.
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
    wn_workers *workers;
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

struct wn_workers {
    wn_datapath *dp;
    wn_workers_settings set;
    int stop_fd;
    int results_fd;
    source sources[WN_WORKERS_SOURCES];
    worker threads[2];
};

/* Encapsulate, seal and send; return the WN_WORKERS_ stage at which Python must continue. */
static int transmit(wn_datapath *dp, wn_batch *batch, int port_fd, const wn_sockets *sockets, uint32_t now_s)
{
    int got = wn_encap(dp, batch, now_s);
    if (batch->n_injects)
        wn_port_write(dp, batch, port_fd);
    if (got == 0)
        return WN_WORKERS_DONE;
    wn_seal(dp, batch);
    int sent = wn_udp_send(dp, batch, sockets);
    if ((got & WN_MORE) != 0)
        return WN_WORKERS_SEND_MORE;
    return sent != WN_OK || batch->n_events ? WN_WORKERS_SEND : WN_WORKERS_DONE;
}

int wn_workers_egress(wn_datapath *dp, wn_batch *batch, int port_fd, int kind, const wn_sockets *sockets,
                      uint32_t now_s, uint32_t most)
{
    int got = wn_port_read(dp, batch, port_fd, kind, most);
    if (got <= 0)
        return got;
    if (wn_lookup(dp, batch, now_s) == 0)
        return WN_WORKERS_DONE;
    return transmit(dp, batch, port_fd, sockets, now_s);
}

int wn_workers_ingress(wn_datapath *dp, wn_batch *batch, int port_fd, uint32_t joins, const wn_sockets *sockets,
                       int family, uint32_t now_s, uint32_t most)
{
    int got =
        family == WN_WORKERS_STREAMS ? wn_streams_recv(dp, batch) : wn_udp_recv(dp, batch, sockets->frag[family], most);
    if (got <= 0)
        return got;
    wn_open(dp, batch);
    got = wn_decap(dp, batch, now_s);
    if (got & WN_MORE)
        return WN_WORKERS_DELIVER_MORE;
    if (batch->n_events)
        return WN_WORKERS_DELIVER;
    if (wn_coalesce(dp, batch, joins))
        wn_port_write(dp, batch, port_fd);
    return transmit(dp, batch, port_fd, sockets, now_s);
}

static uint64_t clock_ns(void)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (uint64_t)now.tv_sec * 1000000000u + (uint64_t)now.tv_nsec;
}

static void leave_to_python(wn_workers *workers, source *from, int result)
{
    __atomic_store_n(&from->result, result, __ATOMIC_RELEASE);
    eventfd_write(workers->results_fd, 1);
}

static void watch(worker *by, source *from)
{
    struct epoll_event event = {.events = EPOLLIN, .data.ptr = from};
    from->worker = by;
    if (epoll_ctl(by->epoll, EPOLL_CTL_ADD, from->fd, &event) != 0) {
        from->batch->err = errno;
        leave_to_python(by->workers, from, WN_ERR_SYSCALL);
    }
}

static void unwatch(const worker *by, const source *from) { epoll_ctl(by->epoll, EPOLL_CTL_DEL, from->fd, NULL); }

static int forward_batch(wn_workers *workers, source *from, bool burst, uint32_t now_s)
{
    const wn_workers_settings *set = &workers->set;
    wn_datapath *dp = workers->dp;
    const int number = (int)(from - workers->sources);
    wn_gate_enter(&dp->gate);
    int got = number == WN_WORKERS_PORT ? wn_workers_egress(dp, from->batch, set->port_fd, set->kind, &set->sockets,
                                                            now_s, burst ? FRAMES_MAX : 1)
                                        : wn_workers_ingress(dp, from->batch, set->port_fd, set->joins, &set->sockets,
                                                             number, now_s, burst ? DATAGRAMS_MAX : 1);
    wn_gate_leave(&dp->gate);
    wn_count(dp, WN_C_DIRECT_BATCHES, got > 0);
    wn_count(dp, WN_C_DIRECT_HANDOFFS, got > 0 && got != WN_WORKERS_DONE);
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
    worker *first = self->workers->threads;
    if (self->workers->set.threads != WN_THREADS_AUTO)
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
    wn_workers *workers = self->workers;
    const bool is_port = from == &workers->sources[WN_WORKERS_PORT];
    uint64_t start_ns = clock_ns();
    uint64_t pause_ns = start_ns - from->last_ns;
    int got = forward_batch(workers, from, expects_burst(from, pause_ns), (uint32_t)(start_ns / 1000000000u));
    from->last_ns = clock_ns();
    from->lone = is_lone(from->batch) ? from->lone + 1 : 0;
    add_load(self, from->lone ? 0 : from->last_ns - start_ns, from->last_ns);
    if (got == WN_WORKERS_DONE && is_port && is_flood(from->batch)) {
        nanosleep(&(struct timespec){.tv_nsec = FLOOD_PAUSE_NS}, NULL);
        from->last_ns = clock_ns();
    }
    if (got != 0 && got != WN_WORKERS_DONE) {
        unwatch(self, from);
        leave_to_python(workers, from, got);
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
        struct epoll_event ready[WN_WORKERS_SOURCES + 1];
        int n = epoll_wait(self->epoll, ready, WN_WORKERS_SOURCES + 1, -1);
        for (int i = 0; i < n; i++) {
            if (!ready[i].data.ptr)
                return NULL;
            poll_source(self, ready[i].data.ptr);
        }
    }
}

/* Start a thread that takes no signals, which are Python's. False: errno has the reason. */
static bool start(wn_workers *workers, worker *self, const char *name)
{
    struct epoll_event stop = {.events = EPOLLIN, .data.ptr = NULL};
    sigset_t all, before;
    self->workers = workers;
    self->epoll = epoll_create1(EPOLL_CLOEXEC);
    if (self->epoll < 0 || epoll_ctl(self->epoll, EPOLL_CTL_ADD, workers->stop_fd, &stop) != 0)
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

wn_workers *wn_workers_start(wn_datapath *dp, const wn_workers_settings *settings)
{
    wn_workers *workers = calloc(1, sizeof *workers);
    if (!workers)
        return NULL;
    worker *first = workers->threads;
    workers->dp = dp;
    workers->set = *settings;
    workers->sources[WN_WORKERS_PORT] = (source){.fd = settings->port_fd, .worker = first};
    for (int family = 0; family < WN_FAMILIES; family++)
        workers->sources[family] = (source){.fd = settings->sockets.frag[family],
                                            .worker = settings->threads == WN_THREADS_TWO ? first + 1 : first};
    workers->sources[WN_WORKERS_STREAMS] =
        (source){.fd = wn_streams_fd(dp), .worker = workers->sources[WN_IPV4].worker};
    first[0].epoll = first[1].epoll = -1;
    workers->stop_fd = eventfd(0, EFD_CLOEXEC);
    workers->results_fd = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
    if (workers->stop_fd >= 0 && workers->results_fd >= 0 && start(workers, first, "weft-frames") &&
        (settings->threads == WN_THREADS_ONE || start(workers, first + 1, "weft-ingress")))
        return workers;
    int err = errno;
    wn_workers_free(workers);
    errno = err;
    return NULL;
}

void wn_workers_give(wn_workers *workers, int number, wn_batch *batch)
{
    source *from = &workers->sources[number];
    from->batch = batch;
    watch(from->worker, from);
}

int wn_workers_fd(const wn_workers *workers) { return workers->results_fd; }

int wn_workers_result(wn_workers *workers, int number)
{
    return __atomic_exchange_n(&workers->sources[number].result, 0, __ATOMIC_ACQUIRE);
}

void wn_workers_stop(wn_workers *workers)
{
    eventfd_write(workers->stop_fd, 1);
    for (worker *each = workers->threads; each < workers->threads + 2; each++) {
        if (each->running)
            pthread_join(each->thread, NULL);
        each->running = false;
    }
}

void wn_workers_free(wn_workers *workers)
{
    wn_workers_stop(workers);
    const int fds[] = {workers->stop_fd, workers->results_fd, workers->threads[0].epoll, workers->threads[1].epoll};
    for (size_t i = 0; i < sizeof fds / sizeof *fds; i++)
        if (fds[i] >= 0)
            close(fds[i]);
    free(workers);
}

void wn_workers_hold(wn_datapath *dp) { wn_gate_close(&dp->gate); }

void wn_workers_release(wn_datapath *dp) { wn_gate_open(&dp->gate); }
