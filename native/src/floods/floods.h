/* floods.h - declares the functions that limit floods, for the files of this directory and for the stages.
 *
 * In a large network, flooding every ARP request to all hosts costs too much. This directory sends requests only to the
 * hosts that need them (docs/protocol/floods.md). Its files use these terms:
 *
 *   group frame          a frame whose destination MAC address is broadcast or multicast
 *   request              an ARP request or a neighbour solicitation
 *   directed frame       a group frame that is sent to selected peers, its targets. Its destination is replaced by
 *                        wn_directed_mac, so that the targets do not flood it further.
 *   ring                 IPAM's table of which peer owns which part of the allocation range
 */
#ifndef WN_FLOODS_H
#define WN_FLOODS_H

#include "base/datapath.h"

#define WN_TYPE_ARP 0x0806u
#define WN_TYPE_RARP 0x8035u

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
typedef struct wn_group_frame {
    bool is_request; /* the frame is a request for the address `target` */
    wn_addr target;
    wn_addr sender; /* the IP address that the frame associates with its source MAC; may be unset */
} wn_group_frame;
/* Parse a group frame into *out. Any bytes are valid input. */
void wn_classify(const uint8_t *frame, uint32_t len, wn_group_frame *out);
/* Compute the destination MAC address that an ARP or IP multicast packet must have; return false for other packets. */
bool wn_group_mac(const uint8_t *frame, const wn_view *view, uint8_t out[WN_MAC_LEN]);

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
/* Record that the router is running. Call this several times a second, so that a longer gap reveals a freeze. */
void wn_floods_tick(wn_datapath *dp);
/* Return true if the floods that are read now may have waited through a freeze. The caller holds fdb_lock, and has read
 * `now_ms` under that lock. */
bool wn_floods_are_stale(wn_floods *floods, uint64_t now_ms);

/* The caller of all functions below holds the read lock and fdb_lock. */

/* ---- sightings.c ---- */
/* Record that the source of a frame uses the IP address `sender`, if the ring does not imply that already. */
void wn_sighting_note(wn_datapath *dp, const wn_frame *frame, const wn_addr *sender);
/* Return the peer at which an address was seen, or WN_PEER_NONE. Convert the address with wn_to_ring first. */
uint16_t wn_sighted_at(const wn_datapath *dp, const wn_addr *addr);

/* ---- steer.c ---- */
/* Turn a captured group frame into a directed frame, or keep it on this host, if it need not be flooded. */
void wn_steer(wn_datapath *dp, wn_batch *batch, wn_frame *frame, uint32_t now_s);

/* ---- arrivals.c ---- */
/* Restore the destination MAC address of a received directed frame. If that is not possible, clear `deliver`. */
void wn_restore(wn_datapath *dp, wn_frame *frame);
/* Learn from a received group frame where its sender's IP address is in use. */
void wn_group_arrived(wn_datapath *dp, const wn_frame *frame);
/* Add a reverse ARP frame to the batch, from which the sender of `frame` learns that its destination is here. */
void wn_notify_sender(wn_datapath *dp, wn_batch *batch, const wn_frame *frame, uint32_t now_s);

#endif
