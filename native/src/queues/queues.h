/* queues.h - the layout of runs and flow queues. */
#ifndef WN_QUEUES_H
#define WN_QUEUES_H

#include "pool.h"

#define WN_FLOWS 4096u
#define WN_FRAGMENTED_FLOWS 256u
#define WN_RUN_BUFFERS 4u
/* A job has room for two super-frames. It bounds the time for which a sparse flow waits for a worker. */
#define WN_JOB_BYTES (160u * 1024u)

enum { WN_RUN_WHOLE, WN_RUN_FIRST_FRAGMENT, WN_RUN_LATER_FRAGMENT };

struct wn_run {
    wn_run *next;
    uint8_t *buffers[WN_RUN_BUFFERS]; /* of the pool, with those of its frames that are no copies */
    uint64_t queued_ns;
    uint32_t hash;     /* of its flow */
    uint32_t datagram; /* hash of the datagram of which it has fragments */
    uint32_t cost;     /* bytes, and an allowance for each frame */
    uint16_t first;    /* frames before this one were dropped */
    uint16_t n_frames;
    uint16_t loaded_at; /* the index of its first frame in the batch; see wn_runs_load */
    uint16_t forwarder; /* to which it was sent by UDP; WN_FORWARDER_NONE: to none, or to several */
    uint8_t family;     /* of that forwarder */
    uint8_t part;       /* WN_RUN_ */
    uint8_t socket;     /* see wn_runs_set_socket */
    bool is_received;
    bool is_ect;    /* its first packet is of a transport that reacts to ECN (RFC 3168) */
    bool is_marked; /* that packet is to get the mark CE */
    wn_frame frames[];
};

/* The state of CoDel (RFC 8289). */
typedef struct wn_codel {
    uint64_t above_until_ns; /* the delay has been above the target since an interval before; 0: it is not */
    uint64_t drop_next_ns;
    uint32_t count;
    uint32_t last_count;
    bool is_dropping;
} wn_codel;

typedef struct wn_flow_queue {
    wn_run *head;
    wn_run *tail;
    struct wn_flow_queue *next;
    uint64_t credited_at; /* wn_queues.served when it last got credit */
    uint64_t served_ns;
    uint32_t hash;
    uint32_t bytes;
    int32_t credit;
    uint8_t socket;
    bool is_active; /* it is in a list or in a job */
    bool is_in_job;
    bool is_bulk;
    wn_codel codel;
} wn_flow_queue;

typedef struct wn_flow_list {
    wn_flow_queue *head;
    wn_flow_queue *tail;
} wn_flow_list;

struct wn_queues {
    wn_datapath *dp;
    uint64_t seed;
    size_t limit;
    size_t bytes;
    uint64_t served;     /* cost of all bulk runs that were taken */
    uint64_t emptied_ns; /* when the last run of all was taken */
    uint32_t n_bulk;
    wn_flow_list sparse;
    wn_flow_list bulk;
    struct {
        uint32_t job_bytes; /* 0: its flows wait */
        wn_flow_list waiting;
    } sockets[WN_PEER_SOCKETS + 1];
    uint32_t fragmented[WN_FRAGMENTED_FLOWS]; /* by wn_run.datagram: the hash that its first fragment had */
    wn_pool pool;
    wn_flow_queue flows[WN_FLOWS];
};

/* runs.c. Return a run to the pool. */
void wn_run_free(wn_queues *queues, wn_run *run);
/* Lend a batch buffers for its next read, and take them back once wn_runs_copy is done with that. */
void wn_runs_lend(wn_queues *queues, wn_batch *batch, uint32_t n_buffers);
void wn_runs_take_back(wn_queues *queues, wn_batch *batch);

static inline bool wn_queues_have_job(const wn_queues *queues) { return queues->sparse.head || queues->bulk.head; }

#endif
