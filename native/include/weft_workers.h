/* weft_workers.h - the worker threads, and the flow queues between their two steps. Included by weft_native.h.
 *
 *   port   -> wn_port_read -----------------+               +-> wn_lookup ------------------+
 *                                           +-> flow queues +                               +-> wn_encap -> seal, send
 *   socket -> wn_udp_recv -> open, wn_decap +               +-> wn_coalesce -> wn_port_write +
 *
 * The first step reads a source, which is a descriptor with input, and puts the frames into the flow queues as runs. A
 * run holds consecutive frames of one flow. The second step takes a job, which is a list of runs, and forwards it.
 * native/src/base/batch.h has a picture.
 *
 * Ref: docs/design/datapath.md#workers.
 */
#ifndef WEFT_WORKERS_H
#define WEFT_WORKERS_H

#include "weft_datapath.h"

/* ---- flow queues: only one thread at a time may call the wn_queues_ functions --------------------------------- */
typedef struct wn_queues wn_queues;
/* A run holds consecutive frames of one flow. The functions take and return lists of runs; NULL is the empty list. */
typedef struct wn_run wn_run;

/* Create flow queues that hold `limit` bytes in total, and count their drops in `dp`. `seed` varies the flow hash. */
wn_queues *wn_queues_new(wn_datapath *dp, size_t limit, uint64_t seed);
/* Free the queues. `dp` must still exist, because the fragments of incomplete datagrams are counted as dropped. */
void wn_queues_free(wn_queues *queues);
/* Make runs of a batch's frames. Call this before wn_lookup for captured frames, and after wn_decap
 * for received ones. */
wn_run *wn_runs_copy(wn_queues *queues, const wn_batch *batch);
/* Replace the contents of a batch by either the received or the captured frames of a job. Return their number. */
int wn_runs_load(wn_run *job, wn_batch *batch, int received);
/* Mark runs that were read from an overloaded source. The kernel may have dropped frames in between theirs. */
void wn_runs_mark_gaps(wn_run *runs);
/* Set the link by which the runs of a job were sent, for tests and fuzzing. A link is the TCP stream or the separate
 * sockets of one neighbour, and has a number of 1 or higher. */
void wn_runs_set_link(wn_run *job, uint16_t link);
void wn_queues_add(wn_queues *queues, wn_run *runs, uint64_t now_ns);
/* Take the runs that are due next, as a job. Their flows get no further turn until wn_queues_finish. */
wn_run *wn_queues_take(wn_queues *queues, uint64_t now_ns);
void wn_queues_finish(wn_queues *queues, wn_run *job);
/* Limit the jobs of a link's flows to `bytes`. With 0, these flows wait until the limit is raised. */
void wn_queues_throttle(wn_queues *queues, uint16_t link, uint32_t bytes);
size_t wn_queues_bytes(const wn_queues *queues);

/* ---- workers -------------------------------------------------------------------------------------------------- */
typedef struct wn_workers wn_workers;
#define WN_WORKERS_MAX 64
#define WN_TAP_QUEUES_MAX 16
/* The numbers of the sources. The UDP sockets come first, with the numbers WN_IPV4 and WN_IPV6. */
enum { WN_SOURCE_PORT = 2, WN_SOURCE_STREAMS = 3, WN_SOURCE_TAP_QUEUES = 4, WN_SOURCES = 20 };
typedef struct wn_workers_settings {
    int port_fd;
    int kind;           /* WN_PORT_ */
    uint32_t gso_types; /* mask of the WN_COALESCE_ types that the port accepts */
    wn_sockets sockets;
    uint32_t workers;     /* maximum number of running workers */
    uint32_t queue_bytes; /* limit of the flow queues */
    uint32_t n_tap_queues;
    int tap_queues[16]; /* extra TAP queues with the port's frames; not read until the port has been drained once */
} wn_workers_settings;
/* Start the first worker; more start when there is work for them. On failure, return NULL and set errno. */
wn_workers *wn_workers_start(wn_datapath *dp, const wn_workers_settings *settings);
/* Change the maximum number of running workers. */
void wn_workers_set_limit(wn_workers *workers, uint32_t limit);
/* Return the number of workers that have been started. */
uint32_t wn_workers_started(wn_workers *workers);
/* Return an eventfd that is readable when there are events or errors, or when another worker has started. */
int wn_workers_fd(const wn_workers *workers);
/* Replace the contents of a batch by the oldest pending events, and return their number. */
int wn_workers_take_events(wn_workers *workers, wn_batch *batch);
/* Return and clear the errno with which reading a source has failed; 0 if there is none. The workers do not read that
 * source again until wn_workers_resume. */
int wn_workers_take_error(wn_workers *workers, int source);
void wn_workers_resume(wn_workers *workers, int source);
/* Forward the frames that are left in the flow queues and the TAP queues, and wait until all threads have ended. The
 * TAP queues must not get any new frames. */
void wn_workers_stop(wn_workers *workers);
void wn_workers_free(wn_workers *workers);
/* Pause the workers between two steps until wn_workers_release. A change that takes several calls is then atomic for
 * the workers. */
void wn_workers_hold(wn_datapath *dp);
void wn_workers_release(wn_datapath *dp);

/* ---- the BPF programs that spread the port's frames over the TAP queues --------------------------------------- */
typedef struct wn_spread wn_spread;
/* Load the programs. On failure, return NULL and set errno. */
wn_spread *wn_spread_new(void);
void wn_spread_free(wn_spread *spread);
/* Return the descriptor of a program: the one for the egress of the router's port, or the one for
 * TUNSETSTEERINGEBPF. */
int wn_spread_hook(const wn_spread *spread);
int wn_spread_steering(const wn_spread *spread);
/* Make the egress program redirect frames to this interface. With 0, the frames stay on the port. */
void wn_spread_to(wn_spread *spread, uint32_t ifindex);

#endif
