/* fdb.c - implements the forwarding database (FDB), which maps MAC addresses to peers.
 *
 * The FDB is a hash table with open addressing and linear probing. An entry has 16 bytes: the MAC address with a bit
 * that marks the slot as used, the peer's index, and the time when the address was last seen. The table doubles when it
 * is three quarters full, up to WN_FDB_CAPACITY entries. Beyond that, new addresses are not learned: the caller counts
 * them, and frames to them are flooded.
 *
 * A deletion moves the following entries back instead of leaving a tombstone, so lookups stay short however often
 * addresses change. This file takes no locks; callers hold wn_datapath.fdb_lock.
 *
 * Ref: docs/protocol/sleeve.md#mac-table.
 */
#include <stdlib.h>
#include <sys/random.h>

#include "fast_path/fast.h"

#define USED (1ull << 63)
#define START_SLOTS 1024u

typedef struct slot {
    uint64_t key; /* USED | MAC */
    uint32_t last_seen_s;
    uint16_t peer;
    uint16_t pad;
} slot;

struct wn_fdb {
    slot *slots;
    size_t mask;
    size_t size;
    uint64_t seed;       /* a secret for the hash, so that a container cannot choose MAC addresses that collide */
    const wn_fast *fast; /* the fast path, which has a copy of the FDB in the kernel; NULL: there is no copy */
};

static uint64_t key_of(const uint8_t mac[WN_MAC_LEN])
{
    uint32_t high = 0;
    uint16_t low = 0;
    memcpy(&high, mac, 4);
    memcpy(&low, mac + 4, 2);
    return USED | ((uint64_t)high << 16) | low;
}

/* Return the index of the slot at which the search for a key begins. */
static size_t home_of(const wn_fdb *fdb, uint64_t key)
{
    uint64_t hash = (key ^ fdb->seed) * 0x9e3779b97f4a7c15ull;
    hash = (hash ^ (hash >> 29) ^ fdb->seed) * 0xbf58476d1ce4e5b9ull;
    return (size_t)(hash >> 20) & fdb->mask;
}

wn_fdb *wn_fdb_new(void)
{
    wn_fdb *fdb = calloc(1, sizeof *fdb);
    if (!fdb)
        return NULL;
    fdb->slots = calloc(START_SLOTS, sizeof *fdb->slots);
    if (!fdb->slots) {
        free(fdb);
        return NULL;
    }
    fdb->mask = START_SLOTS - 1;
    if (getrandom(&fdb->seed, sizeof fdb->seed, GRND_NONBLOCK) < 0)
        fdb->seed = (uint64_t)(uintptr_t)fdb->slots; /* early in boot the kernel has no random numbers yet */
    return fdb;
}

void wn_fdb_free(wn_fdb *fdb)
{
    if (fdb) {
        free(fdb->slots);
        free(fdb);
    }
}

/* Return the slot that holds the key, or else the free slot in which the key belongs. */
static slot *find(wn_fdb *fdb, uint64_t key)
{
    size_t at = home_of(fdb, key);
    while (fdb->slots[at].key && fdb->slots[at].key != key)
        at = (at + 1) & fdb->mask;
    return &fdb->slots[at];
}

void wn_fdb_prefetch(const wn_fdb *fdb, const uint8_t mac[WN_MAC_LEN])
{
    __builtin_prefetch(&fdb->slots[home_of(fdb, key_of(mac))]);
}

static bool grow(wn_fdb *fdb)
{
    size_t old_slots = fdb->mask + 1;
    slot *old = fdb->slots;
    slot *bigger = calloc(old_slots * 2, sizeof *bigger);
    if (!bigger)
        return false;
    fdb->slots = bigger;
    fdb->mask = old_slots * 2 - 1;
    for (size_t i = 0; i < old_slots; i++)
        if (old[i].key)
            *find(fdb, old[i].key) = old[i];
    free(old);
    return true;
}

static void mac_of(const slot *entry, uint8_t mac[WN_MAC_LEN])
{
    uint32_t high = (uint32_t)(entry->key >> 16);
    uint16_t low = (uint16_t)entry->key;
    memcpy(mac, &high, 4);
    memcpy(mac + 4, &low, 2);
}

/* Update an entry's time from the kernel, which forwards frames that the router never sees. This costs a system call,
 * so it is done only for entries that seem old. */
static void refresh_from_kernel(const wn_fdb *fdb, slot *entry)
{
    uint8_t mac[WN_MAC_LEN];
    if (!fdb->fast)
        return;
    mac_of(entry, mac);
    uint32_t seen_s = wn_fast_seen(fdb->fast, mac);
    if (seen_s > entry->last_seen_s)
        entry->last_seen_s = seen_s;
}

static bool is_older_than(const slot *entry, uint32_t now_s, uint32_t max_age_s)
{
    return now_s >= entry->last_seen_s && now_s - entry->last_seen_s > max_age_s;
}

static bool expired(const wn_fdb *fdb, slot *entry, uint32_t now_s)
{
    if (!is_older_than(entry, now_s, WN_FDB_LIFETIME_S))
        return false;
    refresh_from_kernel(fdb, entry);
    return is_older_than(entry, now_s, WN_FDB_LIFETIME_S);
}

/* Copy an entry to the kernel, after it was added or has moved to another peer. */
static void sync_to_kernel(const wn_fdb *fdb, const slot *entry)
{
    uint8_t mac[WN_MAC_LEN];
    if (!fdb->fast)
        return;
    mac_of(entry, mac);
    wn_fast_learn(fdb->fast, mac, entry->peer);
}

void wn_fdb_set_fast(wn_fdb *fdb, const wn_fast *fast)
{
    fdb->fast = fast;
    for (size_t i = 0; fast && i <= fdb->mask; i++)
        if (fdb->slots[i].key)
            sync_to_kernel(fdb, &fdb->slots[i]);
}

const wn_fast *wn_fdb_fast(const wn_fdb *fdb) { return fdb->fast; }

static int insert(wn_fdb *fdb, uint64_t key, uint16_t peer, uint32_t now_s)
{
    if (fdb->size >= WN_FDB_CAPACITY)
        return WN_LEARN_FULL;
    if ((fdb->size + 1) * 4 > (fdb->mask + 1) * 3 && !grow(fdb))
        return WN_LEARN_FULL;
    slot *entry = find(fdb, key);
    *entry = (slot){.key = key, .last_seen_s = now_s, .peer = peer};
    fdb->size++;
    sync_to_kernel(fdb, entry);
    return WN_LEARN_NEW;
}

static int refresh(slot *entry, uint32_t now_s)
{
    if (now_s - entry->last_seen_s > WN_FDB_REFRESH_S)
        entry->last_seen_s = now_s;
    return WN_LEARN_REFRESHED;
}

int wn_fdb_learn_local(wn_fdb *fdb, const uint8_t mac[WN_MAC_LEN], uint16_t ourself, uint32_t now_s)
{
    uint64_t key = key_of(mac);
    slot *entry = find(fdb, key);
    if (!entry->key)
        return insert(fdb, key, ourself, now_s);
    if (entry->peer == ourself)
        return refresh(entry, now_s);
    /* The address is known at another peer, so either the container has moved here or there is a loop. To be safe from
     * loops, Weave Net drops such frames until the old entry expires. But in a loop, frames with this source would keep
     * arriving from the other peer. So we accept the move once none has arrived for WN_FDB_TAKEOVER_S. */
    if (is_older_than(entry, now_s, WN_FDB_TAKEOVER_S))
        refresh_from_kernel(fdb, entry);
    if (!is_older_than(entry, now_s, WN_FDB_TAKEOVER_S))
        return WN_LEARN_CONFLICT;
    entry->peer = ourself;
    entry->last_seen_s = now_s;
    sync_to_kernel(fdb, entry);
    return WN_LEARN_NEW;
}

int wn_fdb_learn_remote(wn_fdb *fdb, const uint8_t mac[WN_MAC_LEN], uint16_t peer, uint32_t now_s)
{
    uint64_t key = key_of(mac);
    slot *entry = find(fdb, key);
    if (!entry->key)
        return insert(fdb, key, peer, now_s);
    if (entry->peer == peer)
        return refresh(entry, now_s);
    entry->peer = peer;
    entry->last_seen_s = now_s;
    sync_to_kernel(fdb, entry);
    return WN_LEARN_MOVED;
}

uint16_t wn_fdb_lookup(wn_fdb *fdb, const uint8_t mac[WN_MAC_LEN], uint32_t now_s)
{
    slot *entry = find(fdb, key_of(mac));
    if (!entry->key || expired(fdb, entry, now_s))
        return WN_PEER_NONE;
    return entry->peer;
}

/* Remove the entry at index `hole`, and move back the entries that probing had displaced beyond that slot. */
static void remove_at(wn_fdb *fdb, size_t hole)
{
    size_t at = hole;
    if (fdb->fast) {
        uint8_t mac[WN_MAC_LEN];
        mac_of(&fdb->slots[hole], mac);
        wn_fast_forget(fdb->fast, mac);
    }
    for (;;) {
        fdb->slots[hole].key = 0;
        for (;;) {
            at = (at + 1) & fdb->mask;
            if (!fdb->slots[at].key) {
                fdb->size--;
                return;
            }
            size_t home = home_of(fdb, fdb->slots[at].key);
            if (((at - home) & fdb->mask) >= ((at - hole) & fdb->mask))
                break;
        }
        fdb->slots[hole] = fdb->slots[at];
        hole = at;
    }
}

size_t wn_fdb_expire(wn_fdb *fdb, uint32_t now_s)
{
    size_t removed = 0;
    for (size_t i = 0; i <= fdb->mask;) {
        if (fdb->slots[i].key && expired(fdb, &fdb->slots[i], now_s)) {
            remove_at(fdb, i); /* may move another entry to i, so check i again */
            removed++;
        } else {
            i++;
        }
    }
    return removed;
}

size_t wn_fdb_forget_peer(wn_fdb *fdb, uint16_t peer)
{
    size_t removed = 0;
    for (size_t i = 0; i <= fdb->mask;) {
        if (fdb->slots[i].key && fdb->slots[i].peer == peer) {
            remove_at(fdb, i);
            removed++;
        } else {
            i++;
        }
    }
    return removed;
}

size_t wn_fdb_size(const wn_fdb *fdb) { return fdb->size; }

size_t wn_fdb_dump(const wn_fdb *fdb, wn_fdb_entry *out, size_t cap)
{
    size_t n = 0;
    for (size_t i = 0; i <= fdb->mask && n < cap; i++) {
        const slot *entry = &fdb->slots[i];
        if (!entry->key)
            continue;
        mac_of(entry, out[n].mac);
        out[n].peer = entry->peer;
        out[n].last_seen_s = entry->last_seen_s;
        n++;
    }
    return n;
}
