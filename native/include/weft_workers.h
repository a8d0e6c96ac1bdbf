/* weft_workers.h - the workers, and the flow queues between their two steps. Included by weft_native.h.
 *
 *   port   -> wn_port_read -----------------+               +-> wn_lookup ------------------+
 *                                           +-> flow queues +                               +-> wn_encap -> seal, send
 *   socket -> wn_udp_recv -> open, wn_decap +               +-> wn_coalesce -> wn_port_write +
 *
 * Ref: docs/design/datapath.md#workers.
 */
#ifndef WEFT_WORKERS_H
#define WEFT_WORKERS_H

#include "weft_datapath.h"

/* ---- flow queues: one thread at a time may use them, except for the wn_runs_ functions ------------------------- */
typedef struct wn_queues wn_queues;
/* Consecutive frames of one flow. The functions take and return lists of runs; NULL is the empty list. */
typedef struct wn_run wn_run;

/* Make queues that hold `limit` bytes in all and count their drops in `dp`. `seed` varies the hash of flows. */
wn_queues *wn_queues_new(wn_datapath *dp, size_t limit, uint64_t seed);
/* Free the queues. `dp` must still exist: the fragments that they hold are counted as dropped. */
void wn_queues_free(wn_queues *queues);
/* Put the frames of a batch into runs: captured ones before wn_lookup, received ones after wn_decap. */
wn_run *wn_runs_copy(wn_queues *queues, const wn_batch *batch);
/* Make the captured or the received frames of a job the contents of a batch; return their number. */
int wn_runs_load(wn_run *job, wn_batch *batch, int received);
/* Note that frames between those of these runs may have been lost before they were read. */
void wn_runs_suspect(wn_run *runs);
/* Name the link by which the flows of a job have left, from 1 on; for tests and fuzzing. */
void wn_runs_set_link(wn_run *job, uint16_t link);
void wn_queues_add(wn_queues *queues, wn_run *runs, uint64_t now_ns);
/* Take the runs that are due next, as a job. Their flows get no further turn until it is finished. */
wn_run *wn_queues_take(wn_queues *queues, uint64_t now_ns);
void wn_queues_finish(wn_queues *queues, wn_run *job);
/* Let the flows of a link wait, or go on in jobs of at most `bytes`. 0: they wait. */
void wn_queues_throttle(wn_queues *queues, uint16_t link, uint32_t bytes);
size_t wn_queues_bytes(const wn_queues *queues);

/* ---- workers -------------------------------------------------------------------------------------------------- */
typedef struct wn_workers wn_workers;
#define WN_WORKERS_MAX 64
#define WN_TAP_QUEUES_MAX 16
/* The sources: the socket of a family has that family's number. */
enum { WN_SOURCE_PORT = 2, WN_SOURCE_STREAMS = 3, WN_SOURCE_TAP_QUEUES = 4, WN_SOURCES = 20 };
typedef struct wn_workers_settings {
    int port_fd;
    int kind;           /* WN_PORT_ */
    uint32_t gso_types; /* WN_COALESCE_ */
    wn_sockets sockets;
    uint32_t workers;     /* the most that may run */
    uint32_t queue_bytes; /* limit of the flow queues */
    uint32_t n_tap_queues;
    int tap_queues[16]; /* they have frames of the port, and are read once that was empty */
} wn_workers_settings;
/* Start the first worker; others start when there is work for them. NULL: errno has the reason. */
wn_workers *wn_workers_start(wn_datapath *dp, const wn_workers_settings *settings);
/* Change the most workers that may run. */
void wn_workers_set_limit(wn_workers *workers, uint32_t limit);
/* Return the number of workers that have been started. */
uint32_t wn_workers_started(wn_workers *workers);
/* Return an eventfd that is readable when there are events or errors, or a further worker has started. */
int wn_workers_fd(const wn_workers *workers);
/* Move the oldest events into a batch, in place of its contents; return their number. */
int wn_workers_take_events(wn_workers *workers, wn_batch *batch);
/* Take the errno with which a source has stopped; 0: there is none. It is read again after wn_workers_resume. */
int wn_workers_take_error(wn_workers *workers, int source);
void wn_workers_resume(wn_workers *workers, int source);
/* Forward what is in the flow queues and the TAP queues, which must get no more frames, and wait until the threads have
 * ended. */
void wn_workers_stop(wn_workers *workers);
void wn_workers_free(wn_workers *workers);
/* Keep the workers between two steps until the release, for a change that takes several calls. */
void wn_workers_hold(wn_datapath *dp);
void wn_workers_release(wn_datapath *dp);

/* ---- the BPF programs that fill the TAP queues --------------------------------------------------------------- */
typedef struct wn_spread wn_spread;
/* Load the programs. NULL: errno has the reason. */
wn_spread *wn_spread_new(void);
void wn_spread_free(wn_spread *spread);
/* Return the program for the egress of the router's port, and the one for TUNSETSTEERINGEBPF. */
int wn_spread_hook(const wn_spread *spread);
int wn_spread_steering(const wn_spread *spread);
/* Have the hook move frames to this interface; 0: they stay with the port. */
void wn_spread_to(wn_spread *spread, uint32_t ifindex);

#endif
