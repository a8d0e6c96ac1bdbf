/* flood_state.h - the datapath's state for limiting floods and suppressing duplicates. The code is in floods/. */
#ifndef WN_FLOOD_STATE_H
#define WN_FLOOD_STATE_H

#include "batch.h"

#define WN_REQUEST_SLOTS 16384u
#define WN_SENDER_SLOTS 256u
#define WN_SIGHTING_SLOTS 4096u
#define WN_RARP_BITS 262144u

typedef struct wn_receiver {
    uint8_t kind;
    wn_addr key;
    uint8_t name[WN_NAME_LEN];
} wn_receiver;

/* A token bucket. It counts the tokens that were spent, so a zeroed bucket is full. */
typedef struct wn_budget {
    uint32_t spent;
    uint32_t at_s;
} wn_budget;

/* The peer that last used an IP address, if that is not its owner in IPAM's ring; see floods/sightings.c. */
typedef struct wn_sighting {
    wn_addr addr;
    uint16_t peer;
} wn_sighting;

/* The table of recently flooded frames, by which duplicates are detected; see floods/duplicates.c. */
#define WN_DUPLICATE_BUCKETS 4096u
#define WN_DUPLICATE_WAYS 8u
#define WN_DUPLICATE_SENDERS 4u

typedef struct wn_frame_key {
    uint32_t tag;      /* part of the frame's hash; 0: the entry has never been used */
    uint32_t burst_ms; /* start time of the latest burst of identical frames */
} wn_frame_key;

typedef struct wn_copy_count {
    uint16_t ingress; /* 1 + the forwarder by which the copies arrive; 0: unused */
    uint16_t count;
    uint16_t seen_ms;
} wn_copy_count;

typedef struct wn_copies {
    uint16_t delivered;
    uint16_t before_burst; /* number of copies delivered before the latest burst */
    uint16_t unforwarded;  /* number of copies delivered in the latest burst, but not yet forwarded */
    wn_copy_count from[WN_DUPLICATE_SENDERS];
} wn_copies;

typedef struct wn_duplicates {
    wn_frame_key keys[WN_DUPLICATE_BUCKETS][WN_DUPLICATE_WAYS];
    /* The first index is the position within a bucket, so that a low rate of frames touches few pages. */
    wn_copies copies[WN_DUPLICATE_WAYS][WN_DUPLICATE_BUCKETS];
} wn_duplicates;

typedef struct wn_floods {
    /* Protected by wn_datapath.lock: */
    wn_flood_settings settings;
    wn_receiver *receivers;
    size_t n_receivers;
    uint8_t epochs[WN_PEERS_MAX]; /* incremented when a peer's connection or path changes */

    /* Protected by fdb_lock: */
    uint32_t retry_until_s[WN_REQUEST_SLOTS];
    wn_budget budget, sender_budgets[WN_SENDER_SLOTS];
    wn_sighting sightings[WN_SIGHTING_SLOTS];
    uint32_t rarp_minute;
    uint8_t rarp_sent[WN_RARP_BITS / 8];
    uint64_t running_ms;     /* when the router was last seen running; 0 before the first tick of the echoes */
    uint64_t stale_until_ms; /* until this time, received floods may have waited for a frozen router */
    uint64_t simulated_ms;   /* see wn_floods_set_clock */
    wn_duplicates duplicates;
} wn_floods;

#endif
