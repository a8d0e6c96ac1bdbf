/* queues.h - the layout of runs and flow queues. */
#ifndef WN_QUEUES_H
#define WN_QUEUES_H

#include "pool.h"

#define WN_FLOWS 4096u
#define WN_KNOWN_DATAGRAMS 4096u
#define WN_HELD_DATAGRAMS 32u
#define WN_RUN_BUFFERS 4u
/* A run keeps a buffer in which it has so many bytes. */
#define WN_KEEP_BYTES (WN_DGRAM_SLOT / WN_RUN_BUFFERS)
/* A link is numbered by its forwarder plus 1; flows with the link 0 are never throttled. */
#define WN_LINKS (WN_FORWARDERS_MAX + 1u)
/* The bounds of wn_queues.job_bytes. The shorter job has room for two super-frames. */
#define WN_JOB_MIN (160u * 1024u)
#define WN_JOB_MAX (512u * 1024u)

/* The lists of flows that wait for a job. */
enum { WN_SPARSE, WN_LIGHT, WN_BULK, WN_LISTS };
enum { WN_RUN_WHOLE, WN_RUN_FIRST_FRAGMENT, WN_RUN_LATER_FRAGMENT };

/* The part of an IP datagram that a frame or a run has. */
typedef struct wn_fragment {
    uint32_t datagram; /* hash of addresses and identification */
    uint32_t offset;   /* of its first byte */
    uint32_t end;      /* the offset of the next fragment */
    uint8_t part;      /* WN_RUN_ */
    bool is_last;
} wn_fragment;

struct wn_run {
    wn_run *next;
    uint8_t *buffers[WN_RUN_BUFFERS]; /* of the pool, with those of its frames that are no copies */
    uint64_t queued_ns;
    wn_fragment fragment;
    uint32_t hash;  /* of its flow */
    uint32_t cost;  /* bytes, and a fixed cost for each frame */
    uint16_t first; /* frames before this one were dropped */
    uint16_t n_frames;
    uint16_t loaded_at; /* the index of its first frame in the batch; see wn_runs_load */
    uint16_t forwarder; /* to which it was sent last; WN_FORWARDER_NONE: to none */
    uint16_t link;      /* by which it left; see WN_LINKS */
    uint8_t family;     /* of that forwarder */
    bool is_received;
    bool may_have_gaps; /* see wn_runs_suspect */
    bool is_tcp;
    bool is_ack;    /* a TCP segment without data, or an echo response: no program waits for it */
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

/* What a flow's queue has done since it was last empty. */
typedef struct wn_backlog {
    uint64_t since_ns;
    uint32_t peak;       /* bytes */
    bool is_overloading; /* it has grown beyond its peak later than a burst would */
} wn_backlog;

typedef struct wn_flow_queue {
    wn_run *head;
    wn_run *tail;
    struct wn_flow_queue *next;
    uint64_t allowed_at; /* wn_queues.served when its allowance last grew */
    uint64_t served_ns;
    uint64_t long_run_ns; /* when it last got a run that is too long for a sparse flow */
    uint32_t hash;
    uint32_t bytes;
    int32_t credit;    /* for its turn */
    int32_t allowance; /* what it has left unused of a fair share */
    uint16_t link;
    bool is_active; /* it is in a list or in a job */
    bool is_in_job;
    uint8_t list; /* WN_SPARSE while it is not active */
    wn_codel codel;
    wn_backlog backlog;
} wn_flow_queue;

typedef struct wn_flow_list {
    wn_flow_queue *head;
    wn_flow_queue *tail;
} wn_flow_list;

/* A datagram whose first fragment was seen lately. */
typedef struct wn_datagram {
    uint32_t id;   /* wn_fragment.datagram */
    uint32_t flow; /* the hash of its first fragment, which alone has the ports */
    uint16_t drop; /* the counter of its drop, or WN_DROP_NONE */
} wn_datagram;

/* The runs of a datagram that is not complete yet. */
typedef struct wn_held {
    wn_run *head;
    wn_run *tail;
    uint32_t cost;
} wn_held;

struct wn_queues {
    wn_datapath *dp;
    uint64_t seed;
    size_t limit;
    size_t bytes;
    uint64_t served;               /* cost of all runs that were taken from light and bulk flows */
    uint64_t emptied_ns;           /* when the last run of all was taken */
    uint64_t interactive_until_ns; /* a flow of short messages has had a frame lately */
    uint32_t n_bulk;               /* light and bulk flows */
    uint32_t job_bytes;            /* without interactive flows */
    bool is_interactive;           /* when the last job was taken */
    bool was_light;                /* the last job that was not sparse had light flows */
    wn_flow_list lists[WN_LISTS];
    wn_pool pool;
    struct {
        uint32_t n_held; /* ever; the oldest makes room for the next */
        wn_held held[WN_HELD_DATAGRAMS];
        wn_datagram known[WN_KNOWN_DATAGRAMS];
    } fragments;
    wn_flow_queue flows[WN_FLOWS];
    struct {
        bool is_limited;
        uint32_t job_bytes; /* if it is limited; 0: its flows wait */
        wn_flow_list waiting;
    } links[WN_LINKS];
};

/* runs.c. Return a run to the pool. */
void wn_run_free(wn_queues *queues, wn_run *run);
/* Lend a batch buffers for its next read, and take them back once wn_runs_copy is done with that. */
void wn_runs_lend(wn_queues *queues, wn_batch *batch, uint32_t n_buffers);
void wn_runs_take_back(wn_queues *queues, wn_batch *batch);

/* Return runs with the copies that wn_encap has deferred. */
wn_run *wn_runs_of_copies(wn_queues *queues, const wn_batch *batch);

/* fragments.c. Take a run of fragments as it arrives; return the runs that may be queued now. */
wn_run *wn_fragments_admit(wn_queues *queues, wn_run *run);
/* Return the counter under which the datagram of a run was dropped, or WN_DROP_NONE. */
uint16_t wn_fragments_fate(wn_queues *queues, const wn_run *run);
/* Drop the datagrams that are held. */
void wn_fragments_discard(wn_queues *queues);
/* Count and free a run. The later fragments of its datagram are to follow it. */
void wn_run_drop(wn_queues *queues, wn_run *run, uint16_t counter);

static inline bool wn_queues_have_sparse(const wn_queues *queues) { return queues->lists[WN_SPARSE].head; }

static inline bool wn_queues_have_bulk(const wn_queues *queues)
{
    return queues->lists[WN_LIGHT].head || queues->lists[WN_BULK].head;
}

#endif
