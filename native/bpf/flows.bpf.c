/* flows.bpf.c - implements the flow cache, which records how the host forwards a flow and replays that for a moment.
 *
 *   port   -[port_in]--+--> bridge, packet filter, fast path, routing --+--[uplink_out]-> uplink
 *   uplink -[uplink_in]+                                                +--[port_out]---> port
 *                      +---------------------- cached ---------------------->
 *
 * A port is a container's bridge port, and an uplink is an interface to the underlay. A packet comes in at an *entry*,
 * on the left, and goes out at an *exit*, on the right. The host's network stack between them is the *ordinary path*.
 * The two *directions* of a flow have separate state (struct wn_flow).
 *
 * Time is divided into *periods* of 0.5 s. In each period, the first packets of a direction take the ordinary path, and
 * the program at the exit records their device and headers. Once all these packets have left, later packets get the
 * same headers at the entry, and are redirected straight to the exit's device. This has three consequences:
 *   - The cache need not watch any rule, route, neighbour entry or MTU. A change takes effect in the next period.
 *   - If the host drops a packet, that packet never reaches an exit, so the packets after it are not cached.
 *   - A cached packet never overtakes a packet on the ordinary path.
 *
 * The cache must skip only this host's own work. But a packet may leave for a router or a firewall, and return with the
 * same addresses and ports. So the entry tags each packet, and an exit is replayed only if a tagged packet has reached
 * it without leaving the host.
 *
 * port_out reports long-lived flows, and the router adds a reported flow if conntrack considers it established. Every
 * unusual packet takes the ordinary path, on which later tc filters still see it.
 *
 * As in fast.bpf.c, only stubs are attached to the hooks. The programs need Linux 5.13. Ref: docs/design/flow-cache.md.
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
/* The tag in tc_index of a cached packet that passes through the VXLAN device. uplink_out ignores such a packet. */
#define CACHED 0x7760

/* A flow is reported to the router after this many packets, and again at each higher power of two. */
#define REPORT_PACKETS 32
/* The packet counts start again every 2^EPOCH_SHIFT jiffies, which is 2 to 20 s. */
#define EPOCH_SHIFT 11
/* The first packets of a TCP connection, up to this number, are not counted towards REPORT_PACKETS. */
#define YOUNG_PACKETS 8
/* The rate limit for the reports of one port. */
#define REPORTS_PER_S 200
/* A cached flow is reported again after this many bytes have bypassed conntrack. conntrack checks an RST against the
 * last ACK that it has seen, and that comparison goes wrong once the ACK is 2^31 bytes old. At each report, the router
 * makes conntrack forget that ACK. */
#define UNSEEN_MAX (1u << 28)
/* A direction may enter only where the other direction leaves. That exit must have been seen within this time. */
#define EXIT_AGE_NS (3 * WN_PERIOD_NS)
/* A value of wn_flow.pending that turns caching off. No real count of pending bytes can reach it within a period. */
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
    const struct wn_flow_cache *shared = len ? find_cache() : 0;
    return shared && outer->to_port == shared->vxlan_port ? len : 0;
}

/* Return a neighbour if the kernel forwards its frames unencrypted, and the router lets its flows be cached. */
INLINE const struct wn_fast_peer *find_neighbour(const __u32 *peer)
{
    const __u32 *is_hooked = map_lookup(&uplinks, peer);
    const struct wn_fast_peer *via = is_hooked && *is_hooked ? map_lookup(&peers, peer) : 0;
    return via && via->mtu && !via->sealed ? via : 0;
}

/* Move a direction's count of cached packets to the total of the cache. */
INLINE void flush_packets(struct wn_flow *flow)
{
    struct wn_flow_cache *shared = flow->packets ? find_cache() : 0;
    if (shared)
        __sync_fetch_and_add(&shared->packets, flow->packets);
    flow->packets = 0;
}

/* Make a direction use the ordinary path until its period ends. Return the verdict ORDINARY. */
INLINE int suspend(struct wn_flow *flow)
{
    flow->pending = SUSPENDED;
    return ORDINARY;
}

/* Track the state of a TCP direction. conntrack cannot do that, since it never finds the window again after missing
 * packets. The router corrects conntrack's entry from this state. An RST is valid only if it has the next expected
 * sequence number, as in RFC 5961 3.2. */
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

/* Begin a new period with this packet, provided that it enters where the other direction leaves. Without that check, a
 * container could inject forged packets into the flow of other containers. */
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
    /* The periods of both directions end together. This matters if conntrack has lost the flow. It then next sees a
     * packet from whichever end sends first, as it would without the cache, and not a response that it cannot NAT. */
    flow->until_ns = reply->until_ns > now ? reply->until_ns : now + WN_PERIOD_NS;
}

/* Look up the direction of a packet at an entry, and begin a new period if one is due. Return the direction, or null if
 * it is unknown or the packet has not come in at the direction's recorded entry. */
INLINE struct wn_flow *enter(struct __sk_buff *skb, __u32 at, struct packet *packet)
{
    struct wn_flow *flow = parse(skb, at, packet) ? map_lookup(&flows, &packet->key) : 0;
    if (!flow)
        return 0;
    inspect(skb, at, packet);
    /* Reading jiffies is cheap, so the real clock is read only once a jiffy. */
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

/* Return whether the cache may forward a packet. `is_fit` is the result of the caller's own checks. If the packet must
 * take the ordinary path, tag it and count it as pending, so that later packets follow it until it has left. */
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

/* Rewrite a frame, and deliver it directly into the container at the direction's exit. */
INLINE int deliver(struct __sk_buff *skb, struct packet *packet, const struct wn_flow *flow)
{
    if (rewrite(skb, 0, packet, flow) || change_type(skb, PACKET_HOST))
        return TC_ACT_SHOT;
    skb->mark = skb->priority = 0; /* A veth pair also clears these between namespaces. */
    struct wn_flow_port *port = map_lookup(&ports, &flow->exit.ifindex);
    if (port)
        __sync_fetch_and_add(&port->delivered, skb->len);
    return (int)redirect_peer(flow->exit.ifindex, 0);
}

/* Return whether the recorded outer headers still match the neighbour, and the packet fits the tunnel's MTU. */
INLINE int fits_tunnel(struct __sk_buff *skb, const struct packet *packet, const struct wn_flow *flow,
                       const struct wn_fast_peer *via)
{
    const struct wn_flow_exit *exit = &flow->exit;
    return packet->len <= via->mtu && is_to(&exit->outer, exit->tunnel_len, &via->remote) &&
           be32(via->vni_out << 8) == exit->outer.vni && skb->len - ETH_HLEN + exit->tunnel_len <= IP_MAX;
}

/* Rewrite and encapsulate a frame, and send it to the neighbour at the direction's exit.
 *
 * Over IPv6 the outer UDP header needs a checksum. A BPF program can neither sum a payload, nor make segmentation
 * compute outer checksums. So super-frames, and frames without an inner checksum, are passed to the VXLAN device, which
 * can do both. That device has no queue, so these frames stay in order with the others. */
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

/* Runs on the ingress of a container's port, so it sees the frames that the container sends. */
SECTION("tc_port_in") int port_in(struct __sk_buff *skb)
{
    struct packet packet;
    skb->tc_index = 0; /* A tag survives a veth pair, so the container may have set this one. */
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

/* Runs on the ingress of an uplink, where it sees UDP packets of any kind, not only our VXLAN. */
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
    /* If the outer header has different ECN bits, the VXLAN device must pass a congestion mark on to the packet. */
    const __u32 ecn = outer_ecn_of(&outer, len);
    /* UDP super-frames are not cached. A socket on the wildcard address satisfies has_socket even if the container
     * forwards the packet, and a forwarded super-frame would have the wrong offload flags. */
    const int is_fit = (!ecn || ecn == ecn_of(&packet)) && (is_tcp(&packet) || !skb->gso_size) &&
                       !flow->exit.tunnel_len && is_intact(skb, &outer, len, &packet);
    if (!may_cache(skb, flow, &packet, is_fit))
        return ORDINARY;
    const __u32 segments = segments_of(skb), room = is_ipv6(&packet) ? TUNNEL6_LEN : TUNNEL4_LEN;
    /* If the families differ, skb->protocol must change from the outer to the inner family. adjust_room does that only
     * from Linux 6.3 on, so change_proto is used. It also resizes the outer headers from `len` to `room` bytes. */
    if (room != len && change_proto(skb, packet.key.type, 0))
        return suspend(flow);
    if (adjust_room(skb, -(__s32)room, BPF_ADJ_ROOM_MAC, KEEP_OFFLOADS)) {
        suspend(flow);
        return room == len ? ORDINARY : TC_ACT_SHOT;
    }
    /* The NIC or GRO has recorded how many checksums it verified. The outer UDP checksum counts, even if it is zero. */
    csum_level(skb, BPF_CSUM_LEVEL_DEC);
    count(&flow->entry.peer, segments, skb->len, 1);
    account(flow, &packet, segments);
    return deliver(skb, &packet, flow);
}

/* ---- exit ----------------------------------------------------------------------------------------------------- */

/* Look up the direction of a packet at an exit, given the opposite direction `reply`. Return null unless the packet is
 * one that could be cached. `origin` is 0 if the packet has no tag from an entry.
 *
 * A SYN or FIN removes both directions. conntrack can follow these packets without knowing the sequence numbers, and
 * the next connection will have a new conntrack entry. */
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

/* Return whether a tagged packet has stayed in the host since its entry: it was only bridged, or was routed once.
 *
 * The tag alone does not prove that, because it survives a veth pair that lacks our programs. So `origin`, the device
 * that last received the packet, is checked too. If that is the bridge itself, the TTL shows the number of hops. */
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

/* Return whether to record the exit of a packet. `is_own` means that the packet passed the direction's entry and has
 * stayed in the host.
 *
 * The other direction needs this exit to know where it may enter. So any packet is recorded until an own packet has
 * confirmed the exit for this period. If packets leave at two different places, the direction is suspended. */
INLINE int may_record(struct __sk_buff *skb, struct wn_flow *flow, const struct packet *packet, int is_own)
{
    /* If the period has ended without a new one, the direction's packets may no longer be passing an entry. */
    if (flow->longest && flow->until_ns <= flow->active_ns) {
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

/* Record that a packet has left by the ordinary path. At an uplink, the caller has already set the tunnel's fields. */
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

/* Return whether the container has a socket for this packet. The cache may deliver a packet only to its final receiver,
 * because the packet keeps the offload flags of its tunnel, which would be wrong if the container forwarded it. */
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
    const int is_receiver = socket->state != BPF_TCP_LISTEN;
    release_socket(socket);
    return is_receiver;
}

/* Count a packet of a flow that is not in the cache; return whether it is time to report the flow. */
INLINE int has_lasted(const struct wn_flow_key *key)
{
    const struct wn_flow_cache *shared = find_cache();
    if (!shared)
        return 0;
    /* The hash changes in each epoch, so that two flows cannot displace each other from a slot for ever. */
    __u64 mixed = shared->seed + (jiffies64() >> EPOCH_SHIFT);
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

/* Report a flow to the router, subject to the port's rate limit. Return whether the report was queued. */
INLINE int report(struct wn_flow_port *port, __u32 ifindex, const struct wn_flow_key *key)
{
    const struct wn_flow_report entry = {*key, ifindex};
    const __u32 second = (__u32)(ktime_get_ns() / 1000000000);
    if (port->window != second) {
        port->window = second;
        port->reports = 0;
    }
    return ++port->reports <= REPORTS_PER_S && !ringbuf_output(&reports, &entry, sizeof entry, 0);
}

/* Runs on the egress of a container's port, so it sees the frames that the ordinary path sends to the container. */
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
    /* Check the MTU here, because the veth pair drops a packet that is too long only after this program has run. */
    const int is_own = has_stayed(flow, &packet, origin, port) && packet.len <= port->mtu;
    if (may_record(skb, flow, &packet, is_own))
        record(skb, flow, &packet, 0, is_own);
    return ORDINARY;
}

/* Runs on the egress of an uplink. It records only datagrams that the VXLAN device has built, whose ingress_ifindex is
 * 0. Cached and forwarded packets have the index of the device that received them. */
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

/* The stubs filter cheaply, so that most packets of uncached flows never reach the programs. They read the packet
 * directly instead of calling a helper. If they cannot, as when a driver has left the headers outside of the skb's
 * linear data, they call the program. */

/* Return whether the frame at offset `at` may belong to a cached flow. With `seeks_candidates`, also return true if its
 * flow may have lasted long enough to be counted as a candidate. */
INLINE int may_be_flow(const struct __sk_buff *skb, __u32 at, int seeks_candidates)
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
    if (!seeks_candidates)
        return 0;
    if (protocol != IPPROTO_TCP || transport + TCP_FLAGS_AT + 1 > end)
        return 1;
    if (transport[TCP_FLAGS_AT] & SYN)
        hint->packets = 0;
    return hint->packets >= YOUNG_PACKETS || ++hint->packets >= YOUNG_PACKETS;
}

/* Return whether a packet on an uplink may be VXLAN with a cached flow. Most other packets are not even UDP. */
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
            call_program(skb, &hooks, index);            \
        return ORDINARY;                                 \
    }
/* A tagged packet always goes to the program, which has to remove the tag. */
STUB(port_in_stub, WN_HOOK_PORT_IN, skb->tc_index || may_be_flow(skb, 0, 0))
STUB(port_out_stub, WN_HOOK_PORT_OUT, skb->tc_index || may_be_flow(skb, 0, 1))
STUB(uplink_in_stub, WN_HOOK_UPLINK_IN, may_be_tunneled_flow(skb))
STUB(uplink_out_stub, WN_HOOK_UPLINK_OUT, skb->tc_index || may_be_tunneled_flow(skb))

/* Return 0 if this kernel can encapsulate an Ethernet frame. The router runs this once, without attaching it. */
SECTION("tc_probe") int probe(struct __sk_buff *skb)
{
    const __u64 flags = ENCAPSULATE | BPF_F_ADJ_ROOM_ENCAP_L3_IPV4;
    return find_cache() ? (int)adjust_room(skb, TUNNEL4_LEN, BPF_ADJ_ROOM_MAC, flags) : -1;
}
