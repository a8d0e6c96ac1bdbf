/* duplicates.c - suppresses duplicates of flooded frames, which occur while a change of routes is in progress.
 *
 * The floods of each source peer follow a broadcast tree. After a change of routes, routers flood for a while on both
 * the old and the new tree, so a frame may arrive from several neighbours. Frames have no sequence number, so copies
 * are recognised by a hash, as in RFC 6621.
 *
 * However, a sender may legitimately repeat a frame byte for byte. To let these repetitions pass, the copies are
 * counted for each neighbour. A copy is delivered if its neighbour has now sent more copies than we have delivered.
 *
 * An entry is never evicted within WINDOW_MS, because a looping frame could then be mistaken for a new frame. If the
 * table has no room for a frame, the frame is accepted only from our parent in the source's current tree.
 *
 * While a router is frozen, its neighbours choose other trees, and floods queue up in its sockets. When it resumes, the
 * other routers no longer remember these frames, so it must discard them. It recognises a freeze by a gap in its own
 * clock. The kernel's receive timestamps would not reveal a suspended virtual machine, whose kernel is frozen too.
 *
 * Ref: docs/protocol/sleeve.md#changes-of-routes.
 */
#include "floods.h"

#include <time.h>

#include "packets/bytes.h"
#include "tables/tables.h"

/* How long a frame is remembered. This is less than the second after which ARP and VRRP repeat their frames. */
#define WINDOW_MS 900u
/* Replaces WINDOW_MS for copies that arrive on a previous tree, since a handover may have delayed them. The longer
 * window loses no repetitions, since these also arrive from the current parent. */
#define LATE_WINDOW_MS 4000u
/* Identical frames within this time form a burst. The first copy from a neighbour is assumed to be a copy of the first
 * frame of the latest burst. */
#define BURST_MS 20u
/* The number of leading bytes that are hashed. They include all headers, whose checksums cover the payload. */
#define HASHED_LEN 192u
/* Unicast for our own bridge may use only this many entries of a bucket. Most such frames were not flooded, and they
 * must leave room for the frames that were. */
#define UNICAST_WAYS 2u
/* How long neighbours may still flood on a source's previous tree: HOLD_S in router/held_routes.py, plus a margin. */
#define OVERLAP_MS 6000u
/* How long floods are discarded after a freeze. That is many times as long as reading a full socket takes. */
#define BACKLOG_MS 500u

void wn_floods_set_clock(wn_datapath *dp, uint64_t now_ms) { dp->floods.simulated_ms = now_ms; }

uint64_t wn_coarse_ms(const wn_datapath *dp)
{
    if (dp->floods.simulated_ms)
        return dp->floods.simulated_ms;
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC_COARSE, &now);
    return (uint64_t)now.tv_sec * 1000u + (uint64_t)now.tv_nsec / 1000000u;
}

bool wn_floods_are_stale(wn_floods *floods, uint64_t now_ms)
{
    if (!floods->running_ms)
        return false; /* Without ticks, a gap only means that no frame has arrived. */
    if (now_ms > floods->running_ms + WINDOW_MS)
        floods->stale_until_ms = now_ms + BACKLOG_MS;
    floods->running_ms = now_ms;
    return now_ms < floods->stale_until_ms;
}

void wn_floods_tick(wn_datapath *dp)
{
    pthread_mutex_lock(&dp->fdb_lock);
    const uint64_t now_ms = wn_coarse_ms(dp);
    wn_floods_are_stale(&dp->floods, now_ms); /* After a freeze, this tick may run before the first read. */
    dp->floods.running_ms = now_ms;
    pthread_mutex_unlock(&dp->fdb_lock);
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

/* Find or create the entry of a frame, and set *key to the entry's key. Return NULL if the bucket has no room. */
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

/* Find or create the count of a neighbour's copies; return NULL if too many other neighbours have sent this frame. */
static wn_copy_count *find_count(wn_copies *copies, uint16_t forwarder, uint16_t now_ms, uint32_t window_ms)
{
    const uint16_t ingress = (uint16_t)(forwarder + 1);
    wn_copy_count *vacant = NULL;
    for (wn_copy_count *count = copies->from; count < copies->from + WN_DUPLICATE_SENDERS; count++) {
        if (!count->ingress || (uint16_t)(now_ms - count->seen_ms) > window_ms) {
            count->ingress = 0;
            vacant = count;
        } else if (count->ingress == ingress) {
            return count;
        }
    }
    if (vacant)
        *vacant = (wn_copy_count){.ingress = ingress, .count = copies->before_burst};
    return vacant;
}

/* Count a neighbour's copy. Return true if it is to be delivered, because no other neighbour has sent it first. The
 * counts wrap around. */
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
        /* A neighbour that does not suppress duplicates may pass on two copies. They would count as a repetition, and
         * could circulate for ever. So a copy from outside the current tree is flooded further only if its neighbour
         * suppresses duplicates (`overlaps`). */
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

/* An entry of the table in a handover. Its layout and the hash are part of the format in router/handover.py. */
typedef struct saved_flood {
    uint16_t bucket, way;
    wn_frame_key key;
    wn_copies copies;
    uint16_t padding;
} saved_flood;

size_t wn_floods_save(wn_datapath *dp, uint8_t *out, size_t room)
{
    const wn_duplicates *table = &dp->floods.duplicates;
    const uint32_t now_ms = (uint32_t)wn_coarse_ms(dp);
    size_t len = 0;
    pthread_mutex_lock(&dp->fdb_lock);
    for (uint16_t bucket = 0; bucket < WN_DUPLICATE_BUCKETS; bucket++) {
        for (uint16_t way = 0; way < WN_DUPLICATE_WAYS; way++) {
            const wn_frame_key key = table->keys[bucket][way];
            if (!key.tag || now_ms - key.burst_ms > LATE_WINDOW_MS)
                continue;
            const saved_flood entry = {bucket, way, key, table->copies[way][bucket], 0};
            if (len + sizeof entry <= room)
                memcpy(out + len, &entry, sizeof entry);
            len += sizeof entry;
        }
    }
    pthread_mutex_unlock(&dp->fdb_lock);
    return len;
}

void wn_floods_restore(wn_datapath *dp, const uint8_t *saved, size_t len)
{
    wn_duplicates *table = &dp->floods.duplicates;
    wn_wrlock(&dp->lock);
    saved_flood entry;
    for (size_t at = 0; at + sizeof entry <= len; at += sizeof entry) {
        memcpy(&entry, saved + at, sizeof entry);
        if (entry.bucket < WN_DUPLICATE_BUCKETS && entry.way < WN_DUPLICATE_WAYS) {
            table->keys[entry.bucket][entry.way] = entry.key;
            table->copies[entry.way][entry.bucket] = entry.copies;
        }
    }
    /* The trees have changed with the restart of control that precedes a handover. */
    for (uint16_t i = 0; i < dp->tables->n_peers; i++)
        dp->tables->peers[i].overlap_until_ms = wn_coarse_ms(dp) + OVERLAP_MS;
    wn_wrunlock(&dp->lock);
}
