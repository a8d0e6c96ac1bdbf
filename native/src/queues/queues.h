/* queues.h - the layout of the flow queues, in which frames wait after a worker has read them, until one forwards them.
 *
 * The files of this directory use these terms:
 *
 *   run     consecutive frames of one flow, which are queued as a unit (runs.c)
 *   job     the runs that a worker takes from the queues and forwards at once (queues.c)
 *   cost    the length of a frame, plus a fixed amount for each frame
 *   link    the TCP stream or the per-peer sockets of one neighbour; it can be throttled (workers/send_limits.c)
 *
 * A link in this sense is unrelated to the wn_link of echoes/.
 *
 * A flow is sparse, light or bulk, depending on how much of its fair share it uses; see queues.c.
 */
#ifndef WN_QUEUES_H
#define WN_QUEUES_H

#include "pool.h"

#define WN_FLOWS 4096u
#define WN_KNOWN_DATAGRAMS 4096u
#define WN_HELD_DATAGRAMS 32u
#define WN_RUN_BUFFERS 4u
/* A batch reads into buffers that the queues have lent to it (wn_batch.buffers). A run keeps such a buffer, instead of
 * copying from it, if it has at least this many bytes in the buffer. */
#define WN_KEEP_BYTES (WN_DGRAM_SLOT / WN_RUN_BUFFERS)
/* A link's number is its forwarder plus 1. Link 0 means the shared sockets, and its flows are never throttled. */
#define WN_LINKS (WN_FORWARDERS_MAX + 1u)
/* The bounds of wn_queues.job_bytes. The smallest job has room for two super-frames. */
#define WN_JOB_MIN (160u * 1024u)
#define WN_JOB_MAX (512u * 1024u)

/* The lists of flows that wait for a job. */
enum { WN_SPARSE, WN_LIGHT, WN_BULK, WN_LISTS };
enum { WN_RUN_WHOLE, WN_RUN_FIRST_FRAGMENT, WN_RUN_LATER_FRAGMENT };

/* The part of a fragmented IP datagram that a frame or a run contains. */
typedef struct wn_fragment {
    uint32_t datagram; /* hash of the datagram's addresses and identification */
    uint32_t offset;   /* offset of the first byte */
    uint32_t end;      /* offset at which the next fragment begins */
    uint8_t part;      /* WN_RUN_ */
    bool is_last;
} wn_fragment;

struct wn_run {
    wn_run *next;
    uint8_t *buffers[WN_RUN_BUFFERS]; /* the pool buffers that hold the run's uncopied frames */
    uint64_t queued_ns;
    wn_fragment fragment;
    uint32_t hash;  /* hash of the run's flow */
    uint32_t cost;  /* the frames' bytes, plus a fixed cost for each frame */
    uint16_t first; /* index of the first frame that CoDel has not dropped */
    uint16_t n_frames;
    uint16_t loaded_at; /* index of the run's first frame in the batch; see wn_runs_load */
    uint16_t forwarder; /* the forwarder to which the run was sent last; WN_FORWARDER_NONE: none */
    uint16_t link;      /* the link by which the run was sent; see WN_LINKS */
    uint8_t family;     /* the address family of that forwarder */
    bool is_received;
    bool may_have_gaps; /* see wn_runs_mark_gaps */
    bool is_tcp;
    bool is_ack;    /* a TCP segment without data, or an echo response: no application waits for it */
    bool is_ect;    /* the first packet is from an ECN-capable transport (RFC 3168) */
    bool is_marked; /* the first packet has to be marked with CE */
    wn_frame frames[];
};

/* The state of CoDel (RFC 8289). */
typedef struct wn_codel {
    uint64_t above_until_ns; /* when the delay will have been above the target for an interval; 0: it is below */
    uint64_t drop_next_ns;
    uint32_t count;
    uint32_t last_count;
    bool is_dropping;
} wn_codel;

/* The history of a flow's queue since it was last empty. */
typedef struct wn_backlog {
    uint64_t since_ns;
    uint32_t peak;       /* in bytes */
    bool is_overloading; /* the queue has reached a new peak too late for that to be a burst */
} wn_backlog;

typedef struct wn_flow_queue {
    wn_run *head;
    wn_run *tail;
    struct wn_flow_queue *next;
    uint64_t allowance_updated_at; /* the value of wn_queues.served when `allowance` was last updated */
    uint64_t served_ns;
    uint64_t long_run_ns; /* when the flow last queued a run that is too long for a sparse flow */
    uint32_t hash;
    uint32_t bytes;
    int32_t credit;    /* the bytes that the flow may still send in its current turn */
    int32_t allowance; /* the unused part of the flow's fair share, in bytes */
    uint16_t link;
    bool is_active; /* the flow is in a list or in a job */
    bool is_in_job;
    uint8_t list; /* WN_SPARSE, WN_LIGHT or WN_BULK; WN_SPARSE while the flow is not active */
    wn_codel codel;
    wn_backlog backlog;
} wn_flow_queue;

typedef struct wn_flow_list {
    wn_flow_queue *head;
    wn_flow_queue *tail;
} wn_flow_list;

/* An IP datagram whose first fragment was seen recently. */
typedef struct wn_datagram {
    uint32_t id;   /* wn_fragment.datagram */
    uint32_t flow; /* the flow hash of the first fragment, which is the only one with ports */
    uint16_t drop; /* the counter under which the datagram was dropped, or WN_DROP_NONE */
} wn_datagram;

/* The runs of an IP datagram that are held back until the datagram is complete. */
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
    uint64_t served;               /* total cost of the runs that were taken from light and bulk flows */
    uint64_t emptied_ns;           /* the last time that all queues became empty */
    uint64_t interactive_until_ns; /* jobs stay small until this time, since an interactive flow had a frame */
    uint32_t n_bulk;               /* number of light and bulk flows */
    uint32_t job_bytes;            /* size of a job while there is no interactive flow */
    bool is_interactive;           /* there was an interactive flow when the last job was taken */
    bool was_light;                /* the last job that was not sparse came from the light flows */
    wn_flow_list lists[WN_LISTS];
    wn_pool pool;
    struct {
        uint32_t n_held; /* number of datagrams ever held; a new one evicts the oldest */
        wn_held held[WN_HELD_DATAGRAMS];
        wn_datagram known[WN_KNOWN_DATAGRAMS];
    } fragments;
    wn_flow_queue flows[WN_FLOWS];
    struct {
        bool is_limited;
        uint32_t job_bytes; /* maximum size of a job if the link is limited; 0: its flows wait */
        wn_flow_list waiting;
    } links[WN_LINKS];
};

/* runs.c. Return a run to the pool. */
void wn_run_free(wn_queues *queues, wn_run *run);
/* Lend buffers to a batch for its next read, and take them back after wn_runs_copy has processed that read. */
void wn_lend_buffers(wn_queues *queues, wn_batch *batch, uint32_t n_buffers);
void wn_reclaim_buffers(wn_queues *queues, wn_batch *batch);

/* Return runs with the copies of frames that wn_encap has left to wait for their link; see wn_batch.copies. */
wn_run *wn_runs_of_copies(wn_queues *queues, const wn_batch *batch);

/* fragments.c. Accept an arriving run of fragments. Return the runs that may be queued now. */
wn_run *wn_fragments_admit(wn_queues *queues, wn_run *run);
/* Return the counter under which the datagram of a run was dropped, or WN_DROP_NONE. */
uint16_t wn_fragments_drop_reason(wn_queues *queues, const wn_run *run);
/* Drop all datagrams that are held back. */
void wn_fragments_discard(wn_queues *queues);
/* Count a run as dropped, and free it. If it has fragments, the later fragments of its datagram are dropped too. */
void wn_run_drop(wn_queues *queues, wn_run *run, uint16_t counter);

static inline bool wn_queues_have_sparse(const wn_queues *queues) { return queues->lists[WN_SPARSE].head; }

static inline bool wn_queues_have_bulk(const wn_queues *queues)
{
    return queues->lists[WN_LIGHT].head || queues->lists[WN_BULK].head;
}

#endif
