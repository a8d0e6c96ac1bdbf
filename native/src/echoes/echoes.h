/* echoes.h - functions that the files of this directory share, or that other directories call. */
#ifndef WN_ECHOES_H
#define WN_ECHOES_H

#include "base/datapath.h"

#include <time.h>

/* The state of one call of wn_echoes_tick. */
typedef struct wn_tick {
    wn_datapath *dp;
    wn_batch *batch;
    const wn_fast *fast;
    int vxlan_fd;
    uint64_t now_ms;
    uint64_t before_ms; /* the previous tick */
    uint32_t overload_ms;
    bool retries;
    bool needs_witnesses;
} wn_tick;

/* Return the time of the monotonic clock, or the time that wn_echoes_set_clock has set. */
static inline uint64_t wn_echoes_clock_us(const wn_datapath *dp)
{
    struct timespec now;
    if (dp->echoes.clock_us)
        return dp->echoes.clock_us;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (uint64_t)now.tv_sec * 1000000u + (uint64_t)now.tv_nsec / 1000u;
}

/* Return the WN_LINK_ state of a link. A live link that is bypassed for its loss counts as WN_LINK_HELD. */
static inline uint32_t wn_link_state(const wn_link *link)
{
    return link->is_left && link->detector.state == WN_LINK_ALIVE ? WN_LINK_HELD : link->detector.state;
}

/* detector.c. Note the last and the longest round trip since the previous tick, before wn_detector_tick. */
void wn_detector_measured(wn_detector *d, uint32_t last_ms, uint32_t longest_ms);
/* Note the time of a tick. Return what an overload of this host adds to each time-out. */
uint32_t wn_overload_tick(wn_overload *overload, uint64_t now_ms);
/* Advance a detector by the WN_SIGN_ of a tick. Return true if a request is to be sent. */
bool wn_detector_tick(wn_detector *d, uint8_t signs, uint32_t overload_ms, uint64_t now_ms);
/* Return true if a response is late, and the verdict still open. */
bool wn_detector_is_overdue(const wn_detector *d);
/* Return true if the link is silent, or more than half way there. */
bool wn_detector_misses(const wn_detector *d);

/* Return the time after which a request counts as lost. */
uint32_t wn_detector_wait_ms(const wn_detector *d);

/* loss.c. What is to blame for lost requests: the link, our own frames that fill it, or a pause of either end. */
typedef enum wn_blame { WN_BLAME_LINK, WN_BLAME_LOAD, WN_BLAME_PAUSE } wn_blame;
void wn_loss_asked(wn_loss *loss, uint64_t now_ms);
/* Count the responses since the previous tick, and the requests that have had none for `wait_ms`. */
void wn_loss_tick(wn_loss *loss, uint32_t responses, wn_blame blame, uint32_t wait_ms, uint64_t now_ms);
/* Take over the peer's verdict that the link is lossy, if our own count suggests it too. */
void wn_loss_concur(wn_loss *loss);
/* Drop the verdict and the evidence for it. */
void wn_loss_forget(wn_loss *loss);
/* Return true if the verdict is open, so that more requests are needed. */
bool wn_loss_is_open(const wn_loss *loss);
/* Return true if the link has proved to lose little, since its credit was last set to 0. */
bool wn_loss_is_clean(const wn_loss *loss);
/* Return the lost share of the recent echoes; -1 if there were too few. */
int32_t wn_loss_permille(const wn_loss *loss);

/* witnesses.c. Add a forwarder to the witnesses, if it is a connection's and has one of the lowest tags. */
void wn_witness_offer(wn_datapath *dp, uint16_t forwarder);
/* Return the tag of the next witness with a clean link, for a request on a lossy one; 0 if there is none. */
uint32_t wn_witness_next(const wn_datapath *dp, wn_liveness *lossy);
/* Return true if the witness that the peer has named promises a better route than the forwarder's own link. */
bool wn_witness_agrees(const wn_datapath *dp, uint16_t forwarder, uint32_t tag);

/* messages.c. Return true if a special frame is an echo request or response. */
bool wn_is_echo(const uint8_t *frame, uint32_t len);
/* Handle an echo from the sleeve, with the read lock. Return true if the frame has become a response to send back. */
bool wn_echo_take(wn_datapath *dp, uint16_t forwarder, uint8_t *frame);
/* Send an echo request on one link of a forwarder. */
void wn_echo_request(const wn_tick *t, uint16_t forwarder, int overlay);
/* Add an echo request to the batch that announces a pause of this router to a neighbour. */
void wn_echo_send_pause(wn_datapath *dp, wn_batch *batch, uint16_t forwarder);

/* tick.c. Return the median of the recent round-trip times; 0 if there is no sample. */
uint32_t wn_median_rtt_us(const wn_liveness *live);
/* Return true if a long frame may have been sent to the neighbour since the last wn_link_take_long. */
bool wn_has_sent_long(const wn_fast *fast, const wn_forwarder *f);
/* Make the next tick ignore what the kernel has counted so far on a forwarder's VXLAN link. */
void wn_skip_kernel_counts(const wn_fast *fast, wn_forwarder *f);

#endif
