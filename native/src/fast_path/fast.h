/* fast.h - declares the fast path's state, and the functions by which the FDB and the tables update the BPF maps. */
#ifndef WN_FAST_H
#define WN_FAST_H

#include "base/datapath.h"
#include "fast_load.h"

struct wn_fast {
    int maps[WN_FAST_MAPS];
    int programs[6];
    struct wn_fast_count *counts; /* WN_MAP_COUNTS, by peer index; mmapped, since wn_echoes_tick reads it often */
    uint32_t port;                /* interface index of the router's bridge port */
    struct {
        uint8_t known;
        uint8_t name[WN_NAME_LEN];
    } owners[WN_SHORT_IDS]; /* the peer that owns each short ID */
};

/* Copy a new or changed FDB entry to the kernel, or remove an entry from the kernel. */
void wn_fast_learn(const wn_fast *fast, const uint8_t mac[WN_MAC_LEN], uint16_t peer);
void wn_fast_forget(const wn_fast *fast, const uint8_t mac[WN_MAC_LEN]);
/* Return the time in seconds at which the kernel last forwarded a frame from this address; 0 if it never has. */
uint32_t wn_fast_seen(const wn_fast *fast, const uint8_t mac[WN_MAC_LEN]);
/* Update the kernel's map from peer names to peer indices, which pings need. Each argument may be NULL. */
void wn_fast_set_names(const wn_fast *fast, const wn_tables *old, const wn_tables *tables);

#endif
