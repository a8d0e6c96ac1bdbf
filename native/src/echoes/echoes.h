/* echoes.h - functions that the files of this directory share, or that other directories call. */
#ifndef WN_ECHOES_H
#define WN_ECHOES_H

#include "base/datapath.h"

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

/* echoes.c. Return true if a special frame is an echo request or response. */
bool wn_is_echo(const uint8_t *frame, uint32_t len);
/* Handle an echo from the sleeve, with the read lock. Return true if the frame has become a response to send back. */
bool wn_echo_take(wn_datapath *dp, uint16_t forwarder, uint8_t *frame);

#endif
