/* floods.h - declares the functions that limit floods, for the files of this directory and for the stages.
 *
 * In a large network, flooding every broadcast to all hosts costs too much. This directory sends such frames only to
 * the hosts that need them (docs/protocol/floods.md). Its files use these terms:
 *
 *   group frame          a frame whose destination MAC address is broadcast or multicast
 *   request              an ARP request or a neighbour solicitation
 *   directed frame       a group frame that is sent to selected peers, its targets. Its destination is replaced by
 *                        wn_directed_mac, so that the targets do not flood it further.
 *   ring                 IPAM's table of which peer owns which part of the allocation range
 *   derived MAC address  a container's MAC address that consists of a prefix of its host and the last three bytes of
 *                        the container's IP address
 */
#ifndef WN_FLOODS_H
#define WN_FLOODS_H

#include "base/datapath.h"

#define WN_TYPE_ARP 0x0806u
#define WN_TYPE_RARP 0x8035u
/* A multicast router counts as gone after this many seconds of silence. The default of RFC 3376 8.5 is 255 s. */
#define WN_ROUTER_S 300u

/* The destination of directed frames: a locally administered group address. */
static const uint8_t wn_directed_mac[WN_MAC_LEN] = {0x03, 'w', 'e', 'f', 't', 0};

static inline bool wn_is_directed(const uint8_t *frame) { return memcmp(frame, wn_directed_mac, WN_MAC_LEN) == 0; }

/* Hash two byte strings with FNV-1a, and return an index below `slots`. */
static inline uint32_t wn_slot_of(const void *one, size_t one_len, const void *other, size_t other_len, uint32_t slots)
{
    uint32_t hash = 2166136261u;
    for (size_t i = 0; i < one_len + other_len; i++)
        hash = (hash ^ (i < one_len ? ((const uint8_t *)one)[i] : ((const uint8_t *)other)[i - one_len])) * 16777619u;
    return (hash ^ hash >> 16) % slots;
}

/* ---- classify.c ---- */
enum {
    WN_GROUP_OTHER,      /* always flooded */
    WN_GROUP_REQUEST,    /* ARP request or neighbour solicitation for `target` */
    WN_GROUP_OWN_LINK,   /* duplicate address detection or advertisement for the source MAC's link-local address */
    WN_GROUP_REPORT,     /* membership report of IGMPv3 or MLDv2 */
    WN_GROUP_OLD_REPORT, /* report or leave of an earlier version, in which one listener's report suppresses others' */
    WN_GROUP_ROUTER,     /* a query, or another message of a multicast router */
    WN_GROUP_DATA        /* multicast data for the group `target` */
};
typedef struct wn_group_frame {
    uint8_t kind;
    bool directable;  /* the frame is untagged, and a receiver can restore its destination MAC from the packet */
    uint8_t addr_len; /* 4 or 16 */
    wn_addr target;
    wn_addr sender;        /* the IP address that the frame associates with its source MAC; may be unset */
    const uint8_t *report; /* the IGMP or MLD message of a report, beginning with its type */
    uint32_t report_len;
} wn_group_frame;
/* Parse a group frame into *out. Any bytes are valid input. */
void wn_classify(const uint8_t *frame, uint32_t len, wn_group_frame *out);
/* Compute the destination MAC address that an ARP or IP multicast packet must have; return false for other packets. */
bool wn_group_mac(const uint8_t *frame, const wn_view *view, uint8_t out[WN_MAC_LEN]);
/* wn_report_groups calls `visit` for each group in a report, except link-local groups, which are always flooded. */
typedef void wn_report_visit(void *context, uint32_t group, bool listens);
void wn_report_groups(const wn_group_frame *report, wn_report_visit *visit, void *context);

/* ---- receivers.c; the caller holds the read lock ---- */
/* The peers to which a directed frame is sent. */
typedef struct wn_targets {
    uint16_t *peers; /* has WN_RECEIVERS_MAX elements; contains no duplicates, and never ourselves */
    uint8_t n;
    bool too_many;
} wn_targets;
void wn_targets_add(const wn_datapath *dp, wn_targets *targets, uint16_t peer);
/* Add the peers of all entries with this kind and key (NULL: no key) to the targets. Return true if any such entry
 * names a known peer, even if that peer is ourselves. */
bool wn_receivers_add(const wn_datapath *dp, wn_targets *targets, uint8_t kind, const wn_addr *key);
/* Return true if a peer accepts directed frames. */
bool wn_takes_directed(const wn_datapath *dp, uint16_t peer);
/* Return true if an address is in the ring's range. If it is the IPv6 address that corresponds to an address of that
 * range, also replace it by that IPv4 address. */
bool wn_to_ring(const wn_datapath *dp, wn_addr *addr);
/* Return the peer that owns a ring address; WN_PEER_NONE if the owner is not a known peer. */
uint16_t wn_ring_owner(const wn_datapath *dp, const wn_addr *addr);
/* Recompute `all_known` and `unlisted` after the receivers or the peers have changed. This needs the write lock. */
void wn_receivers_check(wn_datapath *dp);

/* ---- duplicates.c; the head of that file explains broadcast trees ---- */
uint64_t wn_coarse_ms(const wn_datapath *dp);
/* Return a hash that is the same for all copies of a frame. The frame must have at least an Ethernet header. */
uint64_t wn_frame_hash(const uint8_t *frame, uint32_t len, uint32_t salt);
/* Set `overlap_until_ms` in the new tables for each source in whose broadcast tree our parent has changed. */
void wn_trees_compare(const wn_tables *old, wn_tables *tables, uint64_t now_ms);
/* Adjust the flags `deliver` and `flood` of a received frame, so that only one of its copies is delivered and only one
 * is flooded further. On entry, the flags reflect only the current tree. The caller holds the read lock and fdb_lock,
 * and has read `now_ms` under these locks. */
void wn_suppress_duplicate(wn_datapath *dp, wn_frame *frame, uint64_t now_ms);

/* The caller of all functions below holds the read lock and fdb_lock. */

/* ---- sightings.c ---- */
/* Record that the source of a frame uses the IP address `sender`, if the ring does not imply that already. */
void wn_sighting_note(wn_datapath *dp, const wn_frame *frame, const wn_addr *sender);
/* Return the peer at which an address was seen, or WN_PEER_NONE. Convert the address with wn_to_ring first. */
uint16_t wn_sighted_at(const wn_datapath *dp, const wn_addr *addr);
/* Check whether a received frame shows that another host probes or uses the link-local address of one of our derived
 * MAC addresses. If so, mark that link-local address as contested. */
void wn_contest_note(wn_floods *floods, const wn_group_frame *seen);
/* Return true if a link-local address is marked as contested, so that it may have a duplicate on another host. */
bool wn_is_contested(const wn_floods *floods, const wn_addr *addr);

/* ---- snoop.c ---- */
/* Learn from a captured membership report or multicast router message. Return true if a listener has joined or left. */
bool wn_snoop(wn_datapath *dp, const wn_frame *frame, const wn_group_frame *seen, uint32_t now_s);
/* Write the eventfd of wn_floods_watch, unless it has been written since the last wn_snoop_read. */
void wn_floods_notify(wn_floods *floods);

/* ---- steer.c ---- */
/* Turn a captured group frame into a directed frame, or keep it on this host, if it need not be flooded. */
void wn_steer(wn_datapath *dp, wn_batch *batch, wn_frame *frame, uint32_t now_s);

/* ---- arrivals.c ---- */
/* Restore the destination MAC address of a received directed frame. If that is not possible, clear `deliver`. */
void wn_restore(wn_datapath *dp, wn_frame *frame);
/* Learn from a received group frame, and clear `deliver` if the frame must not reach our bridge. */
void wn_group_arrived(wn_datapath *dp, wn_frame *frame, uint32_t now_s);
/* Add a reverse ARP frame to the batch, from which the sender of `frame` learns that its destination is here. */
void wn_notify_sender(wn_datapath *dp, wn_batch *batch, const wn_frame *frame, uint32_t now_s);

#endif
