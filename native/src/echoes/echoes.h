/* echoes.h - declares the functions that monitor links by echo requests. Ref: docs/protocol/echoes.md.
 *
 * A link is one overlay, the sleeve or VXLAN, to one peer. A periodic tick (tick.c) evaluates each link in two ways:
 * detector.c finds out whether it is silent, and loss.c whether it is lossy. Frames leave a lossy link only if a detour
 * promises to be better; witnesses.c tests that by probing other neighbours, the witnesses. base/echo_state.h has the
 * state, and the signs (WN_SIGN_) that record events between two ticks.
 */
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
    uint64_t before_ms;   /* the time of the previous tick */
    uint32_t overload_ms; /* the result of wn_overload_tick */
    bool retries;         /* some link needs the next tick after only WN_ECHO_RETRY_MS */
    bool needs_witnesses; /* some sleeve is suspected of being lossy */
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

/* detector.c. Record the last and the longest round-trip time since the previous tick, before wn_detector_tick. */
void wn_detector_measured(wn_detector *d, uint32_t last_ms, uint32_t longest_ms);
/* Record the time of a tick. Return the milliseconds that an overload of this host adds to each time-out. */
uint32_t wn_overload_tick(wn_overload *overload, uint64_t now_ms);
/* Advance a detector by one tick, given the WN_SIGN_ bits since the last tick. Return true if a request is due. */
bool wn_detector_tick(wn_detector *d, uint8_t signs, uint32_t overload_ms, uint64_t now_ms);
/* Return true if a response is overdue, but the link has not been declared silent yet. */
bool wn_detector_is_overdue(const wn_detector *d);
/* Return true if the link is silent, or has waited for a response for its round-trip time plus 0.6 s. */
bool wn_detector_misses(const wn_detector *d);

/* Return the time after which a request counts as lost. */
uint32_t wn_detector_wait_ms(const wn_detector *d);

/* loss.c. The presumed cause of lost requests: the link itself, saturation by our frames, or a router's pause. */
typedef enum wn_blame { WN_BLAME_LINK, WN_BLAME_LOAD, WN_BLAME_PAUSE } wn_blame;
/* Record that a request was sent. */
void wn_loss_asked(wn_loss *loss, uint64_t now_ms);
/* Count the responses since the previous tick, and mark the requests that have waited for `wait_ms` as overdue. */
void wn_loss_tick(wn_loss *loss, uint32_t responses, wn_blame blame, uint32_t wait_ms, uint64_t now_ms);
/* Adopt the peer's finding that the link is lossy, if our own counts already make the link suspect. */
void wn_loss_concur(wn_loss *loss);
/* Reset the link to neither lossy nor suspect, and clear the sum that counts its losses (`points`). */
void wn_loss_forget(wn_loss *loss);
/* Return true if the link is not lossy but has had recent losses, so that more requests are needed to decide. */
bool wn_loss_is_open(const wn_loss *loss);
/* Return true if the link is clean: it has proved to lose little since its `credit` was last set to 0. */
bool wn_loss_is_clean(const wn_loss *loss);
/* Return the share of the recent echoes that were lost, in thousandths; -1 if there are too few samples. */
int32_t wn_loss_permille(const wn_loss *loss);

/* witnesses.c. Add a forwarder to the witnesses, if it belongs to a connection and its tag is among the lowest. The
 * tag is the last four bytes of the peer's name. */
void wn_witness_offer(wn_datapath *dp, uint16_t forwarder);
/* Return the tag of the next witness whose link is clean, to be named in a request on a lossy link; 0 if none is. */
uint32_t wn_witness_next(const wn_datapath *dp, wn_liveness *lossy);
/* Return true if a detour promises to beat the forwarder's link, given the witness that the peer has named. */
bool wn_witness_agrees(const wn_datapath *dp, uint16_t forwarder, uint32_t tag);

/* messages.c. Return true if a special frame is an echo request or response. */
bool wn_is_echo(const uint8_t *frame, uint32_t len);
/* Handle an echo that has arrived on the sleeve. A request is turned into its response in place, and the result is then
 * true: the caller must send the frame back. The caller holds the read lock. */
bool wn_echo_take(wn_datapath *dp, uint16_t forwarder, uint8_t *frame);
/* Send an echo request on one link of a forwarder. */
void wn_echo_request(const wn_tick *t, uint16_t forwarder, int overlay);
/* Add an echo request to the batch that announces a pause of this router to a neighbour. */
void wn_echo_send_pause(wn_datapath *dp, wn_batch *batch, uint16_t forwarder);

/* tick.c. Return the median of the recent round-trip times; 0 if there is no sample. */
uint32_t wn_median_rtt_us(const wn_liveness *live);
/* Return true if a long frame may have been sent to the neighbour since the last wn_link_take_long. */
bool wn_has_sent_long(const wn_fast *fast, const wn_forwarder *f);
/* Make the next tick ignore the frames and echoes that the kernel has counted so far on a forwarder's VXLAN link. */
void wn_skip_kernel_counts(const wn_fast *fast, wn_forwarder *f);

#endif
