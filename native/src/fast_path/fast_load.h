/* fast_load.h - numbers the BPF maps. The generated headers (*_bpf.h) refer to a program's maps by these numbers. */
#ifndef WN_FAST_LOAD_H
#define WN_FAST_LOAD_H

#include <stdint.h>

enum {
    WN_MAP_MACS,
    WN_MAP_PEERS,
    WN_MAP_COUNTS,
    WN_MAP_SETTINGS,
    WN_MAP_PROGRAMS,
    WN_MAP_GUARDED,
    WN_MAP_ECHOES,
    WN_MAP_METERS,
    WN_FAST_MAPS
};
/* The flow cache uses these maps in addition to those of the fast path. */
enum {
    WN_MAP_FLOWS = WN_FAST_MAPS,
    WN_MAP_CANDIDATES,
    WN_MAP_REPORTS,
    WN_MAP_PORTS,
    WN_MAP_UPLINKS,
    WN_MAP_CACHE,
    WN_MAP_HOOKS,
    WN_MAP_HINTS,
    WN_FLOWS_MAPS
};
/* spread.bpf.c uses this map, and its own instance of WN_MAP_PROGRAMS. */
enum { WN_MAP_TAP = WN_FLOWS_MAPS, WN_MAPS };

/* A use of a map in a program: the instruction at index `at` loads the map's address. */
typedef struct wn_bpf_use {
    uint16_t at;
    uint16_t map;
} wn_bpf_use;

#endif
