/* receivers.c - keeps the table that says which peers need which requests. floods.h explains the terms.
 *
 * The table holds the ring and the addresses that peers have listed; weft_floods.h describes its entries. It is one
 * sorted array, so each lookup is a binary search. An update merges the changes into a copy of the array, while
 * forwarding continues with the original. This takes one pass and no sorting. Entries refer to peers by name instead of
 * by index, so the table stays valid when peers come and go.
 */
#include <stdlib.h>

#include "floods.h"
#include "packets/bytes.h"
#include "tables/tables.h"

_Static_assert(sizeof(wn_receiver) == WN_RECEIVER_LEN, "entries are compared as bytes");

static int compare(const wn_receiver *a, const wn_receiver *b) { return memcmp(a, b, sizeof *a); }

static bool ascends(const uint8_t *list, size_t len)
{
    for (size_t at = WN_RECEIVER_LEN; at + WN_RECEIVER_LEN <= len; at += WN_RECEIVER_LEN)
        if (memcmp(list + at - WN_RECEIVER_LEN, list + at, WN_RECEIVER_LEN) >= 0)
            return false;
    return len % WN_RECEIVER_LEN == 0;
}

int wn_receivers_update(wn_datapath *dp, int replace, const uint8_t *removed, size_t removed_len, const uint8_t *added,
                        size_t added_len)
{
    if (!ascends(removed, removed_len) || !ascends(added, added_len))
        return WN_ERR_RANGE;
    wn_receiver *old = dp->floods.receivers;
    const wn_receiver *gone = (const wn_receiver *)removed, *fresh = (const wn_receiver *)added;
    const size_t n_old = replace ? 0 : dp->floods.n_receivers;
    const size_t n_gone = removed_len / WN_RECEIVER_LEN, n_fresh = added_len / WN_RECEIVER_LEN;
    wn_receiver *merged = malloc((n_old + n_fresh + 1) * sizeof *merged);
    if (!merged)
        return WN_ERR_NOMEM;
    size_t n = 0;
    for (size_t o = 0, g = 0, f = 0; o < n_old || f < n_fresh;) {
        const int order = o == n_old ? 1 : f == n_fresh ? -1 : compare(&old[o], &fresh[f]);
        if (order >= 0) {
            merged[n++] = fresh[f++];
            o += order == 0;
            continue;
        }
        while (g < n_gone && compare(&gone[g], &old[o]) < 0)
            g++;
        if (g == n_gone || compare(&gone[g], &old[o]) != 0)
            merged[n++] = old[o];
        o++;
    }
    wn_wrlock(&dp->lock);
    dp->floods.receivers = merged;
    dp->floods.n_receivers = n;
    wn_wrunlock(&dp->lock);
    free(old);
    return WN_OK;
}

void wn_floods_set(wn_datapath *dp, const wn_flood_settings *settings)
{
    wn_wrlock(&dp->lock);
    dp->floods.settings = *settings;
    wn_wrunlock(&dp->lock);
}

/* Return the index of the first entry that is not below `probe`. */
static size_t lower_bound(const wn_floods *floods, const wn_receiver *probe)
{
    size_t low = 0, high = floods->n_receivers;
    while (low < high) {
        const size_t middle = low + (high - low) / 2;
        if (compare(&floods->receivers[middle], probe) < 0)
            low = middle + 1;
        else
            high = middle;
    }
    return low;
}

void wn_targets_add(const wn_datapath *dp, wn_targets *targets, uint16_t peer)
{
    if (peer == WN_PEER_NONE || peer == dp->tables->ourself)
        return;
    for (uint8_t i = 0; i < targets->n; i++)
        if (targets->peers[i] == peer)
            return;
    if (targets->n < WN_RECEIVERS_MAX)
        targets->peers[targets->n++] = peer;
    else
        targets->too_many = true;
}

bool wn_receivers_add(const wn_datapath *dp, wn_targets *targets, uint8_t kind, const wn_addr *key)
{
    const wn_floods *floods = &dp->floods;
    const wn_receiver probe = {.kind = kind, .key = key ? *key : (wn_addr){{0}}};
    bool found = false;
    for (size_t i = lower_bound(floods, &probe); i < floods->n_receivers && !targets->too_many; i++) {
        const wn_receiver *entry = &floods->receivers[i];
        if (entry->kind != kind || !wn_addr_equal(&entry->key, &probe.key))
            break;
        const uint16_t peer = wn_tables_find(dp->tables, entry->name);
        found |= peer != WN_PEER_NONE;
        wn_targets_add(dp, targets, peer);
    }
    return found;
}

bool wn_takes_directed(const wn_datapath *dp, uint16_t peer)
{
    wn_receiver probe = {.kind = WN_RECEIVER_PEER};
    memcpy(probe.name, dp->tables->peers[peer].name, WN_NAME_LEN);
    const size_t at = lower_bound(&dp->floods, &probe);
    return at < dp->floods.n_receivers && compare(&dp->floods.receivers[at], &probe) == 0;
}

bool wn_to_ring(const wn_datapath *dp, wn_addr *addr)
{
    const wn_flood_settings *settings = &dp->floods.settings;
    const uint32_t ring_address = wn_get32(addr->bytes + 12);
    if (ring_address < settings->first || ring_address > settings->last)
        return false;
    if (settings->has_prefix && memcmp(addr->bytes, settings->prefix, sizeof settings->prefix) == 0)
        *addr = wn_addr_of_ipv4(htonl(ring_address));
    return wn_addr_family(addr) == WN_IPV4;
}

uint16_t wn_ring_owner(const wn_datapath *dp, const wn_addr *addr)
{
    const wn_floods *floods = &dp->floods;
    wn_receiver probe = {.kind = WN_RECEIVER_TOKEN, .key = *addr};
    memset(probe.name, 0xff, WN_NAME_LEN);
    size_t after = lower_bound(floods, &probe);
    if (after < floods->n_receivers && compare(&floods->receivers[after], &probe) == 0)
        after++;
    /* A token is the first address of a part of the ring. An address before the first token belongs to the last token,
     * since the ring wraps around. That token is the table's last entry, as WN_RECEIVER_TOKEN is the highest kind. */
    if (after == 0 || floods->receivers[after - 1].kind != WN_RECEIVER_TOKEN)
        after = floods->n_receivers;
    if (after == 0 || floods->receivers[after - 1].kind != WN_RECEIVER_TOKEN)
        return WN_PEER_NONE;
    return wn_tables_find(dp->tables, floods->receivers[after - 1].name);
}
