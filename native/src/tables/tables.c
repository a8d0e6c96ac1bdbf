/* tables.c - builds the tables of peers and routes. Python fills them from control's messages; the stages read them. */
#include <stdlib.h>

#include "tables.h"

static uint32_t hash_name(const uint8_t name[WN_NAME_LEN])
{
    uint32_t a = 0;
    uint16_t b = 0;
    memcpy(&a, name, 4);
    memcpy(&b, name + 4, 2);
    uint64_t h = (((uint64_t)a << 16) | b) * 0x9e3779b97f4a7c15ull;
    return (uint32_t)(h >> 32);
}

wn_tables *wn_tables_new(uint16_t n_peers, uint16_t ourself, size_t broadcast_hops)
{
    if (n_peers == 0 || n_peers > WN_PEERS_MAX || ourself >= n_peers)
        return NULL;
    wn_tables *tables = calloc(1, sizeof *tables);
    if (!tables)
        return NULL;
    uint32_t slots = 16;
    while (slots < 2u * n_peers)
        slots *= 2;
    tables->n_peers = n_peers;
    tables->ourself = ourself;
    tables->cap_hops = broadcast_hops;
    tables->index_mask = slots - 1;
    tables->peers = calloc(n_peers, sizeof *tables->peers);
    tables->hops = calloc(broadcast_hops + 1, sizeof *tables->hops);
    tables->index = malloc(slots * sizeof *tables->index);
    if (!tables->peers || !tables->hops || !tables->index) {
        wn_tables_free(tables);
        return NULL;
    }
    memset(tables->index, 0xff, slots * sizeof *tables->index);
    for (uint16_t i = 0; i < n_peers; i++) {
        tables->peers[i].forwarder = WN_FORWARDER_NONE;
        tables->peers[i].via = WN_FORWARDER_NONE;
        tables->peers[i].parent = WN_FORWARDER_NONE;
    }
    return tables;
}

void wn_tables_free(wn_tables *tables)
{
    if (!tables)
        return;
    free(tables->peers);
    free(tables->hops);
    free(tables->index);
    free(tables);
}

uint16_t wn_tables_find(const wn_tables *tables, const uint8_t name[WN_NAME_LEN])
{
    uint32_t at = hash_name(name) & tables->index_mask;
    while (tables->index[at] != WN_PEER_NONE) {
        uint16_t peer = tables->index[at];
        if (memcmp(tables->peers[peer].name, name, WN_NAME_LEN) == 0)
            return peer;
        at = (at + 1) & tables->index_mask;
    }
    return WN_PEER_NONE;
}

int wn_tables_set_peer(wn_tables *tables, uint16_t peer, const uint8_t name[6])
{
    if (peer >= tables->n_peers || tables->peers[peer].known || wn_tables_find(tables, name) != WN_PEER_NONE)
        return WN_ERR_RANGE;
    memcpy(tables->peers[peer].name, name, WN_NAME_LEN);
    tables->peers[peer].known = 1;
    uint32_t at = hash_name(name) & tables->index_mask;
    while (tables->index[at] != WN_PEER_NONE)
        at = (at + 1) & tables->index_mask;
    tables->index[at] = peer;
    return WN_OK;
}

int wn_tables_set_neighbour(wn_tables *tables, uint16_t peer, uint16_t forwarder)
{
    if (peer >= tables->n_peers || forwarder >= WN_FORWARDERS_MAX)
        return WN_ERR_RANGE;
    tables->peers[peer].forwarder = forwarder;
    return WN_OK;
}

int wn_tables_set_unicast(wn_tables *tables, uint16_t peer, uint16_t forwarder)
{
    if (peer >= tables->n_peers || forwarder >= WN_FORWARDERS_MAX)
        return WN_ERR_RANGE;
    tables->peers[peer].via = forwarder;
    return WN_OK;
}

int wn_tables_set_overlaps(wn_tables *tables, uint16_t peer)
{
    if (peer >= tables->n_peers)
        return WN_ERR_RANGE;
    tables->overlaps = tables->peers[peer].overlaps = true;
    return WN_OK;
}

int wn_tables_set_u_turn(wn_tables *tables, uint16_t peer, uint16_t forwarder)
{
    if (peer >= tables->n_peers || (forwarder >= WN_FORWARDERS_MAX && forwarder != WN_FORWARDER_NONE))
        return WN_ERR_RANGE;
    tables->peers[peer].has_u_turn = true;
    tables->peers[peer].u_turn = forwarder;
    return WN_OK;
}

int wn_tables_set_parent(wn_tables *tables, uint16_t source, uint16_t forwarder)
{
    if (source >= tables->n_peers || forwarder >= WN_FORWARDERS_MAX)
        return WN_ERR_RANGE;
    tables->peers[source].parent = forwarder;
    return WN_OK;
}

int wn_tables_set_broadcast(wn_tables *tables, uint16_t source, const uint16_t *forwarders, uint16_t n)
{
    if (source >= tables->n_peers)
        return WN_ERR_RANGE;
    if (n > tables->cap_hops - tables->n_hops)
        return WN_ERR_FULL;
    for (uint16_t i = 0; i < n; i++)
        if (forwarders[i] >= WN_FORWARDERS_MAX)
            return WN_ERR_RANGE;
    tables->peers[source].hops = (uint32_t)tables->n_hops;
    tables->peers[source].n_hops = n;
    if (n)
        memcpy(tables->hops + tables->n_hops, forwarders, n * sizeof *forwarders);
    tables->n_hops += n;
    return WN_OK;
}

void wn_datapath_sweep(wn_datapath *dp, uint32_t now_s)
{
    if (now_s - dp->last_sweep_s < WN_FDB_SWEEP_S)
        return;
    dp->last_sweep_s = now_s;
    wn_count(dp, WN_C_FDB_EXPIRED, wn_fdb_expire(dp->fdb, now_s));
}
