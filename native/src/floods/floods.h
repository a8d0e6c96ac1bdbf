/* floods.h - functions that the files of this directory share, or that the stages call. */
#ifndef WN_FLOODS_H
#define WN_FLOODS_H

#include "base/datapath.h"

#define WN_TYPE_ARP 0x0806u
#define WN_TYPE_RARP 0x8035u
/* A multicast router that is silent for so long is gone; the default is 255 s (RFC 3376 8.5). */
#define WN_ROUTER_S 300u

/* The destination of directed frames: a locally administered group address. */
static const uint8_t wn_directed_mac[WN_MAC_LEN] = {0x03, 'w', 'e', 'f', 't', 0};

static inline bool wn_is_directed(const uint8_t *frame) { return memcmp(frame, wn_directed_mac, WN_MAC_LEN) == 0; }

/* Return the slot of a pair of byte strings in a table of `slots`; FNV-1a. */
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
    WN_GROUP_OWN_LINK,   /* probe or advertisement for the link-local address of its source MAC */
    WN_GROUP_REPORT,     /* IGMPv3 or MLDv2 */
    WN_GROUP_OLD_REPORT, /* of earlier versions, whose listeners keep silent when they receive another's */
    WN_GROUP_ROUTER,     /* a query, or another message of a multicast router */
    WN_GROUP_DATA        /* for the group `target` */
};
typedef struct wn_group_frame {
    uint8_t kind;
    bool directable;  /* untagged, and its destination MAC follows from its packet */
    uint8_t addr_len; /* 4 or 16 */
    wn_addr target;
    wn_addr sender;        /* the address that it shows to be at its source MAC, or none */
    const uint8_t *report; /* from the type on */
    uint32_t report_len;
} wn_group_frame;
/* Find out what a frame for a group is; any bytes are valid. */
void wn_classify(const uint8_t *frame, uint32_t len, wn_group_frame *out);
/* Write the destination MAC that follows from a frame's packet; false if none does. */
bool wn_group_mac(const uint8_t *frame, const wn_view *view, uint8_t out[WN_MAC_LEN]);
/* Call `visit` for each group in a report that is not always flooded. */
typedef void wn_report_visit(void *context, uint32_t group, bool listens);
void wn_report_groups(const wn_group_frame *report, wn_report_visit *visit, void *context);

/* ---- receivers.c; with the read lock ---- */
typedef struct wn_targets {
    uint16_t *peers; /* WN_RECEIVERS_MAX elements; other peers, each once */
    uint8_t n;
    bool too_many;
} wn_targets;
void wn_targets_add(const wn_datapath *dp, wn_targets *targets, uint16_t peer);
/* Add the peers of the entries with this kind and key (NULL: none); return true if there is one, ourselves included. */
bool wn_receivers_add(const wn_datapath *dp, wn_targets *targets, uint8_t kind, const wn_addr *key);
bool wn_takes_directed(const wn_datapath *dp, uint16_t peer);
/* Turn an IPv6 address of the ring into the IPv4 one of its number; return true if the address is in the ring. */
bool wn_to_ring(const wn_datapath *dp, wn_addr *addr);
/* Return the owner of an address in the ring; WN_PEER_NONE if it has none among the peers. */
uint16_t wn_ring_owner(const wn_datapath *dp, const wn_addr *addr);
/* Compare the table with the peers, after either has changed; with the write lock. */
void wn_receivers_check(wn_datapath *dp);

/* ---- duplicates.c ---- */
uint64_t wn_coarse_ms(const wn_datapath *dp);
/* Return a hash that is the same for all copies of a frame, which has at least an Ethernet header. */
uint64_t wn_frame_hash(const uint8_t *frame, uint32_t len, uint32_t salt);
/* Mark the sources whose parent changes with the new tables. */
void wn_trees_compare(const wn_tables *old, wn_tables *tables, uint64_t now_ms);
/* Correct `deliver` and `flood` of a frame from a neighbour, which follow the current tree alone, so that each holds
 * for one copy. Called with the read lock and the FDB's lock, under which `now_ms` was read. */
void wn_suppress_duplicate(wn_datapath *dp, wn_frame *frame, uint64_t now_ms);

/* All others are called with the read lock and the FDB's lock. */

/* ---- sightings.c ---- */
void wn_sighting_note(wn_datapath *dp, const wn_frame *frame, const wn_addr *sender);
/* Return the peer at which an address, in the form of wn_to_ring, was seen; else WN_PEER_NONE. */
uint16_t wn_sighted_at(const wn_datapath *dp, const wn_addr *addr);
/* Note a received frame by which another host probes or uses the link-local address of one of our derived MACs. */
void wn_contest_note(wn_floods *floods, const wn_group_frame *seen);
/* Return true if such a link-local address may have a duplicate. */
bool wn_is_contested(const wn_floods *floods, const wn_addr *addr);

/* ---- snoop.c ---- */
/* Learn from a captured report or message of a router; return true if a listener has joined or left. */
bool wn_snoop(wn_datapath *dp, const wn_frame *frame, const wn_group_frame *seen, uint32_t now_s);
void wn_floods_notify(wn_floods *floods);

/* ---- steer.c ---- */
/* Turn a captured frame for a group from a flooded one into a directed one, or keep it here, where that is safe. */
void wn_steer(wn_datapath *dp, wn_batch *batch, wn_frame *frame, uint32_t now_s);

/* ---- arrivals.c ---- */
/* Give a directed frame its destination MAC back, or mark it as not for the bridge. */
void wn_restore(wn_datapath *dp, wn_frame *frame);
/* Learn from a received frame for a group. */
void wn_group_arrived(wn_datapath *dp, wn_frame *frame, uint32_t now_s);
/* Let the sender of a received frame know that its destination is here. */
void wn_notify_sender(wn_datapath *dp, wn_batch *batch, const wn_frame *frame, uint32_t now_s);

#endif
