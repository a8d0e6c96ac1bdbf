/* weft_echoes.h - liveness of links by echo requests (docs/protocol/echoes.md). Included by weft_native.h.
 *
 * Only the main loop's thread may call these functions.
 */
#ifndef WEFT_ECHOES_H
#define WEFT_ECHOES_H

#include <stddef.h>
#include <stdint.h>

#include "weft_datapath.h"

/* As in fast_maps.h. */
#define WN_ECHO_LEN 32
/* The interval of ticks, and the shorter one while a request has to be repeated. */
#define WN_ECHO_TICK_MS 250
#define WN_ECHO_RETRY_MS 100

/* Shorter frames pass any path, so they are no reason to test its MTU. */
#define WN_LONG_FRAME_LEN 512

/* A link is a forwarder together with one of these overlays. */
enum { WN_BY_SLEEVE = 0, WN_BY_VXLAN = 1, WN_OVERLAYS = 2 };
enum { WN_LINK_UNKNOWN = 0, WN_LINK_ALIVE = 1, WN_LINK_SILENT = 2, WN_LINK_HELD = 3 };

/* Begin to watch a link whose echoes have this UID. A link that is watched already begins anew. */
int wn_link_watch(wn_datapath *dp, uint16_t forwarder, int overlay, uint64_t uid);
int wn_link_unwatch(wn_datapath *dp, uint16_t forwarder, int overlay);
/* Say whether a forwarder's sleeve is probed also while it has no frames. */
int wn_link_set_transit(wn_datapath *dp, uint16_t forwarder, int is_transit);
/* Probe both links of a forwarder at the next tick, with the shorter time-out. Any thread may call this. */
int wn_link_suspect(wn_datapath *dp, uint16_t forwarder);
/* Hold a forwarder's sleeve down for this long, in place of any other hold-down, and then until a response. */
int wn_link_hold(wn_datapath *dp, uint16_t forwarder, uint32_t hold_ms);
typedef struct wn_link_status {
    uint32_t state;        /* WN_LINK_ */
    uint32_t silences;     /* how often the link was given up */
    uint32_t flaps;        /* the recent ones of them */
    uint32_t rtt_us;       /* median of the sleeve's last echoes; 0: there was none */
    int32_t loss_permille; /* of the recent echoes; -1: there were too few */
    int32_t quiet_ms;      /* since the last response; -1: there was none */
    uint8_t is_lossy;
    uint8_t is_left; /* for its loss alone; the state is then WN_LINK_HELD */
    uint8_t is_idle; /* both ends have said that neither of the forwarder's links has frames */
} wn_link_status;
int wn_link_get_status(const wn_datapath *dp, uint16_t forwarder, int overlay, wn_link_status *out);
/* Return 1 if long frames may have been sent to a forwarder's peer since the last call, else 0. The forwarder need not
 * be watched; if it is, the first such frame counts as a change of its state. */
int wn_link_take_long(wn_datapath *dp, uint16_t forwarder);

/* Advance all links. The requests for the sleeve become the batch's messages; those for VXLAN leave by the packet
 * socket `vxlan_fd`. Stores the forwarders with a new state in `changed`, which has WN_FORWARDERS_MAX elements.
 * Returns their number, plus WN_MORE if the next tick is due after WN_ECHO_RETRY_MS. */
int wn_echoes_tick(wn_datapath *dp, wn_batch *batch, int vxlan_fd, uint16_t *changed);
/* Make the batch's messages requests which announce that this router pauses for a handover. */
void wn_echoes_announce_pause(wn_datapath *dp, wn_batch *batch);
/* Replace the monotonic clock by this time, for simulations. */
void wn_echoes_set_clock(wn_datapath *dp, uint64_t now_us);

#endif
