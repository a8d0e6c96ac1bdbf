/* workers.c - the threads that forward frames without Python. This file chooses each thread's next step, and the number
 * of threads that run.
 *
 * All workers are alike, and have two kinds of step (steps.c). A worker either reads a source (a socket, the port, a
 * TAP queue or the TCP streams) into the flow queues, or forwards a job from these queues. Reading has priority over
 * bulk jobs, so that a backlog forms in the flow queues and not in the kernel's FIFOs. queues/queues.h explains jobs,
 * runs, links, and sparse and bulk flows.
 *
 * Only one worker at a time reads a source, but it releases the source before it decrypts the datagrams. So a single
 * socket can keep several workers busy. Each read gets a ticket, a serial number by which the order is restored.
 *
 * A single worker has the lowest latency, because it is still awake when the response to a request arrives. So the
 * other workers are parked, or not even started, until work has to wait behind a long step.
 *
 * The workers use epoll because, unlike poll, it holds no reference to a socket. A closed socket thus releases its
 * port at once, so that wn_udp_reopen can bind the port again.
 *
 * Ref: docs/design/datapath.md#workers.
 */
#include "workers.h"

#include <errno.h>
#include <signal.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <sys/random.h>
#include <time.h>
#include <unistd.h>

#define STACK_BYTES (1u << 20) /* wn_coalesce alone needs more than musl's default of 128 KiB */
/* A step with at least this many bytes is long: it takes more time than waking another worker. */
#define LONG_STEP_BYTES (32u * 1024u)
/* If no worker has asked for help for this long, all idle workers except the last one are parked. */
#define PARK_AFTER_NS 5000000u
/* Minimum interval between two epoll_wait calls of busy workers. */
#define POLL_NS 30000u
/* While the queues are full, a worker may spend at most READING_MAX_NS more on reading than on forwarding. The time for
 * reading a socket is divided by SOCKET_READ_DIVISOR, because it includes decryption, the main cost of a datagram. */
#define READING_MAX_NS 1000000
#define SOCKET_READ_DIVISOR 3
/* Maximum time by which reading may delay a job. On a slow host, even light traffic may never leave a source empty. */
#define JOB_DUE_NS 2000000u
/* The number of parallel long jobs is adapted once their total run time reaches ADAPT_NS times their peak number. */
#define ADAPT_NS 20000000u
/* Target CPU time of a job. Longer jobs cost less per byte, but a sparse flow may have to wait for one job. */
#define JOB_NS 700000u
#define UDP_BURST_PAUSE_NS 50000
#define SEND_LIMIT_TICK_MS 1
/* If the pool's free blocks exceed POOL_KEPT_BYTES, they are freed after POOL_KEPT_MS without frames. */
#define POOL_KEPT_BYTES (512u * 1024u)
#define POOL_KEPT_MS 1000

_Static_assert(WN_SOURCES == WN_SOURCE_TAP_QUEUES + WN_TAP_QUEUES_MAX, "each TAP queue is a source");

static uint64_t read_clock(clockid_t clock)
{
    struct timespec now;
    clock_gettime(clock, &now);
    return (uint64_t)now.tv_sec * 1000000000u + (uint64_t)now.tv_nsec;
}

static uint64_t clock_ns(void) { return read_clock(CLOCK_MONOTONIC); }

/* ---- choosing a step; all functions need the workers' lock ----------------------------------------------------- */

static bool is_readable(const wn_workers *workers, const wn_source *source)
{
    if (!source->is_ready || source->is_in_use || source->has_failed ||
        source->next_ticket - source->next_to_queue == WN_TICKETS)
        return false;
    /* When the workers stop, they still drain the TAP queues, which vanish with this process. The other descriptors may
     * pass to a successor, together with their contents. */
    if (source->reader.number >= WN_SOURCE_TAP_QUEUES)
        return workers->was_port_empty;
    return !workers->is_stopping;
}

static wn_source *next_source(wn_workers *workers)
{
    for (uint32_t i = 1; i <= workers->n_sources; i++) {
        wn_source *source = &workers->sources[(workers->last_source + i) % workers->n_sources];
        if (is_readable(workers, source))
            return source;
    }
    return NULL;
}

static bool has_job(const wn_workers *workers)
{
    const wn_queues *queues = workers->queues;
    return wn_queues_have_sparse(queues) ||
           (wn_queues_have_bulk(queues) && workers->jobs.running < workers->jobs.allowed);
}

/* Return true if this worker may read before the next job. While the queues are full, each frame that is read displaces
 * a queued one. Reading then still lets sparse flows through, but it must leave time for forwarding. */
static bool may_read(const wn_worker *self, uint64_t now_ns)
{
    const wn_queues *queues = self->workers->queues;
    if (!has_job(self->workers))
        return true;
    return !wn_queues_have_sparse(queues) && now_ns < self->workers->forwarded_ns + JOB_DUE_NS &&
           (queues->bytes < queues->limit / 4 * 3 || self->reading_ns < READING_MAX_NS);
}

/* Adapt the size of jobs to the CPU's speed, and the number of parallel jobs to the host's free CPUs.
 *
 * Parallel jobs gain nothing on a host without a free CPU. They take CPU time from the receiving applications, and the
 * backlog moves to queues without fair queuing. So if jobs are preempted for much of their time, fewer run at once.
 */
static void adapt_jobs(wn_workers *workers, uint32_t cost, uint64_t elapsed_ns, uint64_t cpu_ns)
{
    wn_long_jobs *jobs = &workers->jobs;
    jobs->cost += cost;
    jobs->elapsed_ns += elapsed_ns;
    jobs->cpu_ns += cpu_ns;
    if (jobs->elapsed_ns < (uint64_t)ADAPT_NS * jobs->peak)
        return;
    const uint64_t bytes = jobs->cost * JOB_NS / (jobs->cpu_ns + 1);
    workers->queues->job_bytes = bytes < WN_JOB_MIN ? WN_JOB_MIN : bytes > WN_JOB_MAX ? WN_JOB_MAX : (uint32_t)bytes;
    if (jobs->cpu_ns < jobs->elapsed_ns / 4 * 3)
        jobs->allowed = jobs->peak > 1 ? jobs->peak * 3 / 4 : 1;
    else if (jobs->cpu_ns > jobs->elapsed_ns / 10 * 9 && jobs->allowed < WN_WORKERS_MAX)
        jobs->allowed *= 2;
    *jobs = (wn_long_jobs){.running = jobs->running, .peak = jobs->running, .allowed = jobs->allowed};
}

/* Wake a worker that is blocked in epoll_wait, if there is one. */
static void wake_poller(wn_workers *workers)
{
    if (workers->n_waiting && !workers->is_waking) {
        workers->is_waking = true;
        eventfd_write(workers->wake_fd, 1);
    }
}

static bool start_thread(wn_workers *workers);

/* Before a long step, get another worker for the remaining work: wake one from epoll_wait, unpark one, or start one. */
static void wake_worker(wn_workers *workers, uint64_t now_ns)
{
    if (workers->is_stopping || (!has_job(workers) && !next_source(workers)))
        return;
    workers->woken_ns = now_ns;
    if (workers->n_waiting || workers->n_awake >= workers->limit) {
        wake_poller(workers);
    } else if (workers->n_awake < workers->n_threads) {
        workers->n_awake++;
        workers->n_wakeups++;
        pthread_cond_signal(&workers->unparked);
    } else if (start_thread(workers)) {
        eventfd_write(workers->events.fd, 1);
    } else {
        workers->limit = workers->n_threads; /* start no more threads until the limit is set again */
    }
}

/* ---- the steps, which release the workers' lock while they work ------------------------------------------------ */

static void fail_source(wn_workers *workers, wn_source *source, int err)
{
    source->has_failed = true;
    source->err = err;
    workers->was_port_empty |= source->reader.number == WN_SOURCE_PORT;
    epoll_ctl(workers->epoll, EPOLL_CTL_DEL, source->reader.fd, NULL);
    eventfd_write(workers->events.fd, 1);
}

/* Queue the runs of a read, and those of later reads that have waited for it. If an earlier read is still being
 * processed, keep the runs pending instead. */
static void queue_in_order(wn_workers *workers, wn_source *source, uint32_t ticket, wn_run *runs, uint64_t now_ns)
{
    source->pending[ticket % WN_TICKETS] = runs;
    source->pending_mask |= 1ull << ticket % WN_TICKETS;
    for (; source->pending_mask >> source->next_to_queue % WN_TICKETS & 1; source->next_to_queue++) {
        source->pending_mask &= ~(1ull << source->next_to_queue % WN_TICKETS);
        wn_queues_add(workers->queues, source->pending[source->next_to_queue % WN_TICKETS], now_ns);
    }
    if (source->reader.number == WN_SOURCE_PORT && !source->is_ready && source->next_to_queue == source->next_ticket)
        workers->was_port_empty = true;
}

static void read_source(wn_worker *self, wn_source *source, uint64_t now_ns)
{
    wn_workers *workers = self->workers;
    const uint32_t ticket = source->next_ticket++;
    workers->last_source = (uint32_t)source->reader.number;
    source->is_in_use = true;
    source->is_ready = false;
    pthread_mutex_unlock(&workers->lock);
    const int bytes = wn_step_read(self, &source->reader, now_ns);
    pthread_mutex_lock(&workers->lock);
    source->is_in_use = false;
    source->is_ready |= !self->batch->is_drained;
    if (bytes < 0)
        fail_source(workers, source, self->batch->err);
    if (bytes >= (int)LONG_STEP_BYTES)
        wake_worker(workers, now_ns);
    wn_run *runs = NULL;
    if (self->batch->n_frames || self->batch->n_dgrams) {
        pthread_mutex_unlock(&workers->lock);
        runs = wn_step_classify(self, now_ns);
        pthread_mutex_lock(&workers->lock);
    }
    wn_reclaim_buffers(workers->queues, self->batch);
    queue_in_order(workers, source, ticket, runs, now_ns);
}

static void forward_job(wn_worker *self, uint64_t now_ns)
{
    wn_workers *workers = self->workers;
    wn_run *job = wn_queues_take(workers->queues, now_ns);
    uint32_t cost = 0;
    if (!job)
        return;
    for (const wn_run *run = job; run; run = run->next)
        cost += run->cost;
    wn_long_jobs *jobs = &workers->jobs;
    const bool is_long = cost >= LONG_STEP_BYTES;
    jobs->running += is_long;
    jobs->peak = jobs->running > jobs->peak ? jobs->running : jobs->peak;
    if (is_long)
        wake_worker(workers, now_ns);
    pthread_mutex_unlock(&workers->lock);
    /* Take the lock before reading the clock, so that the wait for a writer does not count as preemption. */
    wn_rdlock(&workers->dp->step_lock);
    const uint64_t start_ns = clock_ns();
    uint64_t cpu_ns = is_long ? read_clock(CLOCK_THREAD_CPUTIME_ID) : 0;
    wn_run *copies = wn_step_forward(self, job, start_ns);
    wn_rdunlock(&workers->dp->step_lock);
    cpu_ns = is_long ? read_clock(CLOCK_THREAD_CPUTIME_ID) - cpu_ns : 0;
    const uint64_t end_ns = clock_ns();
    pthread_mutex_lock(&workers->lock);
    jobs->running -= is_long;
    workers->forwarded_ns = end_ns;
    if (is_long)
        adapt_jobs(workers, cost, end_ns - start_ns, cpu_ns);
    wn_send_limits_sent(workers, job, end_ns);
    wn_queues_add(workers->queues, copies, end_ns);
    wn_queues_finish(workers->queues, job);
}

/* Wait for readable sources, and mark them as ready. Return false on a time-out. */
static bool poll_sources(wn_workers *workers, int timeout_ms)
{
    struct epoll_event ready[WN_SOURCES + 1];
    workers->n_waiting += timeout_ms != 0;
    pthread_mutex_unlock(&workers->lock);
    const int n = epoll_wait(workers->epoll, ready, WN_SOURCES + 1, timeout_ms);
    pthread_mutex_lock(&workers->lock);
    workers->n_waiting -= timeout_ms != 0;
    workers->polled_ns = clock_ns();
    for (int i = 0; i < n; i++) {
        if (ready[i].data.u32 == WN_SOURCES)
            workers->is_waking = false;
        else
            workers->sources[ready[i].data.u32].is_ready = true;
    }
    return n != 0;
}

static void park(wn_workers *workers)
{
    /* Another worker may be waiting without a time-out. Wake it to take over the full links or the remaining work. */
    if (workers->limits.n_full || workers->n_awake > workers->limit)
        wake_poller(workers);
    workers->n_awake--;
    while (!workers->n_wakeups && !workers->is_stopping)
        pthread_cond_wait(&workers->unparked, &workers->lock);
    workers->n_wakeups -= workers->n_wakeups > 0;
}

static void wait_for_work(wn_worker *self)
{
    wn_workers *workers = self->workers;
    wn_pool *pool = &workers->queues->pool;
    /* The sender of a UDP burst pays for each wake-up of this thread. So sleep briefly, and then read more
     * frames at once. */
    if (self->saw_udp_burst) {
        self->saw_udp_burst = false;
        pthread_mutex_unlock(&workers->lock);
        nanosleep(&(struct timespec){.tv_nsec = UDP_BURST_PAUSE_NS}, NULL);
        pthread_mutex_lock(&workers->lock);
    } else if (workers->limits.n_full) {
        poll_sources(workers, SEND_LIMIT_TICK_MS);
    } else if (!poll_sources(workers,
                             __atomic_load_n(&pool->bytes, __ATOMIC_RELAXED) > POOL_KEPT_BYTES ? POOL_KEPT_MS : -1)) {
        wn_pool_empty(pool);
    }
}

/* Return true if the sources must be polled before the next step. No worker is waiting in epoll_wait, so frames that
 * should precede this step may have arrived unnoticed. */
static bool must_poll(const wn_workers *workers, const wn_source *next, uint64_t now_ns)
{
    const wn_queues *queues = workers->queues;
    return !wn_queues_have_sparse(queues) && !workers->n_waiting && now_ns > workers->polled_ns + POLL_NS &&
           (wn_queues_have_bulk(queues) || next->reader.backlog_ns > POLL_NS);
}

static bool must_park(const wn_workers *workers, bool has_step, uint64_t now_ns)
{
    const bool is_surplus = workers->n_awake > 1 && !has_step && now_ns > workers->woken_ns + PARK_AFTER_NS;
    return !workers->is_stopping && (is_surplus || workers->n_awake > workers->limit);
}

static void add_reading(wn_worker *self, int64_t ns)
{
    const int64_t sum = self->reading_ns + ns;
    self->reading_ns = sum < 0 ? 0 : sum > 2 * READING_MAX_NS ? 2 * READING_MAX_NS : sum;
}

static void *run_worker(void *argument)
{
    wn_worker *self = argument;
    wn_workers *workers = self->workers;
    pthread_mutex_lock(&workers->lock);
    for (uint64_t now_ns = clock_ns();;) {
        wn_send_limits_poll(workers, now_ns);
        wn_source *source = may_read(self, now_ns) ? next_source(workers) : NULL;
        const bool has_step = source || has_job(workers);
        int64_t reading_divisor = 0;
        if (workers->is_stopping && !has_step)
            break;
        if (must_park(workers, has_step, now_ns)) {
            park(workers);
        } else if (!has_step) {
            wait_for_work(self);
        } else if (must_poll(workers, source, now_ns)) {
            poll_sources(workers, 0);
        } else if (source) {
            read_source(self, source, now_ns);
            reading_divisor = source->reader.number < WN_FAMILIES ? SOCKET_READ_DIVISOR : 1;
        } else {
            forward_job(self, now_ns);
            reading_divisor = -1;
        }
        const uint64_t start_ns = now_ns;
        now_ns = clock_ns();
        if (reading_divisor)
            add_reading(self, (int64_t)(now_ns - start_ns) / reading_divisor);
    }
    wake_poller(workers);
    pthread_mutex_unlock(&workers->lock);
    return NULL;
}

/* ---- starting and stopping ------------------------------------------------------------------------------------- */

/* Start a worker thread with all signals blocked, since Python handles them. On failure, return false and set errno. */
static bool start_thread(wn_workers *workers)
{
    wn_worker *self = &workers->threads[workers->n_threads];
    *self = (wn_worker){.workers = workers, .batch = wn_batch_new()};
    if (!self->batch)
        return false;
    self->batch->defers = true;
    sigset_t all, before;
    pthread_attr_t attributes;
    pthread_attr_init(&attributes);
    pthread_attr_setstacksize(&attributes, STACK_BYTES);
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before);
    const int err = pthread_create(&self->thread, &attributes, run_worker, self);
    pthread_sigmask(SIG_SETMASK, &before, NULL);
    pthread_attr_destroy(&attributes);
    if (err) {
        wn_batch_free(self->batch);
        errno = err;
        return false;
    }
    pthread_setname_np(self->thread, "weft-worker");
    workers->n_threads++;
    workers->n_awake++;
    return true;
}

/* Add a descriptor to the epoll set. It is edge-triggered; otherwise a source that one worker is still reading would
 * wake all other workers. */
static bool watch(wn_workers *workers, int fd, uint32_t number)
{
    struct epoll_event event = {.events = EPOLLIN | EPOLLET, .data.u32 = number};
    return epoll_ctl(workers->epoll, EPOLL_CTL_ADD, fd, &event) == 0;
}

static void add_source(wn_workers *workers, int fd)
{
    const uint32_t number = workers->n_sources++;
    wn_source *source = &workers->sources[number];
    source->reader = (wn_reader){.number = (int)number, .fd = fd, .max_frames = WN_DGRAMS};
    source->is_ready = number >= WN_SOURCE_PORT;
    if (fd < 0 && number < WN_FAMILIES) /* the family is not in use */
        return;
    if (!watch(workers, fd, number))
        fail_source(workers, source, errno);
}

wn_workers *wn_workers_start(wn_datapath *dp, const wn_workers_settings *settings)
{
    wn_workers *workers = calloc(1, sizeof *workers);
    if (!workers)
        return NULL;
    uint64_t seed = 0;
    if (getrandom(&seed, sizeof seed, GRND_NONBLOCK) < 0) /* the kernel lacks entropy early in a boot */
        seed = clock_ns();
    workers->dp = dp;
    workers->settings = *settings;
    workers->jobs.allowed = WN_WORKERS_MAX;
    pthread_mutex_init(&workers->lock, NULL);
    pthread_mutex_init(&workers->events.lock, NULL);
    pthread_cond_init(&workers->unparked, NULL);
    workers->queues = wn_queues_new(dp, settings->queue_bytes, seed);
    workers->epoll = epoll_create1(EPOLL_CLOEXEC);
    workers->wake_fd = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
    workers->events.fd = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
    wn_workers_set_limit(workers, settings->workers);
    if (workers->queues && workers->epoll >= 0 && workers->wake_fd >= 0 && workers->events.fd >= 0 &&
        wn_streams_fd(dp) >= 0 && watch(workers, workers->wake_fd, WN_SOURCES)) {
        for (int family = 0; family < WN_FAMILIES; family++)
            add_source(workers, settings->sockets.frag[family]);
        add_source(workers, settings->port_fd);
        add_source(workers, wn_streams_fd(dp));
        for (uint32_t i = 0; i < settings->n_tap_queues && i < WN_TAP_QUEUES_MAX; i++)
            add_source(workers, settings->tap_queues[i]);
        pthread_mutex_lock(&workers->lock);
        const bool has_started = start_thread(workers);
        pthread_mutex_unlock(&workers->lock);
        if (has_started)
            return workers;
    }
    const int err = errno;
    wn_workers_free(workers);
    errno = err;
    return NULL;
}

void wn_workers_set_limit(wn_workers *workers, uint32_t limit)
{
    pthread_mutex_lock(&workers->lock);
    workers->limit = limit < 1 ? 1 : limit > WN_WORKERS_MAX ? WN_WORKERS_MAX : limit;
    pthread_mutex_unlock(&workers->lock);
}

uint32_t wn_workers_started(wn_workers *workers)
{
    pthread_mutex_lock(&workers->lock);
    const uint32_t started = workers->n_threads;
    pthread_mutex_unlock(&workers->lock);
    return started;
}

int wn_workers_take_error(wn_workers *workers, int number)
{
    pthread_mutex_lock(&workers->lock);
    const int err = workers->sources[number].err;
    workers->sources[number].err = 0;
    pthread_mutex_unlock(&workers->lock);
    return err;
}

void wn_workers_resume(wn_workers *workers, int number)
{
    wn_source *source = &workers->sources[number];
    pthread_mutex_lock(&workers->lock);
    if (source->has_failed) {
        source->has_failed = false;
        if (!watch(workers, source->reader.fd, (uint32_t)number))
            fail_source(workers, source, errno);
    }
    pthread_mutex_unlock(&workers->lock);
}

void wn_workers_stop(wn_workers *workers)
{
    pthread_mutex_lock(&workers->lock);
    workers->is_stopping = true;
    for (uint32_t i = WN_SOURCE_TAP_QUEUES; i < workers->n_sources; i++)
        workers->sources[i].is_ready = true;
    workers->was_port_empty = true;
    wake_poller(workers);
    pthread_cond_broadcast(&workers->unparked);
    pthread_mutex_unlock(&workers->lock);
    for (; workers->n_joined < workers->n_threads; workers->n_joined++) {
        pthread_join(workers->threads[workers->n_joined].thread, NULL);
        wn_batch_free(workers->threads[workers->n_joined].batch);
    }
}

void wn_workers_free(wn_workers *workers)
{
    wn_workers_stop(workers);
    const int fds[] = {workers->epoll, workers->wake_fd, workers->events.fd};
    for (size_t i = 0; i < sizeof fds / sizeof *fds; i++)
        if (fds[i] >= 0)
            close(fds[i]);
    wn_queues_free(workers->queues);
    pthread_cond_destroy(&workers->unparked);
    pthread_mutex_destroy(&workers->events.lock);
    pthread_mutex_destroy(&workers->lock);
    free(workers);
}

void wn_workers_hold(wn_datapath *dp) { wn_wrlock(&dp->step_lock); }

void wn_workers_release(wn_datapath *dp) { wn_wrunlock(&dp->step_lock); }
