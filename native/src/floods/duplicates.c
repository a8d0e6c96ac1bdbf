/* duplicates.c - suppresses the further copies of a frame that is flooded on several trees.
 *
 * Frames have no sequence number, so they are recognised by a hash, as in the hash-based detection of RFC 6621. But a
 * sender may repeat a frame byte for byte. So the copies from each neighbour are counted, and a copy is new if its
 * neighbour has brought more than were delivered. A neighbour's own repetitions therefore always pass.
 *
 * An entry is never evicted within WINDOW_MS, or a frame in a loop could pass for new. A frame that finds no room is
 * taken only from the parent.
 *
 * Ref: docs/protocol/sleeve.md#changes-of-routes.
 */
#include "floods.h"

#include <time.h>

#include "packets/bytes.h"
#include "tables/tables.h"

/* Below the second after which ARP and VRRP repeat their frames. */
#define WINDOW_MS 900u
/* The same for copies on a previous tree, which may have waited for a handover. The parent brings any repetition. */
#define LATE_WINDOW_MS 4000u
/* A neighbour's first copy is taken for the first of the latest burst of equal frames. */
#define BURST_MS 20u
/* Enough for all headers, whose checksums stand for the rest. */
#define HASHED_LEN 192u
/* Unicast is mostly not flooded, and must leave room for the frames that are. */
#define UNICAST_WAYS 2u
/* The time for which neighbours may flood on a source's previous tree: HOLD_S in router/held_routes.py, and a margin.
 */
#define OVERLAP_MS 6000u

void wn_floods_set_clock(wn_datapath *dp, uint64_t now_ms) { dp->floods.simulated_ms = now_ms; }

uint64_t wn_coarse_ms(const wn_datapath *dp)
{
    if (dp->floods.simulated_ms)
        return dp->floods.simulated_ms;
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC_COARSE, &now);
    return (uint64_t)now.tv_sec * 1000u + (uint64_t)now.tv_nsec / 1000000u;
}

static uint64_t mix(uint64_t hash, uint64_t word)
{
    hash = (hash ^ word) * 0x9e3779b97f4a7c15ull;
    return hash ^ hash >> 32;
}

uint64_t wn_frame_hash(const uint8_t *frame, uint32_t len, uint32_t salt)
{
    const uint32_t hashed = len < HASHED_LEN ? len : HASHED_LEN;
    uint64_t hash = mix(0, (uint64_t)salt << 32 | len);
    for (uint32_t at = 0; at + 8 <= hashed; at += 8)
        hash = mix(hash, wn_load_u64(frame + at));
    return mix(mix(hash, wn_load_u64(frame + len - 8)), 0);
}

/* Return the entry of a frame, which may be a new one; NULL if there is no room. */
static wn_copies *find_copies(wn_duplicates *table, const wn_frame *frame, uint32_t now_ms, uint32_t window_ms,
                              wn_frame_key **key)
{
    const uint64_t hash = wn_frame_hash(frame->data, frame->len, frame->src_peer);
    const uint32_t bucket = (uint32_t)hash % WN_DUPLICATE_BUCKETS, tag = (uint32_t)(hash >> 32) | 1u;
    const uint32_t ways = frame->here ? UNICAST_WAYS : WN_DUPLICATE_WAYS;
    uint32_t vacant = ways, vacant_age_ms = WINDOW_MS;
    for (uint32_t way = 0; way < ways; way++) {
        *key = &table->keys[bucket][way];
        const uint32_t age_ms = (*key)->tag ? now_ms - (*key)->burst_ms : UINT32_MAX;
        if ((*key)->tag == tag) {
            if (age_ms <= window_ms)
                return &table->copies[way][bucket];
            vacant = way;
            break;
        }
        if (age_ms > vacant_age_ms && vacant_age_ms <= LATE_WINDOW_MS) {
            vacant = way;
            vacant_age_ms = age_ms;
        }
    }
    if (vacant == ways)
        return NULL;
    *key = &table->keys[bucket][vacant];
    **key = (wn_frame_key){tag, now_ms};
    return memset(&table->copies[vacant][bucket], 0, sizeof(wn_copies));
}

/* Return the count of a neighbour's copies; NULL if too many other neighbours bring this frame. */
static wn_copy_count *find_count(wn_copies *copies, uint16_t forwarder, uint16_t now_ms, uint32_t window_ms)
{
    const uint16_t ingress = (uint16_t)(forwarder + 1);
    wn_copy_count *vacant = NULL;
    for (wn_copy_count *each = copies->from; each < copies->from + WN_DUPLICATE_SENDERS; each++) {
        if (!each->ingress || (uint16_t)(now_ms - each->seen_ms) > window_ms) {
            each->ingress = 0;
            vacant = each;
        } else if (each->ingress == ingress) {
            return each;
        }
    }
    if (vacant)
        *vacant = (wn_copy_count){.ingress = ingress, .count = copies->before_burst};
    return vacant;
}

/* Count a copy as a delivered one, unless another neighbour has brought it first. Counts wrap around. */
static bool is_new(wn_copies *copies, wn_frame_key *key, wn_copy_count *from, uint32_t now_ms)
{
    from->seen_ms = (uint16_t)now_ms;
    if (from->count++ != copies->delivered)
        return false;
    if (now_ms - key->burst_ms > BURST_MS) {
        key->burst_ms = now_ms;
        copies->before_burst = copies->delivered;
        copies->unforwarded = 0;
    }
    copies->delivered++;
    copies->unforwarded++;
    return true;
}

void wn_suppress_duplicate(wn_datapath *dp, wn_frame *frame, uint64_t now_ms)
{
    const wn_peer *source = &dp->tables->peers[frame->src_peer];
    const uint16_t sender = dp->forwarders[frame->from].peer;
    const bool overlaps = sender < dp->tables->n_peers && dp->tables->peers[sender].overlaps;
    const bool off_tree = overlaps && source->parent != WN_FORWARDER_NONE && source->parent != frame->from;
    const uint32_t window_ms = off_tree && !frame->here ? LATE_WINDOW_MS : WINDOW_MS;
    wn_frame_key *key = NULL;
    wn_copies *copies = find_copies(&dp->floods.duplicates, frame, (uint32_t)now_ms, window_ms, &key);
    if (copies) {
        wn_copy_count *from = find_count(copies, frame->from, (uint16_t)now_ms, window_ms);
        frame->deliver = from && is_new(copies, key, from, (uint32_t)now_ms);
        /* An older peer may pass two copies on, which would count as a repetition and could go round for ever. */
        const bool may_flood = frame->flood || (overlaps && !frame->here && source->n_hops > 0);
        frame->flood = may_flood && copies->unforwarded > 0;
        copies->unforwarded = (uint16_t)(copies->unforwarded - frame->flood);
    } else if (off_tree && (frame->data[0] & 1)) {
        frame->deliver = 0;
    }
    wn_count(dp, WN_C_DUPLICATE_FRAMES, !frame->deliver);
}

void wn_trees_compare(const wn_tables *old, wn_tables *tables, uint64_t now_ms)
{
    const uint64_t until_ms = now_ms + OVERLAP_MS;
    for (uint16_t i = 0; i < old->n_peers && i < tables->n_peers; i++) {
        const wn_peer *before = &old->peers[i];
        wn_peer *after = &tables->peers[i];
        if (before->known)
            after->overlap_until_ms = before->parent != after->parent ? until_ms : before->overlap_until_ms;
    }
}
