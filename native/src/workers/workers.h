/* workers.h - the layout of the workers' state, and the functions that the files of this directory share. */
#ifndef WN_WORKERS_H
#define WN_WORKERS_H

#include "queues/queues.h"

/* Batches of one source that may be read before an earlier one is queued. They hold half of the datagrams that the
 * replay window has room for, so a worker that is preempted finds its own still valid. */
#define WN_TICKETS 64u
_Static_assert(WN_TICKETS * WN_DGRAMS * WN_GRO_MAX <= 1u << (WN_WINDOW_BITS - 1), "the replay window is too small");
#define WN_PENDING_EVENTS 8192u

/* What one worker at a time keeps about the descriptor that it reads; steps.c. */
typedef struct wn_reader {
    int number; /* WN_SOURCE_ */
    int fd;
    uint32_t max_frames; /* frames or receive slots of the next read */
    /* A bit for each of the last reads that had a long frame or GRO batch. While there is one, the next reads go into
     * buffers that their runs can keep: the short rest of a super-frame, or an acknowledgement, does not end a stream.
     */
    uint8_t long_reads;
    uint64_t last_ns;        /* of the last read */
    uint64_t backlog_ns;     /* time of reading since the descriptor was last empty */
    uint64_t shed_until_ns;  /* it was overloaded lately */
    uint64_t backlog_frames; /* of a port, since it was last empty */
} wn_reader;

typedef struct wn_source {
    wn_reader reader;
    bool is_ready;  /* it may have something to read */
    bool is_in_use; /* a worker reads it */
    bool has_failed;
    int err; /* of the failure, until Python takes it */
    /* Batches are numbered as they are read, and queued in this order. */
    uint32_t next_ticket;
    uint32_t next_turn;
    uint64_t is_early; /* a bit for each ticket whose runs wait for their turn */
    wn_run *early[WN_TICKETS];
} wn_source;

/* The limit on the bytes that wait in a stream or in per-peer sockets; send_limits.c. */
typedef struct wn_send_limit {
    uint32_t bytes;
    uint32_t max_bytes; /* that `bytes` may become */
    uint32_t unchecked; /* sent since the last check */
    uint32_t waiting;   /* at the last check */
    uint64_t checked_ns;
    uint64_t drained_ns; /* when bytes last left it, or it became full */
    bool is_full;
} wn_send_limit;

typedef struct wn_send_limits {
    uint64_t off_until_ns; /* for per-peer sockets */
    uint32_t n_full;
    uint16_t full[WN_LINKS];
    wn_send_limit links[WN_LINKS]; /* 0: the shared sockets */
} wn_send_limits;

/* Events that wait for Python; events.c. */
typedef struct wn_events {
    pthread_mutex_t lock;
    int fd; /* eventfd */
    uint32_t first;
    uint32_t count;
    wn_event items[WN_PENDING_EVENTS];
} wn_events;

/* The jobs with bulk frames that are in progress, and how they have fared lately. */
typedef struct wn_long_jobs {
    uint32_t running;
    uint32_t peak;
    uint32_t allowed;
    uint64_t cost;
    uint64_t elapsed_ns;
    uint64_t cpu_ns;
} wn_long_jobs;

typedef struct wn_worker {
    wn_workers *all;
    pthread_t thread;
    wn_batch *batch;
    int64_t reading_ns; /* how much longer it has read than forwarded, lately */
    bool saw_udp_burst;
    bool may_have_gaps; /* frames between those of its last read may have been lost */
} wn_worker;

struct wn_workers {
    wn_datapath *dp;
    wn_workers_settings set;
    int epoll;
    int wake_fd;
    wn_events events;
    pthread_mutex_t lock; /* protects all that follows; never taken before the datapath's gate */
    pthread_cond_t unparked;
    wn_queues *queues;
    wn_long_jobs jobs;
    wn_source sources[WN_SOURCES];
    uint32_t n_sources;
    uint32_t last_source;
    uint32_t limit;
    uint32_t n_threads;
    uint32_t n_joined;
    uint32_t n_awake;   /* not parked */
    uint32_t n_waiting; /* awake, and in epoll_wait */
    uint32_t n_wakeups; /* parked workers that may go on */
    uint64_t polled_ns;
    uint64_t woken_ns;
    uint64_t forwarded_ns; /* when the last job ended */
    bool is_waking;        /* wake_fd was written, and no worker has noticed yet */
    bool was_port_empty;
    bool is_stopping;
    wn_worker threads[WN_WORKERS_MAX];
    wn_send_limits limits;
};

/* steps.c, without the lock. Fill the worker's batch from a source; return the bytes read, or WN_ERR_SYSCALL. */
int wn_step_read(wn_worker *self, wn_reader *from, uint64_t now_ns);
/* Return the runs of what was read. */
wn_run *wn_step_classify(wn_worker *self, uint64_t now_ns);
/* Inside the gate: deliver and send the frames of a job, and note the forwarder and the link of each run. Return the
 * copies that have to wait for a link. */
wn_run *wn_step_forward(wn_worker *self, wn_run *job, uint64_t now_ns);

/* send_limits.c, with the lock. Account for a job that was sent. */
void wn_send_limits_sent(wn_workers *workers, wn_run *job, uint64_t now_ns);
/* Let the flows of links that have drained go on; those of all links when the workers stop. */
void wn_send_limits_poll(wn_workers *workers, uint64_t now_ns);

/* events.c. Move the events of a batch to those for Python. */
void wn_events_add(wn_workers *workers, wn_batch *batch);

#endif
