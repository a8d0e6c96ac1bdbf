/* flood_state.h - the part of the datapath's layout that belongs to floods/. */
#ifndef WN_FLOOD_STATE_H
#define WN_FLOOD_STATE_H

#include "batch.h"

#define WN_REQUEST_SLOTS 16384u
#define WN_SENDER_SLOTS 256u
#define WN_SIGHTING_SLOTS 4096u
#define WN_RARP_BITS 262144u
#define WN_CONTESTED_SLOTS 4096u

typedef struct wn_receiver {
    uint8_t kind;
    wn_addr key;
    uint8_t name[WN_NAME_LEN];
} wn_receiver;

/* A token bucket that counts what was taken, so that it begins full. */
typedef struct wn_budget {
    uint32_t spent;
    uint32_t at_s;
} wn_budget;

/* The peer at which an address was last used, unless that is as the ring says. */
typedef struct wn_sighting {
    wn_addr addr;
    uint16_t peer;
} wn_sighting;

typedef struct wn_member {
    wn_membership of;
    uint32_t reported_s;
    bool in_use;
} wn_member;

/* The flooded frames of the last moment; floods/duplicates.c. */
#define WN_DUPLICATE_BUCKETS 4096u
#define WN_DUPLICATE_WAYS 8u
#define WN_DUPLICATE_SENDERS 4u

typedef struct wn_frame_key {
    uint32_t tag;      /* of the hash; 0: never used */
    uint32_t burst_ms; /* when the latest burst of equal frames began */
} wn_frame_key;

typedef struct wn_copy_count {
    uint16_t ingress; /* the forwarder plus 1; 0: none */
    uint16_t count;
    uint16_t seen_ms;
} wn_copy_count;

typedef struct wn_copies {
    uint16_t delivered;
    uint16_t before_burst; /* delivered before the latest burst */
    uint16_t unforwarded;  /* delivered in that burst, and not passed on */
    wn_copy_count from[WN_DUPLICATE_SENDERS];
} wn_copies;

typedef struct wn_duplicates {
    wn_frame_key keys[WN_DUPLICATE_BUCKETS][WN_DUPLICATE_WAYS];
    wn_copies copies[WN_DUPLICATE_WAYS][WN_DUPLICATE_BUCKETS]; /* by way, so that low rates touch few pages */
} wn_duplicates;

typedef struct wn_floods {
    /* under the datapath's lock */
    wn_flood_settings settings;
    wn_receiver *receivers;
    size_t n_receivers;
    bool all_known;                      /* every other peer takes directed frames */
    uint8_t epochs[WN_PEERS_MAX];        /* changes with a peer's connection or path */
    bool took_directed[WN_PEERS_MAX];    /* the peer has had an entry that says so */
    uint16_t unlisted[WN_RECEIVERS_MAX]; /* such peers that have none now, as while their control restarts */
    uint32_t n_unlisted;

    /* under fdb_lock */
    int fd;
    bool notified; /* fd was written since the last wn_snoop_read */
    uint32_t retry_until_s[WN_REQUEST_SLOTS];
    wn_budget budget, sender_budgets[WN_SENDER_SLOTS];
    wn_sighting sightings[WN_SIGHTING_SLOTS];
    uint32_t claims[WN_CLAIMS_MAX], n_claims;
    bool contested[WN_CONTESTED_SLOTS]; /* by derived link-local address: another host has probed or used it */
    wn_member members[WN_MEMBERSHIPS_MAX];
    uint32_t refused_s; /* when a membership last did not fit; 0: all did */
    uint32_t router_until_s, remote_router_until_s;
    uint32_t rarp_minute;
    uint8_t rarp_sent[WN_RARP_BITS / 8];
    uint64_t simulated_ms; /* see wn_floods_set_clock */
    wn_duplicates duplicates;
} wn_floods;

#endif
