/* fast.h - types and functions that fast.c shares with the FDB and with io/upcalls.c. */
#ifndef WN_FAST_H
#define WN_FAST_H

#include "base/datapath.h"
#include "fast_load.h"

struct wn_fast {
    int maps[WN_FAST_MAPS];
    int programs[6];
    struct wn_fast_count *counts; /* the map's memory, by peer index: each tick of the echoes reads it */
    uint32_t port;                /* interface index */
    struct {
        uint8_t known;
        uint8_t name[WN_NAME_LEN];
    } owners[WN_SHORT_IDS]; /* of short IDs */
};

/* Copy a new or changed FDB entry to the kernel; or remove an entry there. */
void wn_fast_learn(const wn_fast *fast, const uint8_t mac[WN_MAC_LEN], uint16_t peer);
void wn_fast_forget(const wn_fast *fast, const uint8_t mac[WN_MAC_LEN]);
/* Return the time at which the kernel last forwarded a frame from this address, s; 0: never. */
uint32_t wn_fast_seen(const wn_fast *fast, const uint8_t mac[WN_MAC_LEN]);
/* Update the kernel's index of peers by name, which pings need. Each argument may be NULL. */
void wn_fast_set_names(const wn_fast *fast, const wn_tables *old, const wn_tables *tables);

#endif
