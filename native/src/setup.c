/* setup.c - creates, configures and frees batches, the datapath and its forwarders.
 *
 * These objects hold state that belongs to several directories, so this file depends on all of those. The directories
 * form layers, and each uses only those before it in this list: packets, base, fast_path, tables, floods, crypto,
 * echoes, encapsulation, io, queues. The only directory that uses this file is workers.
 */
#include <stdlib.h>
#include <sys/mman.h>
#include <unistd.h>

#include "crypto/session.h"
#include "fast_path/fast.h"
#include "floods/floods.h"
#include "io/sockets.h"
#include "tables/tables.h"

/* Map anonymous memory. The pages are not touched, so those that traffic never uses cost nothing. */
static void *map(size_t bytes)
{
    void *p = mmap(NULL, bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    return p == MAP_FAILED ? NULL : p;
}

static void unmap(void *p, size_t bytes)
{
    if (p)
        munmap(p, bytes);
}

wn_batch *wn_batch_new(void)
{
    wn_batch *batch = calloc(1, sizeof *batch);
    if (!batch)
        return NULL;
    batch->arena = map(WN_ARENA_BYTES);
    batch->hdr = map(WN_HDR_BYTES);
    batch->frames = map(WN_FRAMES * sizeof *batch->frames);
    batch->copies = map(WN_FRAMES * sizeof *batch->copies);
    batch->targets = map(WN_FRAMES * WN_RECEIVERS_MAX * sizeof *batch->targets);
    batch->recs = map(WN_RECS * sizeof *batch->recs);
    batch->iovs = map(WN_IOVS * sizeof *batch->iovs);
    batch->msgs = map(WN_MSGS * sizeof *batch->msgs);
    batch->injects = map(WN_FRAMES * sizeof *batch->injects);
    if (!batch->arena || !batch->hdr || !batch->frames || !batch->recs || !batch->iovs || !batch->msgs ||
        !batch->injects || !batch->targets || !batch->copies) {
        wn_batch_free(batch);
        return NULL;
    }
    batch->rx_vlen = WN_DGRAMS;
    return batch;
}

void wn_batch_free(wn_batch *batch)
{
    if (!batch)
        return;
    unmap(batch->arena, WN_ARENA_BYTES);
    unmap(batch->hdr, WN_HDR_BYTES);
    unmap(batch->frames, WN_FRAMES * sizeof *batch->frames);
    unmap(batch->copies, WN_FRAMES * sizeof *batch->copies);
    unmap(batch->targets, WN_FRAMES * WN_RECEIVERS_MAX * sizeof *batch->targets);
    unmap(batch->recs, WN_RECS * sizeof *batch->recs);
    unmap(batch->iovs, WN_IOVS * sizeof *batch->iovs);
    unmap(batch->msgs, WN_MSGS * sizeof *batch->msgs);
    unmap(batch->injects, WN_FRAMES * sizeof *batch->injects);
    unmap(batch->seal, WN_SEAL_BYTES);
    free(batch->opened);
    wn_scratch_free(batch->scratch);
    free(batch);
}

wn_datapath *wn_datapath_new(void)
{
    wn_datapath *dp = calloc(1, sizeof *dp);
    if (!dp)
        return NULL;
    dp->fdb = wn_fdb_new();
    dp->forwarders = calloc(WN_FORWARDERS_MAX, sizeof *dp->forwarders);
    if (!dp->fdb || !dp->forwarders) {
        wn_fdb_free(dp->fdb);
        free(dp->forwarders);
        free(dp);
        return NULL;
    }
    dp->moves.fd = dp->wanted.fd = -1;
    dp->streams.epoll = dp->streams.ended_fd = -1;
    wn_rwlock_init(&dp->lock);
    wn_rwlock_init(&dp->step_lock);
    pthread_mutex_init(&dp->fdb_lock, NULL);
    pthread_mutex_init(&dp->peer_sockets.lock, NULL);
    return dp;
}

static void free_keys(wn_forwarder *f)
{
    wn_session_free(f->session);
    wn_session_free(f->former);
}

void wn_datapath_free(wn_datapath *dp)
{
    if (!dp)
        return;
    wn_tables_free(dp->tables);
    wn_fdb_free(dp->fdb);
    for (uint32_t i = 0; i < WN_FORWARDERS_MAX; i++)
        free_keys(&dp->forwarders[i]);
    for (uint32_t i = 0; i < WN_NEIGHBOURS_MAX; i++)
        wn_stream_free(&dp->forwarders[i]);
    if (dp->streams.epoll >= 0)
        close(dp->streams.epoll);
    free(dp->forwarders);
    free(dp->floods.receivers);
    wn_peer_sockets_close(&dp->peer_sockets);
    pthread_mutex_destroy(&dp->peer_sockets.lock);
    wn_rwlock_destroy(&dp->lock);
    wn_rwlock_destroy(&dp->step_lock);
    pthread_mutex_destroy(&dp->fdb_lock);
    free(dp);
}

void wn_datapath_swap(wn_datapath *dp, wn_tables *tables)
{
    wn_wrlock(&dp->lock);
    wn_tables *old = dp->tables;
    dp->tables = tables;
    if (old) {
        wn_trees_compare(old, tables, wn_coarse_ms(dp));
        pthread_mutex_lock(&dp->fdb_lock);
        for (uint16_t i = 0; i < old->n_peers; i++)
            if (old->peers[i].known && (i >= tables->n_peers || !tables->peers[i].known)) {
                wn_fdb_forget_peer(dp->fdb, i);
                wn_path_postpone(dp, i, 0);
                dp->floods.epochs[i]++;
            }
        if (old->ourself != tables->ourself)
            wn_fdb_forget_peer(dp->fdb, old->ourself);
        pthread_mutex_unlock(&dp->fdb_lock);
    }
    wn_wrunlock(&dp->lock);
    wn_fast_set_names(wn_fdb_fast(dp->fdb), old, tables);
    wn_tables_free(old);
}

void wn_datapath_set_fast(wn_datapath *dp, wn_fast *fast)
{
    pthread_mutex_lock(&dp->fdb_lock);
    wn_fdb_set_fast(dp->fdb, fast);
    pthread_mutex_unlock(&dp->fdb_lock);
    wn_fast_set_names(fast, NULL, dp->tables);
}

wn_fdb *wn_datapath_fdb(wn_datapath *dp) { return dp->fdb; }

size_t wn_datapath_fdb_dump(wn_datapath *dp, wn_fdb_entry *out, size_t cap, size_t *total)
{
    pthread_mutex_lock(&dp->fdb_lock);
    size_t n = wn_fdb_dump(dp->fdb, out, cap);
    *total = wn_fdb_size(dp->fdb);
    pthread_mutex_unlock(&dp->fdb_lock);
    return n;
}

void wn_datapath_counters(const wn_datapath *dp, uint64_t *out)
{
    for (int i = 0; i < WN_C__COUNT; i++)
        out[i] = __atomic_load_n(&dp->counters[i], __ATOMIC_RELAXED);
}

void wn_datapath_count(wn_datapath *dp, int counter, uint64_t n)
{
    if (counter >= 0 && counter < WN_C__COUNT)
        wn_count(dp, counter, n);
}

int wn_forwarder_set(wn_datapath *dp, uint16_t forwarder, uint16_t peer, const uint8_t name[6], const wn_addr *addr,
                     uint16_t port)
{
    if (forwarder >= WN_FORWARDERS_MAX)
        return WN_ERR_RANGE;
    wn_wrlock(&dp->lock);
    wn_forwarder *f = &dp->forwarders[forwarder];
    if (!f->in_use || f->peer != peer) {
        free_keys(f);
        wn_stream_free(f);
        memset(f, 0, sizeof *f);
        wn_forwarder_size(f, WN_MTU_INITIAL, WN_OVERHEAD_PLAIN);
    }
    if (!wn_addr_equal(&f->addr, addr)) { /* the new path may accept UDP GSO, and may need no per-peer sockets */
        wn_offload_backoff_reset(&f->gso_backoff);
        __atomic_store_n(&f->own_pair, 0, __ATOMIC_RELAXED);
    }
    dp->floods.epochs[peer % WN_PEERS_MAX]++;
    if (!wn_addr_is_set(addr))
        f->stream_use = WN_STREAM_UNUSED;
    f->in_use = 1;
    f->peer = peer;
    memcpy(f->name, name, WN_NAME_LEN);
    f->addr = *addr;
    f->port = port;
    wn_wrunlock(&dp->lock);
    return WN_OK;
}

int wn_forwarder_set_source(wn_datapath *dp, uint16_t forwarder, const wn_addr *addr, int only)
{
    if (forwarder >= WN_FORWARDERS_MAX)
        return WN_ERR_RANGE;
    wn_wrlock(&dp->lock);
    dp->forwarders[forwarder].from = *addr;
    dp->forwarders[forwarder].from_only = only != 0;
    wn_wrunlock(&dp->lock);
    return WN_OK;
}

int wn_forwarder_set_vxlan(wn_datapath *dp, uint16_t forwarder, const wn_addr *addr)
{
    if (forwarder >= WN_FORWARDERS_MAX)
        return WN_ERR_RANGE;
    wn_wrlock(&dp->lock);
    dp->forwarders[forwarder].vxlan_addr = *addr;
    wn_wrunlock(&dp->lock);
    return WN_OK;
}

int wn_forwarder_set_mtu(wn_datapath *dp, uint16_t forwarder, uint32_t mtu, uint32_t overhead, int stack_frag)
{
    if (forwarder >= WN_FORWARDERS_MAX || mtu > WN_MTU_INITIAL || mtu < 68 || overhead < WN_OVERHEAD_PLAIN ||
        overhead > 256)
        return WN_ERR_RANGE;
    wn_wrlock(&dp->lock);
    wn_forwarder *f = &dp->forwarders[forwarder];
    wn_forwarder_size(f, mtu, overhead);
    f->stack_frag = stack_frag;
    wn_wrunlock(&dp->lock);
    return WN_OK;
}

uint32_t wn_datapath_refused_gso_types(const wn_datapath *dp)
{
    uint32_t gso_types = 0;
    for (uint32_t i = 0; i < WN_COALESCE_TYPES; i++)
        if (__atomic_load_n(&dp->coalesce_backoff[i].err, __ATOMIC_RELAXED))
            gso_types |= 1u << i;
    return gso_types;
}

void wn_datapath_set_port_mtu(wn_datapath *dp, uint32_t mtu)
{
    __atomic_store_n(&dp->port_mtu, mtu > 0xffffu ? 0 : mtu, __ATOMIC_RELAXED);
}

int wn_forwarder_clear(wn_datapath *dp, uint16_t forwarder)
{
    if (forwarder >= WN_FORWARDERS_MAX)
        return WN_ERR_RANGE;
    wn_wrlock(&dp->lock);
    if (dp->forwarders[forwarder].session)
        wn_scratch_wipe_all(dp);
    free_keys(&dp->forwarders[forwarder]);
    wn_stream_free(&dp->forwarders[forwarder]);
    memset(&dp->forwarders[forwarder], 0, sizeof dp->forwarders[forwarder]);
    wn_wrunlock(&dp->lock);
    return WN_OK;
}

int wn_forwarder_get_stats(wn_datapath *dp, uint16_t forwarder, wn_forwarder_stats *out)
{
    if (forwarder >= WN_FORWARDERS_MAX)
        return WN_ERR_RANGE;
    wn_rdlock(&dp->lock);
    const wn_forwarder *f = &dp->forwarders[forwarder];
    out->tx_frames = __atomic_load_n(&f->tx_frames, __ATOMIC_RELAXED);
    out->tx_datagrams = __atomic_load_n(&f->tx_datagrams, __ATOMIC_RELAXED);
    out->tx_bytes = __atomic_load_n(&f->tx_bytes, __ATOMIC_RELAXED);
    out->rx_frames = __atomic_load_n(&f->rx_frames, __ATOMIC_RELAXED);
    out->rx_datagrams = __atomic_load_n(&f->rx_datagrams, __ATOMIC_RELAXED);
    out->rx_bytes = __atomic_load_n(&f->rx_bytes, __ATOMIC_RELAXED);
    out->segments_err = __atomic_load_n(&f->gso_backoff.err, __ATOMIC_RELAXED);
    pthread_mutex_lock(&dp->fdb_lock);
    out->wrong_addr = f->wrong_addr;
    out->wrong_addr_s = f->wrong_addr_s;
    pthread_mutex_unlock(&dp->fdb_lock);
    out->mtu = f->mtu;
    out->addr = f->addr;
    out->port = f->port;
    wn_rdunlock(&dp->lock);
    return WN_OK;
}
