/* ping.c - sends, traces and answers the frames of `weft ping` (docs/protocol/echoes.md#pings).
 *
 * A ping is a unicast IPv4 packet with DF, so relays of any release apply the same size rules as to a container's. Its
 * source MAC is 0, which no bridge forwards: containers can neither send one nor receive one. Control sends requests on
 * the router's port and sees the replies there. Between VXLAN neighbours, native/bpf/fast.bpf.c does this work.
 */
#include "ping.h"

#include <stddef.h>

#include "packets/bytes.h"
#include "tables/tables.h"

#define PROTOCOL_AT 23u
/* In an ICMP error: the kind of the ping that it quotes, after the ICMP header and the quoted IP header. */
#define QUOTED_KIND_AT (WN_PING_AT + 8u + 20u)

static bool is_whole(const uint8_t *frame, uint32_t len)
{
    return len >= WN_PING_LEN && frame[0] && frame[PROTOCOL_AT] == WN_PING_PROTOCOL;
}

/* Return the header of a request or a reply; NULL for anything else. */
static struct wn_ping *header_of(const wn_frame *frame)
{
    return is_whole(frame->data, frame->len) ? (struct wn_ping *)(frame->data + WN_PING_AT) : NULL;
}

static const uint8_t *own_name(const wn_datapath *dp) { return dp->tables->peers[dp->tables->ourself].name; }

bool wn_ping_is_passive(const uint8_t *frame, uint32_t len)
{
    return !is_whole(frame, len) || (frame[WN_PING_AT + offsetof(struct wn_ping, flags)] & WN_PING_PASSIVE);
}

void wn_ping_captured(const wn_tables *tables, wn_frame *frame)
{
    const struct wn_ping *ping = header_of(frame);
    frame->src_peer = tables->ourself;
    frame->dst_peer = ping ? wn_tables_find(tables, ping->to) : (uint16_t)WN_PEER_NONE;
    if (frame->dst_peer == WN_PEER_NONE || frame->dst_peer == tables->ourself)
        frame->drop = WN_C_DROP_PING;
    else
        frame->relay = 1;
}

/* Both ends of a hop record it, since either may be an older peer. The receiver's entry replaces the sender's. */
static void record_hop(wn_frame *frame, const uint8_t *from, const uint8_t *to, int flags)
{
    struct wn_ping *ping = header_of(frame);
    if (!ping || ping->n_hops > WN_PING_HOPS)
        return;
    struct wn_ping_hop hop = {.flags = (uint8_t)flags}, *hops = (struct wn_ping_hop *)(ping + 1);
    memcpy(hop.from, from, WN_NAME_LEN);
    memcpy(hop.to, to, WN_NAME_LEN);
    if (ping->n_hops && memcmp(&hops[ping->n_hops - 1], &hop, offsetof(struct wn_ping_hop, flags)) == 0)
        ping->n_hops--;
    if (ping->n_hops < WN_PING_HOPS)
        hops[ping->n_hops++] = hop;
}

static int flags_of(const wn_datapath *dp, uint16_t forwarder)
{
    return dp->forwarders[forwarder].session ? WN_HOP_ENCRYPTED : 0;
}

void wn_ping_leaves(const wn_datapath *dp, wn_frame *frame, uint16_t forwarder)
{
    const wn_forwarder *to = &dp->forwarders[forwarder];
    const int overlay = to->stream_use == WN_STREAM_SENDS ? WN_HOP_TCP : 0;
    record_hop(frame, own_name(dp), to->name, flags_of(dp, forwarder) | overlay);
}

void wn_ping_enters(const wn_datapath *dp, wn_frame *frame, const wn_dgram *dgram)
{
    const int overlay = dgram->by_stream ? WN_HOP_TCP : dgram->port ? 0 : WN_HOP_VXLAN; /* an upcall has no port */
    record_hop(frame, dp->forwarders[frame->from].name, own_name(dp), flags_of(dp, frame->from) | overlay);
}

/* Send a frame back to its source peer, within that peer's own rate limit. */
static void send_back(wn_datapath *dp, wn_frame *frame, uint32_t now_s)
{
    wn_budget *budget = &dp->ping_budgets[frame->src_peer];
    if (budget->at_s != now_s)
        *budget = (wn_budget){.at_s = now_s};
    frame->deliver = 0;
    if (++budget->spent > WN_PINGS_PER_SECOND) {
        wn_count(dp, WN_C_DROP_PING, 1);
        return;
    }
    frame->dst_peer = frame->src_peer;
    frame->src_peer = dp->tables->ourself;
    frame->from = WN_FORWARDER_NONE;
    frame->relay = 1;
}

/* An error about our reply goes on to the requester, which would else take a lower MTU of the return route for a
 * black hole. It then quotes a request, so it is passed on only once. */
static void take_error(wn_datapath *dp, wn_frame *frame, uint32_t now_s)
{
    static const uint8_t macs[2 * WN_MAC_LEN] = WN_PING_MAC;
    memcpy(frame->data, macs, sizeof macs);
    if (frame->data[QUOTED_KIND_AT] == WN_PING_REPLY) {
        frame->data[QUOTED_KIND_AT] = WN_PING_REQUEST;
        send_back(dp, frame, now_s);
    }
}

void wn_ping_arrived(wn_datapath *dp, wn_frame *frame, uint32_t now_s)
{
    struct wn_ping *ping = header_of(frame);
    const uint32_t mtu = __atomic_load_n(&dp->port_mtu, __ATOMIC_RELAXED);
    frame->here = 1; /* for wn_oversize, which reports the bridge's MTU to the sender of a longer ping */
    if (frame->len > QUOTED_KIND_AT && frame->data[PROTOCOL_AT] == IPPROTO_ICMP) {
        take_error(dp, frame, now_s);
    } else if (!ping || memcmp(ping->to, own_name(dp), WN_NAME_LEN) != 0) { /* an older peer floods pings for itself */
        frame->deliver = 0;
        wn_count(dp, WN_C_DROP_PING, 1);
    } else if (ping->kind == WN_PING_REQUEST && (!mtu || frame->len <= mtu + WN_ETH_LEN)) {
        ping->kind = WN_PING_REPLY;
        memcpy(ping->to, dp->tables->peers[frame->src_peer].name, WN_NAME_LEN);
        memcpy(ping->from, own_name(dp), WN_NAME_LEN);
        send_back(dp, frame, now_s);
    }
}
