/* flows.bpf.c - the flow cache: it records what the host does to a flow's packets, and repeats that for a moment.
 *
 *   port   -[port_in]--+--> bridge, packet filter, fast path, routing --+--[uplink_out]-> uplink
 *   uplink -[uplink_in]+                                                +--[port_out]---> port
 *                      +---------------------- cached ---------------------->
 *
 * Time is divided into periods. In each, the first packet of a direction takes the ordinary path, and the program at
 * its exit records device and headers. When all such packets have left, later ones get the same headers and go there
 * directly. So no rule, route, neighbour or MTU has to be watched: what has changed holds from the next period on. A
 * packet that the host drops never leaves, and none is cached behind it. None overtakes another either.
 *
 * Only the host's own work is skipped. A packet may leave to a router or a firewall and return with the same addresses
 * and ports, so an exit counts only for the very packet that has entered, and only if it has stayed in the host.
 *
 * The router adds a flow once port_out has reported it and conntrack calls it established. Everything unusual takes
 * the ordinary path, and no program here ends the classification of such a packet.
 *
 * Hooks hold stubs, as in fast.bpf.c. Needs Linux 5.13. Ref: docs/design/flow-cache.md.
 */
#include "packets.h"

static long (*const map_delete)(void *map, const void *key) = (void *)BPF_FUNC_map_delete_elem;
static long (*const ringbuf_output)(void *map, const void *data, __u64 size,
                                    __u64 flags) = (void *)BPF_FUNC_ringbuf_output;
static long (*const adjust_room)(void *skb, __s32 len, __u32 mode, __u64 flags) = (void *)BPF_FUNC_skb_adjust_room;
static long (*const csum_level)(void *skb, __u64 level) = (void *)BPF_FUNC_csum_level;
static long (*const change_proto)(void *skb, __u16 type, __u64 flags) = (void *)BPF_FUNC_skb_change_proto;
static long (*const change_type)(void *skb, __u32 type) = (void *)BPF_FUNC_skb_change_type;
static long (*const redirect_peer)(__u32 ifindex, __u64 flags) = (void *)BPF_FUNC_redirect_peer;
typedef struct bpf_sock *socket_lookup(void *skb, const void *tuple, __u32 size, __u64 netns, __u64 flags);
static socket_lookup *const lookup_tcp = (void *)BPF_FUNC_sk_lookup_tcp;
static socket_lookup *const lookup_udp = (void *)BPF_FUNC_sk_lookup_udp;
static long (*const release_socket)(void *socket) = (void *)BPF_FUNC_sk_release;

struct map flows SECTION("maps"), candidates SECTION("maps"), reports SECTION("maps"), ports SECTION("maps"),
    uplinks SECTION("maps"), cache SECTION("maps"), hooks SECTION("maps"), hints SECTION("maps");

#define ORDINARY TC_ACT_UNSPEC
#define KEEP_OFFLOADS (BPF_F_ADJ_ROOM_FIXED_GSO | BPF_F_ADJ_ROOM_NO_CSUM_RESET)
#define ENCAPSULATE \
    (KEEP_OFFLOADS | BPF_F_ADJ_ROOM_ENCAP_L4_UDP | BPF_F_ADJ_ROOM_ENCAP_L2_ETH | BPF_F_ADJ_ROOM_ENCAP_L2(ETH_HLEN))
#define PACKET_HOST 0
/* The tc_index of a cached packet from the VXLAN device to the uplink. */
#define CACHED 0x7760

/* A flow is reported after so many packets, and again at each power of two. They count for 2^11 ticks, 2 to 20 s. */
#define REPORT_PACKETS 32
#define EPOCH_SHIFT 11
/* So many packets of a new connection are not even counted. */
#define YOUNG_PACKETS 8
#define REPORTS_PER_S 200
/* conntrack compares an RST with the last ACK that it has seen, which goes wrong 2^31 bytes later. */
#define UNSEEN_MAX (1u << 28)
/* The other direction has to have left so recently, since that is where this one may enter. */
#define EXIT_AGE_NS (3 * WN_PERIOD_NS)
/* More payload than can ever leave within a period. */
#define SUSPENDED (1 << 30)

INLINE struct wn_flow_cache *find_cache(void)
{
    const __u32 first = 0;
    return map_lookup(&cache, &first);
}

/* Read the outer headers; return their length if they are those of the fast path, and 0 if not. */
INLINE __u32 parse_tunnel(struct __sk_buff *skb, struct wn_outer *outer)
{
    const __u32 len = parse_outer(skb, outer);
    const struct wn_flow_cache *all = len ? find_cache() : 0;
    return all && outer->to_port == all->vxlan_port ? len : 0;
}

/* Return a neighbour if the kernel forwards its frames unencrypted, and the router lets its flows be cached. */
INLINE const struct wn_fast_peer *find_neighbour(const __u32 *peer)
{
    const __u32 *is_hooked = map_lookup(&uplinks, peer);
    const struct wn_fast_peer *via = is_hooked && *is_hooked ? map_lookup(&peers, peer) : 0;
    return via && via->mtu && !via->sealed ? via : 0;
}

INLINE void flush_packets(struct wn_flow *flow)
{
    struct wn_flow_cache *all = flow->packets ? find_cache() : 0;
    if (all)
        __sync_fetch_and_add(&all->packets, flow->packets);
    flow->packets = 0;
}

/* Leave the rest of the period to the ordinary path. */
INLINE int suspend(struct wn_flow *flow)
{
    flow->pending = SUSPENDED;
    return ORDINARY;
}

/* Track TCP in place of conntrack, which never finds the window again once it has missed packets. The router corrects
 * conntrack's entry from this. An RST has to have the next sequence number, as in RFC 5961, section 3.2. */
INLINE void track(struct wn_flow *flow, const struct packet *packet)
{
    struct wn_flow_tcp *tcp = &flow->tcp;
    const __u32 sequence = be32(packet->tcp.sequence), ack = be32(packet->tcp.ack);
    if (packet->tcp.flags & RST) {
        const struct wn_flow *reply = map_lookup(&flows, &flow->reply);
        if (!reply || !reply->tcp.is_known || !tcp->is_known || sequence == reply->tcp.ack || sequence == tcp->end)
            tcp->has_reset = 1;
        else
            tcp->has_stray_reset = 1;
    } else if (is_tcp(packet) && packet->tcp.flags & ACK) {
        if (!tcp->is_known || (__s32)(ack - tcp->ack) > 0)
            tcp->ack = ack;
        tcp->end = sequence + packet->payload;
        tcp->window = packet->tcp.window;
        tcp->has_sent_data |= packet->payload != 0;
        tcp->is_known = 1;
    }
}

/* ---- entry ---------------------------------------------------------------------------------------------------- */

/* Begin a period with this packet, if it enters where the other direction leaves. Otherwise a container could feed
 * a flow of others with forged packets. */
INLINE void begin_period(struct wn_flow *flow, __u32 ifindex, const struct packet *packet, __u64 now)
{
    const struct wn_flow *reply = map_lookup(&flows, &flow->reply);
    flow->longest = 0;
    flow->until_ns = 0;
    suspend(flow);
    flush_packets(flow);
    if (!reply || reply->exit.ifindex != ifindex || reply->exit.seen_ns + EXIT_AGE_NS < now)
        return;
    if (!reply->exit.tunnel_len && !same_mac(source_mac(&packet->fields), reply->exit.fields.macs))
        return;
    flow->pending = flow->is_dormant ? SUSPENDED : 0;
    flow->entry = (struct wn_flow_entry){ifindex, reply->exit.tunnel_len, reply->exit.peer,
                                         source_of(&reply->exit.outer, reply->exit.tunnel_len), packet->fields};
    /* Both directions end together. So if conntrack has lost the flow, it next sees the end that speaks first, as it
     * would without the cache, and not a response that it cannot translate. */
    flow->until_ns = reply->until_ns > now ? reply->until_ns : now + WN_PERIOD_NS;
}

/* Return the flow of a packet if it enters where those of the last period did. */
INLINE struct wn_flow *enter(struct __sk_buff *skb, __u32 at, struct packet *packet)
{
    struct wn_flow *flow = parse(skb, at, packet) ? map_lookup(&flows, &packet->key) : 0;
    if (!flow)
        return 0;
    inspect(skb, at, packet);
    /* the kernel's tick is a mere variable, so the clock is read only once for each */
    const __u32 tick = (__u32)jiffies64();
    if (flow->tick != tick || !flow->until_ns) {
        const __u64 now = ktime_get_ns();
        flow->tick = tick;
        flow->active_ns = now;
        if (now >= flow->until_ns)
            begin_period(flow, skb->ifindex, packet, now);
    }
    return flow->entry.ifindex == skb->ifindex && flow->entry.tunnel_len == at ? flow : 0;
}

/* Return whether a packet may be cached. If not, later ones wait until it has left. */
INLINE int may_cache(struct __sk_buff *skb, struct wn_flow *flow, const struct packet *packet, int is_fit)
{
    track(flow, packet);
    if (!packet->is_plain || !same_fields(&packet->fields, &flow->entry.fields))
        suspend(flow);
    else if (is_fit && flow->pending <= 0 && packet->len <= flow->longest)
        return 1;
    else if (flow->pending < SUSPENDED)
        __sync_fetch_and_add(&flow->pending, weight_of(packet));
    skb->tc_index = ENTERED;
    return 0;
}

INLINE void account(struct wn_flow *flow, const struct packet *packet, __u32 segments)
{
    flow->packets += segments;
    flow->unseen += packet->payload;
}

/* Put a frame into the container at which its flow leaves. */
INLINE int deliver(struct __sk_buff *skb, struct packet *packet, const struct wn_flow *flow)
{
    if (rewrite(skb, 0, packet, flow) || change_type(skb, PACKET_HOST))
        return TC_ACT_SHOT;
    skb->mark = skb->priority = 0; /* as a veth pair does between namespaces */
    struct wn_flow_port *port = map_lookup(&ports, &flow->exit.ifindex);
    if (port)
        __sync_fetch_and_add(&port->delivered, skb->len);
    return (int)redirect_peer(flow->exit.ifindex, 0);
}

/* Return whether the neighbour at which a flow leaves takes this packet by VXLAN. */
INLINE int fits_tunnel(struct __sk_buff *skb, const struct packet *packet, const struct wn_flow *flow,
                       const struct wn_fast_peer *via)
{
    const struct wn_flow_exit *exit = &flow->exit;
    return packet->len <= via->mtu && is_to(&exit->outer, exit->tunnel_len, &via->remote) &&
           be32(via->vni_out << 8) == exit->outer.vni && skb->len - ETH_HLEN + exit->tunnel_len <= IP_MAX;
}

/* Send a frame to the neighbour at which its flow leaves.
 *
 * A program cannot ask segmentation for the UDP checksums that IPv6 needs, nor sum a payload. The VXLAN device does
 * both, so it encapsulates those frames. It has no queue, so they stay in order with the others. */
INLINE int encapsulate(struct __sk_buff *skb, struct packet *packet, struct wn_flow *flow,
                       const struct wn_fast_peer *via)
{
    const __u32 segments = segments_of(skb), len = skb->len;
    const int is_over_ipv6 = flow->exit.tunnel_len == TUNNEL6_LEN;
    __u32 room = is_over_ipv6 ? TUNNEL6_LEN : TUNNEL4_LEN, device = flow->exit.ifindex;
    if (is_over_ipv6 && (skb->gso_size || !has_checksum(skb, 0, packet))) {
        const struct wn_fast_settings *set = find_settings();
        if (!set || address_to(skb, via))
            return suspend(flow);
        room = 0;
        device = set->vxlan;
        skb->tc_index = CACHED;
    } else {
        const __u64 family = is_over_ipv6 ? BPF_F_ADJ_ROOM_ENCAP_L3_IPV6 : BPF_F_ADJ_ROOM_ENCAP_L3_IPV4;
        if (adjust_room(skb, (__s32)room, BPF_ADJ_ROOM_MAC, ENCAPSULATE | family))
            return suspend(flow);
        skb->mark = flow->exit.mark;
    }
    count(&flow->exit.peer, segments, len, 0);
    account(flow, packet, segments);
    if (rewrite(skb, room, packet, flow) || (room && store_outer(skb, &flow->exit, room, packet)))
        return TC_ACT_SHOT;
    skb->priority = flow->exit.priority;
    return (int)redirect(device, 0);
}

/* On the ingress of a container's port. */
SECTION("tc_port_in") int port_in(struct __sk_buff *skb)
{
    struct packet packet;
    skb->tc_index = 0; /* a veth pair keeps a tag, also one that the container has set */
    struct wn_flow *flow = skb->vlan_present ? 0 : enter(skb, 0, &packet);
    if (!flow)
        return ORDINARY;
    const int is_remote = flow->exit.tunnel_len != 0;
    const struct wn_fast_peer *via = is_remote ? find_neighbour(&flow->exit.peer) : 0;
    if (!may_cache(skb, flow, &packet, via ? fits_tunnel(skb, &packet, flow, via) : !is_remote))
        return ORDINARY;
    if (via)
        return encapsulate(skb, &packet, flow, via);
    account(flow, &packet, segments_of(skb));
    return deliver(skb, &packet, flow);
}

/* On the ingress of an uplink, where it sees all UDP of the host. */
SECTION("tc_uplink_in") int uplink_in(struct __sk_buff *skb)
{
    struct wn_outer outer;
    struct packet packet;
    const __u32 len = parse_tunnel(skb, &outer);
    struct wn_flow *flow = len && skb->pkt_type == PACKET_HOST ? enter(skb, len, &packet) : 0;
    const struct wn_fast_peer *via = flow ? find_neighbour(&flow->entry.peer) : 0;
    if (!via || !is_from(&outer, len, &via->remote) || outer.vni != be32(via->vni_in << 8) ||
        !is_to(&outer, len, &flow->entry.local))
        return ORDINARY;
    /* the VXLAN device passes a mark of congestion on */
    const __u32 ecn = outer_ecn_of(&outer, len);
    /* a socket for any address does not show that the container keeps a super-frame of UDP */
    const int is_fit = (!ecn || ecn == ecn_of(&packet)) && (is_tcp(&packet) || !skb->gso_size) &&
                       !flow->exit.tunnel_len && is_intact(skb, &outer, len, &packet);
    if (!may_cache(skb, flow, &packet, is_fit))
        return ORDINARY;
    const __u32 segments = segments_of(skb), room = is_ipv6(&packet) ? TUNNEL6_LEN : TUNNEL4_LEN;
    /* The container takes the packet for one of the outer family, which adjust_room changes only from Linux 6.3 on.
     * This changes it, and gives the outer headers the length that they have in the other family. */
    if (room != len && change_proto(skb, packet.key.type, 0))
        return suspend(flow);
    if (adjust_room(skb, -(__s32)room, BPF_ADJ_ROOM_MAC, KEEP_OFFLOADS)) {
        suspend(flow);
        return room == len ? ORDINARY : TC_ACT_SHOT;
    }
    /* Of the checksums that the card or GRO has verified, the outer UDP header uses up one, also if it is zero. */
    csum_level(skb, BPF_CSUM_LEVEL_DEC);
    count(&flow->entry.peer, segments, skb->len, 1);
    account(flow, &packet, segments);
    return deliver(skb, &packet, flow);
}

/* ---- exit ----------------------------------------------------------------------------------------------------- */

/* Return the direction to which a packet belongs that leaves the host, given the other one. SYN and FIN end both:
 * conntrack follows them without sequence numbers, and the next connection has a new entry. */
INLINE struct wn_flow *leave(struct __sk_buff *skb, __u32 at, struct packet *packet, struct wn_flow *reply,
                             __u32 origin)
{
    const struct wn_flow_key key = reply->reply;
    struct wn_flow *flow = map_lookup(&flows, &key);
    if (!flow)
        return 0;
    inspect(skb, at, packet);
    if (packet->tcp.flags & (FIN | SYN)) {
        flush_packets(flow);
        flush_packets(reply);
        map_delete(&flows, &flow->reply);
        map_delete(&flows, &key);
        return 0;
    }
    if (!origin)
        track(flow, packet);
    flow->active_ns = ktime_get_ns();
    return packet->is_plain ? flow : 0;
}

/* Return whether a tagged packet was only bridged since its entry, or routed once. The tag alone does not show that,
 * since it survives a veth pair without the programs. But the kernel records each device that receives a packet. If
 * that is the bridge itself, the TTL counts the hops. */
INLINE int has_stayed(const struct wn_flow *flow, const struct packet *packet, __u32 origin,
                      const struct wn_flow_port *port)
{
    const struct wn_flow_entry *entry = &flow->entry;
    const struct wn_fast_settings *set = find_settings();
    const void *source = source_mac(&packet->fields);
    if (!set || !port)
        return 0;
    if (origin == origin_at(port->bridge))
        return same_mac(source, entry->fields.macs) && packet->fields.ttl + 1 == entry->fields.ttl;
    return origin == origin_at(entry->tunnel_len ? set->port : entry->ifindex) &&
           same_mac(source, source_mac(&entry->fields));
}

/* Return whether to record the exit of a packet. That is also where the other direction may enter, so any packet will
 * do until the period has its exit. A direction that leaves at two places is not cached. */
INLINE int may_record(struct __sk_buff *skb, struct wn_flow *flow, const struct packet *packet, int is_own)
{
    if (flow->longest && flow->until_ns <= flow->active_ns) { /* its packets may no longer pass an entry */
        suspend(flow);
        flow->longest = 0;
    }
    const int has_moved = flow->exit.ifindex != skb->ifindex || !same_mac(flow->exit.fields.macs, packet->fields.macs);
    if (has_moved && (flow->longest || !is_own))
        suspend(flow);
    if (!has_moved)
        flow->exit.seen_ns = flow->active_ns;
    return !flow->longest || (is_own && !has_moved);
}

/* Record that a packet has left by the ordinary path; the caller has set what only an uplink has. */
INLINE void record(struct __sk_buff *skb, struct wn_flow *flow, const struct packet *packet, __u32 tunnel_len,
                   int is_own)
{
    flow->exit.ifindex = skb->ifindex;
    flow->exit.tunnel_len = tunnel_len;
    flow->exit.fields = packet->fields;
    flow->exit.seen_ns = flow->active_ns;
    if (!is_own || flow->pending <= 0 || flow->pending >= SUSPENDED)
        return;
    if (packet->len > flow->longest)
        flow->longest = packet->len;
    __sync_fetch_and_add(&flow->pending, -weight_of(packet));
}

/* Return whether the packet ends at a socket of the container. Only there may the cache deliver one: it keeps the
 * offload flags of its tunnel, which are wrong if the container forwards it. */
INLINE int has_socket(struct __sk_buff *skb, const struct packet *packet, const struct wn_flow_port *port)
{
    const struct wn_flow_key *key = &packet->key;
    struct bpf_sock_tuple tuple;
    __u32 size = sizeof tuple.ipv6;
    __builtin_memcpy(&tuple, key, sizeof tuple);
    if (!is_ipv6(packet)) {
        tuple.ipv4 = (typeof(tuple.ipv4)){key->from.words[3], key->to.words[3], key->from_port, key->to_port};
        size = sizeof tuple.ipv4;
    }
    struct bpf_sock *socket = is_tcp(packet) ? lookup_tcp(skb, &tuple, size, (__u32)port->nsid, 0)
                                             : lookup_udp(skb, &tuple, size, (__u32)port->nsid, 0);
    if (!socket)
        return 0;
    const int is_own = socket->state != BPF_TCP_LISTEN;
    release_socket(socket);
    return is_own;
}

/* Count a packet of a flow that is not in the cache; return whether it is time to report the flow. */
INLINE int has_lasted(const struct wn_flow_key *key)
{
    const struct wn_flow_cache *all = find_cache();
    if (!all)
        return 0;
    /* the hash changes from time to time, so that no two flows keep displacing each other */
    __u64 mixed = all->seed + (jiffies64() >> EPOCH_SHIFT);
#pragma unroll
    for (int i = 0; i < 4; i++)
        mixed = (mixed ^ mixed >> 32 ^ ((__u64)key->from.words[i] << 32 | key->to.words[i])) * GOLDEN_RATIO;
    mixed = (mixed ^ mixed >> 32 ^ ((__u64)key->from_port << 16 | key->to_port)) * GOLDEN_RATIO;
    const __u32 hash = (__u32)(mixed >> 32), slot = hash % WN_CANDIDATES;
    struct wn_flow_candidate *candidate = map_lookup(&candidates, &slot);
    if (!candidate)
        return 0;
    const __u32 packets = candidate->hash == hash ? candidate->packets + 1 : 1;
    *candidate = (struct wn_flow_candidate){hash, packets};
    return packets >= REPORT_PACKETS && !(packets & (packets - 1));
}

/* Return whether a packet has come from a port or an uplink that has the programs. */
INLINE int is_from_hook(struct __sk_buff *skb, const struct packet *packet)
{
    const __u32 ifindex = skb->ingress_ifindex;
    if (map_lookup(&ports, &ifindex))
        return 1;
    const struct wn_fast_mac *from = find_mac((const __u8 *)(packet->head.macs + 3));
    return from && find_neighbour(&from->peer);
}

INLINE int report(struct wn_flow_port *port, __u32 ifindex, const struct wn_flow_key *key)
{
    const struct wn_flow_report one = {*key, ifindex};
    const __u32 second = (__u32)(ktime_get_ns() / 1000000000);
    if (port->window != second) {
        port->window = second;
        port->reports = 0;
    }
    return ++port->reports <= REPORTS_PER_S && !ringbuf_output(&reports, &one, sizeof one, 0);
}

/* On the egress of a container's port. */
SECTION("tc_port_out") int port_out(struct __sk_buff *skb)
{
    struct packet packet;
    const __u32 origin = skb->tc_index == ENTERED ? origin_at(skb->ingress_ifindex) : 0;
    if (origin)
        skb->tc_index = 0;
    if (skb->vlan_present || !parse(skb, 0, &packet))
        return ORDINARY;
    const struct wn_flow_key key = reversed(&packet.key);
    struct wn_flow *reply = map_lookup(&flows, &key);
    struct wn_flow *flow = reply ? leave(skb, 0, &packet, reply, origin) : 0;
    const int is_candidate = (!reply || reply->is_dormant) && has_lasted(&key) && is_from_hook(skb, &packet);
    if (!flow && !is_candidate)
        return ORDINARY;
    const __u32 ifindex = skb->ifindex;
    struct wn_flow_port *port = map_lookup(&ports, &ifindex);
    if (!port || !has_socket(skb, &packet, port))
        return flow ? suspend(flow) : ORDINARY;
    if (is_candidate)
        report(port, ifindex, &key);
    if (!flow || !reply)
        return ORDINARY;
    if (flow->unseen + reply->unseen > UNSEEN_MAX && report(port, ifindex, &key))
        flow->unseen = reply->unseen = 0;
    /* the veth pair is yet to drop what is too long for the container's end */
    const int is_own = has_stayed(flow, &packet, origin, port) && packet.len <= port->mtu;
    if (may_record(skb, flow, &packet, is_own))
        record(skb, flow, &packet, 0, is_own);
    return ORDINARY;
}

/* On the egress of an uplink. Cached packets and forwarded ones have come from a device; those of a tunnel have not. */
SECTION("tc_uplink_out") int uplink_out(struct __sk_buff *skb)
{
    struct wn_outer outer;
    struct packet packet;
    if (skb->tc_index == CACHED) {
        skb->tc_index = 0;
        return ORDINARY;
    }
    const __u32 len = skb->ingress_ifindex ? 0 : parse_tunnel(skb, &outer);
    if (!len || !parse(skb, len, &packet))
        return ORDINARY;
    const __u32 origin = skb->tc_index & ORIGIN ? skb->tc_index : 0;
    if (origin)
        skb->tc_index = 0;
    const struct wn_flow_key key = reversed(&packet.key);
    struct wn_flow *reply = map_lookup(&flows, &key);
    struct wn_flow *flow = reply ? leave(skb, len, &packet, reply, origin) : 0;
    const struct wn_fast_mac *to = flow ? find_mac((const __u8 *)packet.head.macs) : 0;
    if (!to)
        return ORDINARY;
    const int is_own = has_stayed(flow, &packet, origin, map_lookup(&ports, &flow->entry.ifindex));
    if (!may_record(skb, flow, &packet, is_own))
        return ORDINARY;
    flow->exit.peer = to->peer;
    flow->exit.mark = skb->mark;
    flow->exit.priority = skb->priority;
    flow->exit.outer = outer;
    record(skb, flow, &packet, len, is_own);
    return ORDINARY;
}

/* ---- stubs ---------------------------------------------------------------------------------------------------- */

/* The stubs keep most packets of other flows from the programs, without a call of a helper. If in doubt they go on,
 * as when a driver has left the headers in a page. */

/* Return whether the frame at `at` may belong to a flow in the map, or with `counts` to one that has lasted. */
INLINE int may_be_flow(const struct __sk_buff *skb, __u32 at, int counts)
{
    const __u8 *frame = (const __u8 *)(long)skb->data + at, *end = (const __u8 *)(long)skb->data_end;
    const __u8 *ip = frame + ETH_HLEN, *transport = ip + IPV4_LEN;
    if (transport > end)
        return 1;
    __u32 protocol = read_here(((const struct wn_ipv4 *)ip)->protocol);
    if (((const struct ethhdr *)frame)->h_proto != be16(ETH_P_IP)) {
        protocol = ((const struct wn_ipv6 *)ip)->next_header;
        transport = ip + IPV6_LEN;
    }
    if (transport + PORTS_LEN > end)
        return 1;
    const __u32 slot = WN_HINT_OF(((const __u16 *)transport)[0], ((const __u16 *)transport)[1]);
    struct wn_flow_hint *hint = map_lookup(&hints, &slot);
    if (!hint || hint->directions)
        return 1;
    if (!counts)
        return 0;
    if (protocol != IPPROTO_TCP || transport + TCP_FLAGS_AT + 1 > end)
        return 1;
    if (transport[TCP_FLAGS_AT] & SYN)
        hint->packets = 0;
    return hint->packets >= YOUNG_PACKETS || ++hint->packets >= YOUNG_PACKETS;
}

/* Return the same of a datagram on an uplink. Most of the host's own packets are not UDP. */
INLINE int may_be_tunneled_flow(const struct __sk_buff *skb)
{
    const __u8 *ip = (const __u8 *)(long)skb->data + ETH_HLEN;
    if (ip + IPV4_LEN > (const __u8 *)(long)skb->data_end)
        return 1;
    if (skb->protocol == be16(ETH_P_IP))
        return ((const struct wn_ipv4 *)ip)->protocol == IPPROTO_UDP && may_be_flow(skb, TUNNEL4_LEN, 0);
    return skb->protocol == be16(ETH_P_IPV6) && ((const struct wn_ipv6 *)ip)->next_header == IPPROTO_UDP &&
           may_be_flow(skb, TUNNEL6_LEN, 0);
}

#define STUB(name, index, is_wanted)                     \
    SECTION("tc_" #name) int name(struct __sk_buff *skb) \
    {                                                    \
        if (is_wanted)                                   \
            go_on(skb, &hooks, index);                   \
        return ORDINARY;                                 \
    }
/* the programs also remove tags */
STUB(port_in_stub, WN_HOOK_PORT_IN, skb->tc_index || may_be_flow(skb, 0, 0))
STUB(port_out_stub, WN_HOOK_PORT_OUT, skb->tc_index || may_be_flow(skb, 0, 1))
STUB(uplink_in_stub, WN_HOOK_UPLINK_IN, may_be_tunneled_flow(skb))
STUB(uplink_out_stub, WN_HOOK_UPLINK_OUT, skb->tc_index || may_be_tunneled_flow(skb))

/* Run once by the router, on no hook: 0 if this kernel can encapsulate an Ethernet frame. */
SECTION("tc_probe") int probe(struct __sk_buff *skb)
{
    const __u64 flags = ENCAPSULATE | BPF_F_ADJ_ROOM_ENCAP_L3_IPV4;
    return find_cache() ? (int)adjust_room(skb, TUNNEL4_LEN, BPF_ADJ_ROOM_MAC, flags) : -1;
}
