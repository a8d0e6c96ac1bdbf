/* weft_floods.h - sends ARP requests and neighbour solicitations only to the hosts concerned, instead of flooding them.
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

/* ---- the table of receivers; see floods/receivers.c ------------------------------------------------------ */
/* An entry consists of a kind (1 byte), a key (16) and a peer's name (6). IPv4 addresses are IPv4-mapped. */
#define WN_RECEIVER_LEN 23
enum {
    WN_RECEIVER_PEER = 1, /* no key: the peer accepts directed frames */
    WN_RECEIVER_LAN = 2,  /* no key: the peer gets every ARP request and neighbour solicitation */
    /* The control of 0.6.0 also sends the kinds 3 and 4, for multicast groups. They are never looked up. */
    WN_RECEIVER_ADDRESS = 5, /* the peer uses the address in the key */
    WN_RECEIVER_TOKEN = 6    /* the peer owns the part of the ring that begins at the address in the key */
};
/* Remove the entries in `removed`, or all entries if `replace` is set, and add the entries in `added`. If a list is not
 * in strictly ascending order, change nothing and return WN_ERR_RANGE. Only one thread may call this. */
int wn_receivers_update(wn_datapath *dp, int replace, const uint8_t *removed, size_t removed_len, const uint8_t *added,
                        size_t added_len);

typedef struct wn_flood_settings {
    uint8_t enabled; /* 0: every broadcast and multicast frame is flooded */
    uint8_t has_prefix;
    uint8_t prefix[12];    /* the IPv6 prefix that is put before the ring's IPv4 addresses */
    uint32_t first, last;  /* the ring's range, in host order */
    uint32_t floods_per_s; /* rate limit for flooded ARP requests and neighbour solicitations; 0: no limit */
} wn_flood_settings;
void wn_floods_set(wn_datapath *dp, const wn_flood_settings *settings);
/* For a handover: write as many of the remembered floods to `out` as fit into `room`, and return the length of all. */
size_t wn_floods_save(wn_datapath *dp, uint8_t *out, size_t room);
/* Remember the floods that a predecessor with the same peer and forwarder indices has saved. Swap in tables first. */
void wn_floods_restore(wn_datapath *dp, const uint8_t *saved, size_t len);
/* Set the clock of the duplicate detection, for a simulation with one thread. With 0, the system's clock is used. */
void wn_floods_set_clock(wn_datapath *dp, uint64_t now_ms);

#endif
