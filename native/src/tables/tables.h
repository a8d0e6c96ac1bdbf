/* tables.h - functions of the FDB and the tables for other directories. */
#ifndef WN_TABLES_H
#define WN_TABLES_H

#include "datapath.h"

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

/* Remove expired FDB entries once a minute; called with the FDB's lock. Traffic drives it, so there is no timer. */
void wn_datapath_sweep(wn_datapath *dp, uint32_t now_s);
uint16_t wn_tables_find(const wn_tables *tables, const uint8_t name[WN_NAME_LEN]);
/* Copy all entries to the kernel, and each change from now on; NULL: stop copying. */
void wn_fdb_set_fast(wn_fdb *fdb, const wn_fast *fast);
/* Note a frame from the overlay, and a captured one whose source is known elsewhere; with the FDB's lock. */
void wn_moves_received(wn_moves *moves, const wn_frame *frame, uint32_t now_s);
void wn_moves_refused(wn_moves *moves, const wn_frame *frame, uint32_t now_s);

#endif
