/* workers.h - the state of the workers, and the functions that the files of this directory share.
 *
 * workers.c explains sources, steps and tickets. queues/queues.h explains runs, jobs and links.
 */
#ifndef WN_WORKERS_H
#define WN_WORKERS_H

#include "queues/queues.h"

/* Maximum number of batches from one source that have been read but not yet queued. Together they hold at most half a
 * replay window of datagrams. So a preempted worker's datagrams are still within the window when it continues. */
#define WN_TICKETS 64u
_Static_assert(WN_TICKETS * WN_DGRAMS * WN_GRO_MAX <= 1u << (WN_WINDOW_BITS - 1), "the replay window is too small");
#define WN_PENDING_EVENTS 8192u

/* The state for reading one descriptor, which only one worker uses at a time; see steps.c. */
typedef struct wn_reader {
    int number; /* WN_SOURCE_ */
    int fd;
    uint32_t max_frames; /* limit on the frames or receive slots of the next read */
    /* A bit for each of the last eight reads that returned a long frame or GRO batch. While any bit is set, reads go
     * into lent buffers (wn_batch.buffers), which the runs can keep without a copy. With this history, a short read,
     * such as an acknowledgement or the tail of a super-frame, does not count as the end of bulk traffic. */
    uint8_t long_reads;
    uint64_t last_ns;        /* time of the last read */
    uint64_t backlog_ns;     /* time spent reading since the descriptor was last empty */
    uint64_t shed_until_ns;  /* the socket counts as overloaded until this time */
    uint64_t backlog_frames; /* number of frames read from a port since it was last empty */
} wn_reader;

typedef struct wn_source {
    wn_reader reader;
    bool is_ready;  /* the descriptor may have something to read */
    bool is_in_use; /* a worker is reading the descriptor */
    bool has_failed;
    int err; /* errno of the failure, until Python takes it */
    /* Each read gets a ticket number, and the runs of the reads are queued in the order of the tickets. */
    uint32_t next_ticket;
    uint32_t next_to_queue;
    uint64_t pending_mask; /* a bit for each ticket whose runs wait in `pending` for an earlier ticket */
    wn_run *pending[WN_TICKETS];
} wn_source;

/* The limit on the bytes that may wait in a stream or in per-peer sockets; see send_limits.c. */
typedef struct wn_send_limit {
    uint32_t bytes;
    uint32_t max_bytes; /* upper bound of `bytes` */
    uint32_t unchecked; /* bytes sent since the last check */
    uint32_t waiting;   /* bytes that were waiting at the last check */
    uint64_t checked_ns;
    uint64_t drained_ns; /* when the link last sent some of its backlog, or became full */
    bool is_full;
} wn_send_limit;

typedef struct wn_send_limits {
    uint64_t disabled_until_ns; /* until this time, per-peer sockets have no limit */
    uint32_t n_full;
    uint16_t full[WN_LINKS];
    wn_send_limit links[WN_LINKS]; /* index 0 is for the shared sockets */
} wn_send_limits;

/* The ring buffer of events that wait for Python; see events.c. */
typedef struct wn_events {
    pthread_mutex_t lock;
    int fd; /* eventfd */
    uint32_t first;
    uint32_t count;
    wn_event items[WN_PENDING_EVENTS];
} wn_events;

/* The number of long jobs in progress, and the cost and duration of the recent ones; see adapt_jobs in workers.c. */
typedef struct wn_long_jobs {
    uint32_t running;
    uint32_t peak;
    uint32_t allowed;
    uint64_t cost;
    uint64_t elapsed_ns;
    uint64_t cpu_ns;
} wn_long_jobs;

typedef struct wn_worker {
    wn_workers *workers;
    pthread_t thread;
    wn_batch *batch;
    int64_t reading_ns; /* the time that this worker has recently spent reading, minus the time spent forwarding */
    bool saw_udp_burst;
    bool may_have_gaps; /* the kernel may have dropped frames between the frames of this worker's last read */
} wn_worker;

struct wn_workers {
    wn_datapath *dp;
    wn_workers_settings settings;
    int epoll;
    int wake_fd;
    wn_events events;
    pthread_mutex_t lock; /* protects all fields below; never wait for wn_datapath.step_lock while holding it */
    pthread_cond_t unparked;
    wn_queues *queues;
    wn_long_jobs jobs;
    wn_source sources[WN_SOURCES];
    uint32_t n_sources;
    uint32_t last_source;
    uint32_t limit;
    uint32_t n_threads;
    uint32_t n_joined;
    uint32_t n_awake;   /* workers that are not parked */
    uint32_t n_waiting; /* awake workers that are blocked in epoll_wait */
    uint32_t n_wakeups; /* number of parked workers that may resume */
    uint64_t polled_ns;
    uint64_t woken_ns;     /* when a worker last asked for another worker */
    uint64_t forwarded_ns; /* when the last job ended */
    bool is_waking;        /* wake_fd has been written, and no worker has seen that yet */
    bool was_port_empty;
    bool is_stopping;
    wn_worker threads[WN_WORKERS_MAX];
    wn_send_limits limits;
};

/* steps.c; called without the workers' lock. Fill the worker's batch from a source. Return the number of bytes
 * read, or WN_ERR_SYSCALL. */
int wn_step_read(wn_worker *self, wn_reader *from, uint64_t now_ns);
/* Open and decapsulate the worker's batch if it has datagrams, and return its frames as runs. */
wn_run *wn_step_classify(wn_worker *self, uint64_t now_ns);
/* Deliver and send the frames of a job, and record the forwarder and the link of each run. Return the copies of frames
 * that have to wait for their link. The caller holds wn_datapath.step_lock for reading. */
wn_run *wn_step_forward(wn_worker *self, wn_run *job, uint64_t now_ns);

/* send_limits.c; called with the workers' lock. Count a sent job against its links, and throttle those
 * that are full. */
void wn_send_limits_sent(wn_workers *workers, wn_run *job, uint64_t now_ns);
/* Resume the flows of the links that have drained. When the workers stop, resume the flows of all links. */
void wn_send_limits_poll(wn_workers *workers, uint64_t now_ns);

/* events.c. Move the events of a batch to the queue for Python. */
void wn_events_add(wn_workers *workers, wn_batch *batch);

#endif
