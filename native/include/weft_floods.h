/* weft_floods.h - frames for groups that go only to the hosts concerned (docs/protocol/floods.md).
 * Included by weft_native.h. */
#ifndef WEFT_FLOODS_H
#define WEFT_FLOODS_H

#include <stddef.h>
#include <stdint.h>

#include "weft_datapath.h"

/* A frame with more receivers is flooded. */
#define WN_RECEIVERS_MAX 32
#define WN_MEMBERSHIPS_MAX 4096
#define WN_CLAIMS_MAX 64

/* ---- the table of receivers; see floods/receivers.c ------------------------------------------------------ */
/* An entry is a kind (1 byte), a key (16) and a peer's name (6). IPv4 addresses are in their mapped form. */
#define WN_RECEIVER_LEN 23
enum {
    WN_RECEIVER_PEER = 1,    /* no key: the peer takes directed frames */
    WN_RECEIVER_LAN = 2,     /* no key: it gets every request for an address */
    WN_RECEIVER_ALL = 3,     /* no key: it gets every group */
    WN_RECEIVER_GROUP = 4,   /* it listens to the groups whose addresses end in the key's last four bytes */
    WN_RECEIVER_ADDRESS = 5, /* it uses this address */
    WN_RECEIVER_TOKEN = 6    /* it owns the ring from this address on */
};
/* Remove entries, or with `replace` all, and add others. Both lists ascend strictly, else: WN_ERR_RANGE, and no change.
 * Only one thread may call this. */
int wn_receivers_update(wn_datapath *dp, int replace, const uint8_t *removed, size_t removed_len, const uint8_t *added,
                        size_t added_len);

typedef struct wn_flood_settings {
    uint8_t enabled;   /* 0: every frame for a group is flooded */
    uint8_t multicast; /* multicast goes only to its listeners */
    uint8_t snoops;    /* peers rely on our list of groups */
    uint8_t has_prefix;
    uint8_t prefix[12];    /* of the ring's IPv6 addresses */
    uint8_t mac_prefix[3]; /* of the MAC addresses that this host derives from addresses */
    uint32_t first, last;  /* the ring's range, in host order */
    uint32_t floods_per_s; /* of requests for addresses; 0: no limit */
} wn_flood_settings;
void wn_floods_set(wn_datapath *dp, const wn_flood_settings *settings);
/* Set the time by which duplicates are recognised, for a simulation with one thread. 0: use the system's clock. */
void wn_floods_set_clock(wn_datapath *dp, uint64_t now_ms);
/* Write to this eventfd when memberships have changed, or addresses were claimed. -1: to none. */
void wn_floods_watch(wn_datapath *dp, int fd);
/* Take the addresses of our space that were used with another MAC address than the derived one; `out` has
 * WN_CLAIMS_MAX elements. Returns their number. */
size_t wn_claims_take(wn_datapath *dp, uint32_t *out);

/* ---- listeners on our bridge; see floods/snoop.c --------------------------------------------------------- */
typedef struct wn_membership {
    uint32_t group; /* the last four bytes of its address, in host order */
    uint8_t mac[6];
    uint8_t left; /* the listener has left; see wn_snoop_sweep */
} wn_membership;
enum {
    WN_SNOOP_ROUTER = 1,  /* a multicast router is on the bridge */
    WN_SNOOP_OVERFLOW = 2 /* some memberships did not fit */
};
/* Copy the memberships; `out` has WN_MEMBERSHIPS_MAX elements. Sets *flags to WN_SNOOP_ bits. Returns their number. */
size_t wn_snoop_read(wn_datapath *dp, wn_membership *out, uint32_t *flags, uint32_t now_s);
/* Add a membership that another router has learned. */
void wn_snoop_add(wn_datapath *dp, const wn_membership *membership, uint32_t now_s);
/* Remove the memberships that have ended, after the responses to queries that began at `queried_s`. */
void wn_snoop_sweep(wn_datapath *dp, uint32_t queried_s, uint32_t now_s);

#endif
