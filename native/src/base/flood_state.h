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

typedef struct wn_floods {
    /* under the datapath's lock */
    wn_flood_settings settings;
    wn_receiver *receivers;
    size_t n_receivers;
    bool all_known;               /* every other peer takes directed frames */
    uint8_t epochs[WN_PEERS_MAX]; /* changes with a peer's connection or path */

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
} wn_floods;

#endif
