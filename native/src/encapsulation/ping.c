/* ping.c - sends and traces the frames of `weft ping`, and replies to them (docs/protocol/echoes.md#pings).
 *
 * A ping is a unicast IPv4 packet with DF, so relays of any release apply the same size rules to it as to a container's
 * packet. Its source MAC address is zero, and no bridge forwards such a frame. So containers can neither send nor
 * receive a ping. Control sends requests on the router's port, and reads the replies there. Between VXLAN neighbours,
 * native/bpf/fast.bpf.c does the work of this file.
 */
#include "ping.h"

#include <stddef.h>

#include "packets/bytes.h"
#include "tables/tables.h"

#define PROTOCOL_AT 23u
/* Offset of the quoted ping's kind in an ICMP error. It follows the ICMP header and the quoted IP header. */
#define QUOTED_KIND_AT (WN_PING_AT + 8u + 20u)

static bool has_ping_header(const uint8_t *frame, uint32_t len)
{
    return len >= WN_PING_LEN && frame[0] && frame[PROTOCOL_AT] == WN_PING_PROTOCOL;
}

/* Return the ping header of a request or a reply; NULL for any other frame. */
static struct wn_ping *header_of(const wn_frame *frame)
{
    return has_ping_header(frame->data, frame->len) ? (struct wn_ping *)(frame->data + WN_PING_AT) : NULL;
}

static const uint8_t *own_name(const wn_datapath *dp) { return dp->tables->peers[dp->tables->ourself].name; }

bool wn_ping_is_passive(const uint8_t *frame, uint32_t len)
{
    return !has_ping_header(frame, len) || (frame[WN_PING_AT + offsetof(struct wn_ping, flags)] & WN_PING_PASSIVE);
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

/* Add a hop to a ping's trace. Both ends of a hop record it, because the other end may not support pings, and then
 * records nothing. The receiver's entry replaces the sender's. */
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

/* Send a frame back to its source peer, subject to a rate limit for each peer. */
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

/* Handle an ICMP error about a ping. An error about our reply is forwarded to the requester, which would otherwise
 * mistake a lower MTU on the return route for a black hole. The quoted ping is changed to a request, so that the error
 * is forwarded only once. */
static void handle_icmp_error(wn_datapath *dp, wn_frame *frame, uint32_t now_s)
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
    frame->here = 1; /* makes wn_oversize report the bridge's MTU to the sender of a longer ping */
    if (frame->len > QUOTED_KIND_AT && frame->data[PROTOCOL_AT] == IPPROTO_ICMP) {
        handle_icmp_error(dp, frame, now_s);
    } else if (!ping || memcmp(ping->to, own_name(dp), WN_NAME_LEN) != 0) {
        /* The ping is malformed, or is for another peer. The latter happens because a peer without support for pings
         * floods the pings that are addressed to it. */
        frame->deliver = 0;
        wn_count(dp, WN_C_DROP_PING, 1);
    } else if (ping->kind == WN_PING_REQUEST && (!mtu || frame->len <= mtu + WN_ETH_LEN)) {
        ping->kind = WN_PING_REPLY;
        memcpy(ping->to, dp->tables->peers[frame->src_peer].name, WN_NAME_LEN);
        memcpy(ping->from, own_name(dp), WN_NAME_LEN);
        send_back(dp, frame, now_s);
    }
}
