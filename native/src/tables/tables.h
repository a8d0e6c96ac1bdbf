/* tables.h - declares the functions of the FDB, the tables and the direct paths that other directories use. */
#ifndef WN_TABLES_H
#define WN_TABLES_H

#include "base/datapath.h"

/* FDB slots are prefetched this many frames ahead, because with 100,000 MAC addresses every lookup misses the cache. */
#define WN_FDB_AHEAD 8u
void wn_fdb_prefetch(const wn_fdb *fdb, const uint8_t mac[WN_MAC_LEN]);
static inline void wn_fdb_prefetch_frame(const wn_fdb *fdb, const wn_frame *frame)
{
    if (frame->len >= WN_ETH_LEN) {
        wn_fdb_prefetch(fdb, frame->data);
        wn_fdb_prefetch(fdb, frame->data + WN_MAC_LEN);
    }
}

/* Set a forwarder's MTU and overhead, and derive its limit for UDP payloads. The caller holds the write lock. */
static inline void wn_forwarder_size(wn_forwarder *f, uint32_t mtu, uint32_t overhead)
{
    f->mtu = mtu;
    f->overhead = overhead;
    uint32_t payload = mtu + overhead - WN_IP_UDP_LEN;
    f->max_payload = payload > WN_PAYLOAD_MAX ? WN_PAYLOAD_MAX : payload;
}

static inline uint16_t wn_path_of(uint16_t peer) { return (uint16_t)(WN_NEIGHBOURS_MAX + peer); }

static inline bool wn_is_path(uint16_t forwarder)
{
    return forwarder >= WN_NEIGHBOURS_MAX && forwarder != WN_FORWARDER_NONE;
}

/* Return the forwarder that exchanges datagrams with a peer directly: that of the connection if there is one, else that
 * of the direct path, else WN_FORWARDER_NONE. */
static inline uint16_t wn_forwarder_of(const wn_datapath *dp, uint16_t peer)
{
    if (peer == WN_PEER_NONE)
        return WN_FORWARDER_NONE;
    const uint16_t connection = dp->tables->peers[peer].forwarder;
    return connection == WN_FORWARDER_NONE && dp->forwarders[wn_path_of(peer)].in_use ? wn_path_of(peer) : connection;
}

/* The caller of the next five functions holds the read lock. */

/* Return the forwarder for a frame from this host to a peer: its direct path if that is usable, else the next hop of
 * its route. Mark the path as used, or request a path if the peer has neither a path nor a connection. */
uint16_t wn_first_hop(wn_datapath *dp, uint16_t peer, uint32_t frame_len, uint32_t now_s);
/* Record that a frame to or from a peer was relayed although the peer has the forwarder `own`. If `own` is a direct
 * path that is bypassed as silent or lossy, this keeps the path from closing as idle. */
void wn_path_bypassed(wn_datapath *dp, uint16_t own);
/* Return the same forwarder as wn_first_hop, but neither request a direct path nor mark a path as used. */
uint16_t wn_present_hop(const wn_datapath *dp, uint16_t peer);
/* Report that a peer without a forwarder needs a direct path. */
void wn_path_want(wn_datapath *dp, uint16_t peer, uint32_t now_s);
/* Return the forwarder of the direct path whose VXLAN datagrams have this source and VNI; NULL if there is none. */
const wn_forwarder *wn_path_by_vni(const wn_datapath *dp, const wn_addr *addr, uint32_t vni);

static inline void wn_path_used(wn_forwarder *f, uint8_t use)
{
    if (use & ~__atomic_load_n(&f->path.use, __ATOMIC_RELAXED))
        __atomic_fetch_or(&f->path.use, use, __ATOMIC_RELAXED);
}

/* Return the fast path that mirrors the FDB; NULL if there is none. Only the main loop's thread changes this value. */
const wn_fast *wn_fdb_fast(const wn_fdb *fdb);
/* Remove the expired FDB entries, at most once a minute. The stages call this as they forward frames, so no timer is
 * needed. The caller holds fdb_lock. */
void wn_datapath_sweep(wn_datapath *dp, uint32_t now_s);
/* Return the index of the peer with this name, or WN_PEER_NONE. */
uint16_t wn_tables_find(const wn_tables *tables, const uint8_t name[WN_NAME_LEN]);
/* Copy all FDB entries to the kernel, and mirror each change from now on. With NULL, stop mirroring. */
void wn_fdb_set_fast(wn_fdb *fdb, const wn_fast *fast);
/* Remember a frame from the overlay, so that a captured copy of it reveals a loop. The caller holds fdb_lock. */
void wn_moves_received(wn_moves *moves, const wn_frame *frame, uint32_t now_s);
/* Keep a captured frame that was dropped because the FDB has its source at another peer. The caller holds fdb_lock. */
void wn_moves_refused(wn_moves *moves, const wn_frame *frame, uint32_t now_s);

#endif
