/* weft_floods.h - sends broadcast and multicast frames only to the hosts that need them, instead of flooding them.
 * Included by weft_native.h.
 *
 * A frame that is sent to selected peers, and marked so that they do not flood it further, is a directed frame. The
 * ring is IPAM's table of which peer owns which part of the allocation range. Ref: docs/protocol/floods.md.
 */
#ifndef WEFT_FLOODS_H
#define WEFT_FLOODS_H

#include <stddef.h>
#include <stdint.h>

#include "weft_datapath.h"

/* Maximum number of peers that get their own copy of a frame. A frame with more receivers is flooded. */
#define WN_RECEIVERS_MAX 32
#define WN_MEMBERSHIPS_MAX 4096
#define WN_CLAIMS_MAX 64

/* ---- the table of receivers; see floods/receivers.c ------------------------------------------------------ */
/* An entry consists of a kind (1 byte), a key (16) and a peer's name (6). IPv4 addresses are IPv4-mapped. */
#define WN_RECEIVER_LEN 23
enum {
    WN_RECEIVER_PEER = 1,    /* no key: the peer accepts directed frames */
    WN_RECEIVER_LAN = 2,     /* no key: the peer gets every ARP request and neighbour solicitation */
    WN_RECEIVER_ALL = 3,     /* no key: the peer gets the frames of every multicast group */
    WN_RECEIVER_GROUP = 4,   /* the peer listens to the groups whose addresses end in the key's last four bytes */
    WN_RECEIVER_ADDRESS = 5, /* the peer uses the address in the key */
    WN_RECEIVER_TOKEN = 6    /* the peer owns the part of the ring that begins at the address in the key */
};
/* Remove the entries in `removed`, or all entries if `replace` is set, and add the entries in `added`. If a list is not
 * in strictly ascending order, change nothing and return WN_ERR_RANGE. Only one thread may call this. */
int wn_receivers_update(wn_datapath *dp, int replace, const uint8_t *removed, size_t removed_len, const uint8_t *added,
                        size_t added_len);

typedef struct wn_flood_settings {
    uint8_t enabled;   /* 0: every broadcast and multicast frame is flooded */
    uint8_t multicast; /* multicast goes only to its listeners */
    uint8_t snoops;    /* other peers rely on our list of multicast groups */
    uint8_t has_prefix;
    uint8_t prefix[12];    /* the IPv6 prefix that is put before the ring's IPv4 addresses */
    uint8_t mac_prefix[3]; /* the prefix of the MAC addresses that this host derives from IP addresses */
    uint32_t first, last;  /* the ring's range, in host order */
    uint32_t floods_per_s; /* rate limit for flooded ARP requests and neighbour solicitations; 0: no limit */
} wn_flood_settings;
void wn_floods_set(wn_datapath *dp, const wn_flood_settings *settings);
/* Set the clock of the duplicate detection, for a simulation with one thread. With 0, the system's clock is used. */
void wn_floods_set_clock(wn_datapath *dp, uint64_t now_ms);
/* Set the eventfd that is written when memberships change or there are claims for wn_claims_take; -1 for none. */
void wn_floods_watch(wn_datapath *dp, int fd);
/* Take the claims: addresses in our part of the ring that were seen with a MAC address other than the one that this
 * host derives from them. `out` has WN_CLAIMS_MAX elements. Return the number of addresses. */
size_t wn_claims_take(wn_datapath *dp, uint32_t *out);

/* ---- listeners on our bridge; see floods/snoop.c --------------------------------------------------------- */
typedef struct wn_membership {
    uint32_t group; /* the last four bytes of the group's address, in host order */
    uint8_t mac[6];
    uint8_t left; /* the listener has left the group; see wn_snoop_sweep */
} wn_membership;
enum {
    WN_SNOOP_ROUTER = 1,  /* a multicast router is on the bridge */
    WN_SNOOP_OVERFLOW = 2 /* the table had no room for some memberships */
};
/* Copy the memberships to `out`, which has WN_MEMBERSHIPS_MAX elements, and return their number. Set *flags to a mask
 * of WN_SNOOP_ bits. */
size_t wn_snoop_read(wn_datapath *dp, wn_membership *out, uint32_t *flags, uint32_t now_s);
/* Add a membership that another router process has learned, as in a handover. */
void wn_snoop_add(wn_datapath *dp, const wn_membership *membership, uint32_t now_s);
/* Remove the memberships that have ended. Call this once the listeners have had time to respond to the queries that
 * began at `queried_s`. */
void wn_snoop_sweep(wn_datapath *dp, uint32_t queried_s, uint32_t now_s);

#endif
