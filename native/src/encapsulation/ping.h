/* ping.h - the functions that handle the frames of `weft ping`. The stages of forwarding (weft_datapath.h) call them,
 * and must hold the datapath's read lock. */
#ifndef WN_PING_H
#define WN_PING_H

#include "base/datapath.h"
#include "fast_path/fast_maps.h"

/* Return true if a frame has the MAC addresses of a ping. An ICMP error about a ping, which has the same addresses
 * swapped, counts too. */
static inline bool wn_is_ping(const uint8_t *frame)
{
    static const uint8_t macs[3][WN_MAC_LEN] = {WN_PING_MAC, {0}, WN_PING_MAC};
    const uint8_t *both = (const uint8_t *)macs;
    return memcmp(frame, both, 2 * WN_MAC_LEN) == 0 || memcmp(frame, both + WN_MAC_LEN, 2 * WN_MAC_LEN) == 0;
}

/* Return true if a ping must neither open a direct path nor keep one open. */
bool wn_ping_is_passive(const uint8_t *frame, uint32_t len);
/* Address a ping that was read from our bridge port to the peer that the ping names. */
void wn_ping_captured(const wn_tables *tables, wn_frame *frame);
/* Record in a ping the hop by which it leaves this router, or by which it has arrived. */
void wn_ping_leaves(const wn_datapath *dp, wn_frame *frame, uint16_t forwarder);
void wn_ping_enters(const wn_datapath *dp, wn_frame *frame, const wn_dgram *dgram);
/* Deliver, reply to, or drop a ping that is addressed to us. The caller also holds the FDB's lock. */
void wn_ping_arrived(wn_datapath *dp, wn_frame *frame, uint32_t now_s);

#endif
