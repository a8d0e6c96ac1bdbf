/* sightings.c - tracks IP addresses that are used on another host than the ring implies, as with VRRP or MetalLB.
 *
 * A sighting records the peer from which ARP or neighbour discovery for such an address was last seen. It only adds one
 * target to the requests for that address, and a repeated request is flooded anyway. So it does no harm if the table
 * loses entries or keeps stale ones, and the table needs neither collision chains nor timers.
 *
 * A sighting of an address in our own part of the ring is also a claim: ARP caches may now map that address to a MAC
 * address other than the derived one. Control is notified of each claim. When it gives the address to the next
 * container, it then announces that container's MAC address. floods.h explains the other terms.
 */
#include "floods.h"
#include "packets/bytes.h"

static uint32_t slot_of(const wn_addr *addr) { return wn_slot_of(addr, sizeof *addr, NULL, 0, WN_SIGHTING_SLOTS); }

static bool is_derived(const wn_datapath *dp, const uint8_t *mac, const wn_addr *addr)
{
    return memcmp(mac, dp->floods.settings.mac_prefix, 3) == 0 && memcmp(mac + 3, addr->bytes + 13, 3) == 0;
}

void wn_sighting_note(wn_datapath *dp, const wn_frame *frame, const wn_addr *sender)
{
    wn_floods *floods = &dp->floods;
    wn_addr addr = *sender;
    if (!wn_addr_is_set(&addr))
        return;
    const uint16_t owner = wn_to_ring(dp, &addr) ? wn_ring_owner(dp, &addr) : (uint16_t)WN_PEER_NONE;
    const bool ours = owner == dp->tables->ourself;
    wn_sighting *slot = &floods->sightings[slot_of(&addr)];
    const bool listed = wn_addr_equal(&slot->addr, &addr);
    if (owner == frame->src_peer && (!ours || is_derived(dp, frame->data + WN_MAC_LEN, &addr))) {
        if (listed)
            slot->addr = (wn_addr){{0}};
        return;
    }
    if (ours && !listed) {
        if (floods->n_claims == WN_CLAIMS_MAX)
            return; /* Record no sighting either, so that the next frame of this address makes the claim again. */
        floods->claims[floods->n_claims++] = wn_get32(addr.bytes + 12);
        wn_floods_notify(floods);
    }
    *slot = (wn_sighting){addr, frame->src_peer};
}

uint16_t wn_sighted_at(const wn_datapath *dp, const wn_addr *addr)
{
    const wn_sighting *slot = &dp->floods.sightings[slot_of(addr)];
    const bool valid = wn_addr_is_set(addr) && wn_addr_equal(&slot->addr, addr) && slot->peer < dp->tables->n_peers &&
                       dp->tables->peers[slot->peer].known;
    return valid ? slot->peer : (uint16_t)WN_PEER_NONE;
}

static uint32_t contested_slot_of(const wn_addr *addr)
{
    return wn_slot_of(addr, sizeof *addr, NULL, 0, WN_CONTESTED_SLOTS);
}

/* Mark one of our link-local addresses as contested if another host probes or uses it. The mark is never removed, since
 * our container with that address may start later. A needless mark costs only two flooded frames. */
void wn_contest_note(wn_floods *floods, const wn_group_frame *seen)
{
    const uint8_t *mac = floods->settings.mac_prefix;
    const uint8_t ours[] = {0xfe, 0x80, [8] = mac[0] ^ 2, mac[1], mac[2], 0xff, 0xfe};
    const wn_addr *addr = seen->kind == WN_GROUP_REQUEST ? &seen->sender : &seen->target;
    if (memcmp(addr->bytes, ours, sizeof ours) == 0)
        floods->contested[contested_slot_of(addr)] = true;
}

bool wn_is_contested(const wn_floods *floods, const wn_addr *addr)
{
    return floods->contested[contested_slot_of(addr)];
}

size_t wn_claims_take(wn_datapath *dp, uint32_t *out)
{
    pthread_mutex_lock(&dp->fdb_lock);
    const size_t n = dp->floods.n_claims;
    memcpy(out, dp->floods.claims, n * sizeof *out);
    dp->floods.n_claims = 0;
    pthread_mutex_unlock(&dp->fdb_lock);
    return n;
}
