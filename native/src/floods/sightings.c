/* sightings.c - tracks IP addresses that are used on another host than the ring implies, as with VRRP or MetalLB.
 *
 * A sighting records the peer from which ARP or neighbour discovery for such an address was last seen. It only adds one
 * target to the requests for that address, and a repeated request is flooded anyway. So it does no harm if the table
 * loses entries or keeps stale ones, and the table needs neither collision chains nor timers.
 */
#include "floods.h"

static uint32_t slot_of(const wn_addr *addr) { return wn_slot_of(addr, sizeof *addr, NULL, 0, WN_SIGHTING_SLOTS); }

void wn_sighting_note(wn_datapath *dp, const wn_frame *frame, const wn_addr *sender)
{
    wn_addr addr = *sender;
    if (!wn_addr_is_set(&addr))
        return;
    const uint16_t owner = wn_to_ring(dp, &addr) ? wn_ring_owner(dp, &addr) : (uint16_t)WN_PEER_NONE;
    wn_sighting *slot = &dp->floods.sightings[slot_of(&addr)];
    if (owner != frame->src_peer)
        *slot = (wn_sighting){addr, frame->src_peer};
    else if (wn_addr_equal(&slot->addr, &addr))
        slot->addr = (wn_addr){{0}};
}

uint16_t wn_sighted_at(const wn_datapath *dp, const wn_addr *addr)
{
    const wn_sighting *slot = &dp->floods.sightings[slot_of(addr)];
    const bool valid = wn_addr_is_set(addr) && wn_addr_equal(&slot->addr, addr) && slot->peer < dp->tables->n_peers &&
                       dp->tables->peers[slot->peer].known;
    return valid ? slot->peer : (uint16_t)WN_PEER_NONE;
}
