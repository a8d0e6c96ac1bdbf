/* weft_echoes.h - checks the liveness of links by echo requests (docs/protocol/echoes.md). Included by weft_native.h.
 *
 * Unless noted otherwise, only the main loop's thread may call these functions.
 */
#ifndef WEFT_ECHOES_H
#define WEFT_ECHOES_H

#include <stddef.h>
#include <stdint.h>

#include "weft_datapath.h"

/* Must equal the value in fast_maps.h. */
#define WN_ECHO_LEN 32
/* The usual interval between two ticks (calls of wn_echoes_tick), and the shorter one while a request is repeated. */
#define WN_ECHO_TICK_MS 250
#define WN_ECHO_RETRY_MS 100

/* Frames up to this length pass any path, so they are no reason to probe the path's MTU. */
#define WN_LONG_FRAME_LEN 512

/* A link is identified by a forwarder, which sends datagrams to one peer, and by one of these overlays. */
enum { WN_BY_SLEEVE = 0, WN_BY_VXLAN = 1, WN_OVERLAYS = 2 };
enum { WN_LINK_UNKNOWN = 0, WN_LINK_ALIVE = 1, WN_LINK_SILENT = 2, WN_LINK_HELD = 3 };

/* Start to watch a link whose echoes have this UID. If the link is watched already, its state is reset. */
int wn_link_watch(wn_datapath *dp, uint16_t forwarder, int overlay, uint64_t uid);
int wn_link_unwatch(wn_datapath *dp, uint16_t forwarder, int overlay);
/* Set whether a forwarder's sleeve is probed even while it has no frames. */
int wn_link_set_transit(wn_datapath *dp, uint16_t forwarder, int is_transit);
/* Probe both links of a forwarder at the next tick, and shorten their time-out. Any thread may call this. */
int wn_link_suspect(wn_datapath *dp, uint16_t forwarder);
/* Hold a forwarder's sleeve down, that is, keep frames off it: for `hold_ms`, and after that until a response arrives.
 * This replaces any hold-down in progress. */
int wn_link_hold(wn_datapath *dp, uint16_t forwarder, uint32_t hold_ms);
typedef struct wn_link_status {
    uint32_t state;        /* WN_LINK_ */
    uint32_t silences;     /* number of times that the link was declared silent */
    uint32_t flaps;        /* number of those times that were recent */
    uint32_t rtt_us;       /* median round-trip time of the sleeve's last echoes; 0: no sample */
    int32_t loss_permille; /* loss of the recent echoes; -1: too few samples */
    int32_t quiet_ms;      /* time since the last response; -1: there was no response */
    uint8_t is_lossy;
    uint8_t is_left; /* the link is bypassed only because of its loss; `state` is then WN_LINK_HELD */
    uint8_t is_idle; /* both ends have reported that neither link of the forwarder has frames */
} wn_link_status;
int wn_link_get_status(const wn_datapath *dp, uint16_t forwarder, int overlay, wn_link_status *out);
/* Return 1 if frames above WN_LONG_FRAME_LEN may have been sent to a forwarder's peer since the last call, else 0. The
 * forwarder need not be watched. If it is watched, wn_echoes_tick reports the first such frame as a change of state. */
int wn_link_take_long(wn_datapath *dp, uint16_t forwarder);

/* Update the state of all watched links, and send the requests that are due. Requests for the sleeve become the
 * batch's messages; those for VXLAN are sent on the packet socket `vxlan_fd`. Store the forwarders whose state has
 * changed in `changed`, which has WN_FORWARDERS_MAX elements. Return their number, plus WN_MORE if the next tick is
 * due after WN_ECHO_RETRY_MS. */
int wn_echoes_tick(wn_datapath *dp, wn_batch *batch, int vxlan_fd, uint16_t *changed);
/* Fill the batch with echo requests which announce that this router pauses for a handover. */
void wn_echoes_announce_pause(wn_datapath *dp, wn_batch *batch);
/* Use `now_us` instead of the monotonic clock, for simulations. */
void wn_echoes_set_clock(wn_datapath *dp, uint64_t now_us);

#endif
