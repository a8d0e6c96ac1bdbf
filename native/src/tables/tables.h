/* tables.h - functions of the FDB and the tables for other directories. */
#ifndef WN_TABLES_H
#define WN_TABLES_H

#include "base/datapath.h"

/* With 100,000 MACs every FDB slot is a cache miss, so it is prefetched this many frames ahead. */
#define WN_FDB_AHEAD 8u
void wn_fdb_prefetch(const wn_fdb *fdb, const uint8_t mac[WN_MAC_LEN]);
static inline void wn_fdb_prefetch_frame(const wn_fdb *fdb, const wn_frame *frame)
{
    if (frame->len >= WN_ETH_LEN) {
        wn_fdb_prefetch(fdb, frame->data);
        wn_fdb_prefetch(fdb, frame->data + WN_MAC_LEN);
    }
}

/* Set a forwarder's MTU and overhead, and the payload limit that results; under the write lock. */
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

/* Return the forwarder by which a peer's own datagrams arrive: that of its connection, else that of its direct path. */
static inline uint16_t wn_forwarder_of(const wn_datapath *dp, uint16_t peer)
{
    if (peer == WN_PEER_NONE)
        return WN_FORWARDER_NONE;
    const uint16_t connection = dp->tables->peers[peer].forwarder;
    return connection == WN_FORWARDER_NONE && dp->forwarders[wn_path_of(peer)].in_use ? wn_path_of(peer) : connection;
}

/* These four are called with the read lock. Return the forwarder for a frame of ours to a peer. */
uint16_t wn_first_hop(wn_datapath *dp, uint16_t peer, uint32_t frame_len, uint32_t now_s);
/* Note a relayed frame from or for the peer whose forwarder is `own`: it keeps a path open that is given up. */
void wn_path_bypassed(wn_datapath *dp, uint16_t own);
/* Return the same, but neither request a direct path nor count one as used. */
uint16_t wn_present_hop(const wn_datapath *dp, uint16_t peer);
/* Report that a peer without a forwarder needs a path. */
void wn_path_want(wn_datapath *dp, uint16_t peer, uint32_t now_s);
/* Return the forwarder of the path whose VXLAN has this source and VNI; NULL if there is none. */
const wn_forwarder *wn_path_by_vni(const wn_datapath *dp, const wn_addr *addr, uint32_t vni);

static inline void wn_path_used(wn_forwarder *f, uint8_t use)
{
    if (use & ~__atomic_load_n(&f->path.use, __ATOMIC_RELAXED))
        __atomic_fetch_or(&f->path.use, use, __ATOMIC_RELAXED);
}

/* Return the kernel's copy of the FDB; NULL if there is none. Only the main loop's thread changes that. */
const wn_fast *wn_fdb_fast(const wn_fdb *fdb);
/* Remove expired FDB entries once a minute; called with the FDB's lock. Traffic drives it, so there is no timer. */
void wn_datapath_sweep(wn_datapath *dp, uint32_t now_s);
uint16_t wn_tables_find(const wn_tables *tables, const uint8_t name[WN_NAME_LEN]);
/* Copy all entries to the kernel, and each change from now on; NULL: stop copying. */
void wn_fdb_set_fast(wn_fdb *fdb, const wn_fast *fast);
/* Note a frame from the overlay, and a captured one whose source is known elsewhere; with the FDB's lock. */
void wn_moves_received(wn_moves *moves, const wn_frame *frame, uint32_t now_s);
void wn_moves_refused(wn_moves *moves, const wn_frame *frame, uint32_t now_s);

#endif
