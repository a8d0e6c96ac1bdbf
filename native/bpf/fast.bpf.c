/* fast.bpf.c - forwards unicast frames between the bridge and VXLAN in the kernel, if both MAC addresses are known.
 *
 *   bridge -> port of the router -[out]-> vxlan device -> underlay
 *   underlay -> vxlan device -[in]-> port of the router -> bridge
 *
 * The router copies its FDB and its neighbours into maps (fast_maps.h). From these, the programs "out" and "in" make
 * the same decisions as lookup.c and decap.c in native/src/encapsulation. They neither learn addresses nor flood, and
 * leave all other frames to the router. A frame from the bridge simply continues to the router's port. A frame from the
 * underlay is passed up through a separate TAP, with its sender and VNI in front; this is called an upcall.
 *
 * Heartbeats and echoes test the path that frames take. So the router sends them out of its port, and "out"
 * encapsulates them like frames. "in" itself responds to echoes, so they succeed even while the router is paused.
 *
 * Only a stub is attached to each tc hook, and it tail-calls the real program through an array. The kernel empties that
 * array when the router exits, even after a crash. Frames from the bridge then continue to the port, and frames from
 * the underlay are dropped.
 *
 * A third program, "guard", is attached directly to the underlay's interfaces. It drops unencrypted VXLAN datagrams to
 * neighbours that must get ESP, even if somebody has removed the host's IPsec policies. ESP is used only over IPv4.
 *
 * The programs use only the kernel's UAPI, without BTF and with relocations only for maps. So one build runs on Linux
 * 5.10 and later. After a change, run tools/make_bpf.py, which compiles this file into native/src/fast_path/fast_bpf.h.
 */
#include "common.h"

static long (*const load_bytes_from)(const void *skb, __u32 at, void *to, __u32 len,
                                     __u32 start) = (void *)BPF_FUNC_skb_load_bytes_relative;
static long (*const get_tunnel_key)(void *skb, void *key, __u32 size,
                                    __u64 flags) = (void *)BPF_FUNC_skb_get_tunnel_key;
static long (*const change_head)(void *skb, __u32 len, __u64 flags) = (void *)BPF_FUNC_skb_change_head;
static long (*const clone_redirect)(void *skb, __u32 ifindex, __u64 flags) = (void *)BPF_FUNC_clone_redirect;

struct map programs SECTION("maps"), guarded SECTION("maps"), echoes SECTION("maps"), meters SECTION("maps");

/* In this file, a flood is a UDP flow of a high rate. A flow becomes a flood once it is FLOOD_DATAGRAMS ahead of a rate
 * of one datagram in each DATAGRAM_NS. The burst of a video's key frame stays below that. */
#define FLOOD_DATAGRAMS 1024
#define DATAGRAM_NS 50000
/* A flood ends after a pause of this length, which exceeds the time that a frame can wait in both routers' queues. */
#define PAUSE_NS 250000000

/* The fragment header of IPv6, and the bits of its offset. */
#define IPV6_FRAGMENT 44
#define IPV6_OFFSET 0xfff8
struct ipv6_fragment {
    __u8 next_header, reserved;
    __u16 offset;
    __u32 id;
};

/* The beginning of an IPv4 header. */
struct ipv4 {
    __u8 version_ihl;
    __u8 skipped[3];
    __u16 id;
    __u16 fragment;
    __u8 ttl;
    __u8 protocol;
    __u16 checksum;
    __u32 from;
    __u32 to;
};

/* Return the length of a frame's IP packet, or of its longest segment if it is a super-frame, plus that of its VLAN
 * tag. Return 0 if the router must handle the frame, as with two VLAN tags: the kernel keeps the outer tag in the skb's
 * metadata, so a tag within the data is a second one. Store the IP protocol in *ip_protocol. */
INLINE __u32 packet_len(struct __sk_buff *skb, __u16 type, __u8 *ip_protocol)
{
    const __u32 tag = skb->vlan_present ? WN_FAST_TAG_LEN : 0;
    __u32 headers = 0;
    __u8 first = 0;
    __u8 protocol = 0;
    if (type == be16(ETH_P_IP)) {
        struct ipv4 ip = {};
        if (load_bytes(skb, ETH_HLEN, &ip, sizeof ip))
            return 0;
        protocol = ip.protocol;
        headers = (ip.version_ihl & 15u) * 4u;
    } else if (type == be16(ETH_P_IPV6)) {
        if (load_bytes(skb, ETH_HLEN + 6, &protocol, 1))
            return 0;
        headers = IPV6_LEN;
    } else if (type == be16(ETH_P_8021Q) || type == be16(ETH_P_8021AD)) {
        return 0;
    }
    *ip_protocol = protocol;
    if (skb->gso_size == 0)
        return tag + skb->len - ETH_HLEN;
    if (protocol == IPPROTO_TCP) {
        if (load_bytes(skb, ETH_HLEN + headers + 12, &first, 1))
            return 0;
        return tag + headers + (first >> 4) * 4u + skb->gso_size;
    }
    return protocol == IPPROTO_UDP ? tag + headers + 8 + skb->gso_size : 0;
}

/* Record that a MAC address was just seen. Reading jiffies is cheap, so the real clock is read only once a jiffy. */
INLINE void mark_seen(struct wn_fast_mac *mac)
{
    __u32 tick = (__u32)jiffies64();
    if (mac->seen_tick != tick) {
        mac->seen_tick = tick;
        mac->seen_s = (__u32)(ktime_get_ns() / 1000000000);
    }
}

/* Return the meter for two MAC addresses and a `number`, which is a flow's ports or a fragmented datagram's ID. Set
 * *hash to a hash of the same values. */
INLINE struct wn_fast_meter *find_meter(const struct ethhdr *eth, __u32 number, __u32 *hash)
{
    const __u16 *macs = (const __u16 *)eth;
    __u64 mixed = ((__u64)macs[1] << 48 | (__u64)macs[2] << 32 | (__u64)macs[4] << 16 | macs[5]) * GOLDEN_RATIO;
    mixed = (mixed ^ mixed >> 32 ^ number) * GOLDEN_RATIO;
    const __u32 slot = (__u32)(mixed >> (64 - WN_FAST_METER_BITS));
    *hash = (__u32)(mixed >> 20) | 1;
    return map_lookup(&meters, &slot);
}

/* Update the meter of the flow whose UDP header is at offset `at`, and return whether that flow is a flood. The packet
 * fills the bucket only if `is_counted` is set.
 *
 * The path through the router has the longer delay. So a flow can move there at any datagram without being reordered,
 * but it can move back only after a pause. */
INLINE int is_flooding(struct __sk_buff *skb, const struct ethhdr *eth, __u32 at, int is_counted)
{
    __u32 ports = 0, hash;
    if (load_bytes(skb, at, &ports, sizeof ports))
        return 0;
    struct wn_fast_meter *meter = find_meter(eth, ports, &hash);
    if (!meter)
        return 0;
    const __u64 now = ktime_get_ns();
    const __s64 pause_ns = (__s64)(now - meter->last_ns); /* negative if another CPU has just updated the meter */
    if (pause_ns > PAUSE_NS)
        meter->flood = 0;
    if (!meter->flood) {
        const __s64 left_ns = (__s64)meter->level_ns - pause_ns;
        meter->level_ns = (__u64)(left_ns > 0 ? left_ns : 0) + (is_counted ? DATAGRAM_NS : 0);
        if (is_counted && meter->level_ns > FLOOD_DATAGRAMS * DATAGRAM_NS)
            meter->flood = hash;
    } else if (meter->flood != hash) {
        return 0;
    }
    meter->last_ns = now;
    return meter->flood == hash;
}

/* Return whether a frame belongs to a flood of UDP. The router forwards floods faster, since it packs their datagrams.
 *
 * Fragments, super-frames and packets of the flow cache never start a flood, but they take the same path as their flow.
 * Later fragments have no ports, so they follow the decision that was recorded for their datagram's first fragment. */
INLINE int is_flood(struct __sk_buff *skb, const struct ethhdr *eth, __u8 protocol)
{
    __u32 at = ETH_HLEN + IPV6_LEN, id = 0, hash;
    int is_fragment = 0, is_later = 0;
    if (eth->h_proto == be16(ETH_P_IP)) {
        struct ipv4 ip = {};
        if (protocol != IPPROTO_UDP || load_bytes(skb, ETH_HLEN, &ip, sizeof ip))
            return 0;
        at = ETH_HLEN + (ip.version_ihl & 15u) * 4u;
        id = ip.id;
        is_fragment = ip.fragment & be16(MORE_FRAGMENTS | FRAGMENT_OFFSET);
        is_later = ip.fragment & be16(FRAGMENT_OFFSET);
    } else if (protocol != IPPROTO_UDP) {
        struct ipv6_fragment header = {};
        if (protocol != IPV6_FRAGMENT || load_bytes(skb, at, &header, sizeof header) ||
            header.next_header != IPPROTO_UDP)
            return 0;
        at += sizeof header;
        id = header.id;
        is_fragment = 1;
        is_later = header.offset & be16(IPV6_OFFSET);
    }
    const int is_counted = !is_fragment && !skb->gso_size && skb->tc_index != ENTERED;
    const int verdict = !is_later && is_flooding(skb, eth, at, is_counted);
    struct wn_fast_meter *meter = is_fragment ? find_meter(eth, id, &hash) : 0;
    if (!meter)
        return verdict;
    if (verdict)
        meter->datagram = hash;
    else if (!is_later && meter->datagram == hash) /* A new datagram has reused the ID. */
        meter->datagram = 0;
    return meter->datagram == hash;
}

/* Send a heartbeat or an echo by VXLAN, to the peer whose index is in the frame. A container cannot forge such a frame,
 * because a bridge never forwards frames whose source MAC address is 0. */
INLINE int send_heartbeat(struct __sk_buff *skb)
{
    const struct wn_fast_settings *set = find_settings();
    const __u32 zero = 0;
    __u32 peer = 0;
    if (!set || load_bytes(skb, WN_FAST_PEER_AT, &peer, sizeof peer) ||
        store_bytes(skb, WN_FAST_PEER_AT, &zero, sizeof zero, 0))
        return TC_ACT_SHOT;
    const struct wn_fast_peer *via = map_lookup(&peers, &peer);
    if (!via || !is_set(&via->remote) || address_to(skb, via))
        return TC_ACT_SHOT;
    /* Send a clone, which belongs to no socket. Rules on socket owners and cgroups then treat it like any frame. */
    clone_redirect(skb, set->vxlan, 0);
    return TC_ACT_STOLEN;
}

INLINE int is_zero(const __u8 *mac) { return !(mac[0] | mac[1] | mac[2] | mac[3] | mac[4] | mac[5]); }

INLINE int is_ping(const struct ethhdr *eth)
{
    const __u8 mac[] = WN_PING_MAC, *to = eth->h_dest;
    return is_zero(eth->h_source) && to[0] == mac[0] && to[1] == mac[1] && to[2] == mac[2] && to[3] == mac[3] &&
           to[4] == mac[4] && to[5] == mac[5];
}

/* Read the header of a ping. Return 0 on success, and nonzero if the router must handle this ping. */
INLINE long load_ping(struct __sk_buff *skb, struct wn_ping *ping)
{
    return skb->len < WN_PING_LEN || load_bytes(skb, WN_PING_AT, ping, sizeof *ping) ||
           (ping->flags & WN_PING_BY_ROUTER) || ping->n_hops >= WN_PING_HOPS;
}

INLINE struct wn_fast_mac *find_name(const __u8 *name)
{
    struct wn_fast_key key = {};
    __builtin_memcpy(key.mac, name, ETH_ALEN);
    key.mac[ETH_ALEN] = WN_FAST_NAME;
    return map_lookup(&macs, &key);
}

/* Send a ping by VXLAN if a container's frame of the same length would use VXLAN; see encapsulation/ping.c. */
INLINE int send_ping(struct __sk_buff *skb)
{
    struct wn_ping ping = {};
    const struct wn_fast_settings *set = find_settings();
    if (!set || load_ping(skb, &ping))
        return TC_ACT_UNSPEC;
    const struct wn_fast_mac *to = find_name(ping.to);
    if (!to)
        return TC_ACT_UNSPEC;
    __u32 peer = to->peer;
    const struct wn_fast_peer *via = map_lookup(&peers, &peer);
    if (!via || skb->len - ETH_HLEN > via->mtu || address_to(skb, via))
        return TC_ACT_UNSPEC;
    struct wn_ping_hop hop = {};
    __builtin_memcpy(hop.from, ping.from, ETH_ALEN);
    __builtin_memcpy(hop.to, ping.to, ETH_ALEN);
    hop.flags = via->sealed ? WN_HOP_VXLAN | WN_HOP_ENCRYPTED : WN_HOP_VXLAN;
    const __u32 hop_at = (__u32)(WN_PING_AT + sizeof ping + ping.n_hops++ * sizeof hop);
    if (store_bytes(skb, hop_at, &hop, sizeof hop, 0) || store_bytes(skb, WN_PING_AT, &ping, sizeof ping, 0))
        return TC_ACT_SHOT;
    if (!(ping.flags & WN_PING_PASSIVE)) /* Counted frames keep a direct path open, which a passive ping must not. */
        count(&peer, 1, skb->len, 0);
    clone_redirect(skb, set->vxlan, 0); /* a clone, for the same reason as in send_heartbeat */
    return TC_ACT_STOLEN;
}

/* Runs on the egress of the router's port, so it sees each frame that the bridge sends to the router. */
SECTION("tc_out") int out(struct __sk_buff *skb)
{
    const void *end = (void *)(long)skb->data_end;
    const struct ethhdr *eth = (void *)(long)skb->data;
    if ((const void *)(eth + 1) > end || (eth->h_dest[0] & 1))
        return TC_ACT_UNSPEC;
    __u16 type = eth->h_proto;
    if (!type && is_zero(eth->h_source))
        return send_heartbeat(skb);
    if (is_ping(eth))
        return send_ping(skb);
    const struct wn_fast_mac *to = find_mac(eth->h_dest);
    if (!to)
        return TC_ACT_UNSPEC;
    __u32 peer = to->peer;
    const struct wn_fast_peer *via = map_lookup(&peers, &peer);
    __u8 protocol = 0;
    const __u32 len = packet_len(skb, type, &protocol);
    if (!via || !len || len > via->mtu || (via->packed && is_flood(skb, eth, protocol)))
        return TC_ACT_UNSPEC;
    const struct wn_fast_settings *set = find_settings();
    struct wn_fast_mac *from = find_mac(eth->h_source);
    if (!set || !from || from->peer != set->ourself)
        return TC_ACT_UNSPEC;
    /* Some kernels drop a VLAN-tagged super-frame as malformed if it comes out of VXLAN unsegmented. So the router
     * forwards such frames. It also forwards single tagged TCP segments, which must stay in order with them. */
    if (skb->vlan_present && (skb->gso_size || protocol == IPPROTO_TCP))
        return TC_ACT_UNSPEC;
    if (address_to(skb, via))
        return TC_ACT_UNSPEC;
    mark_seen(from);
    count(&peer, segments_of(skb), skb->len, 0);
    if (skb->tc_index == ENTERED) /* Save ingress_ifindex for the flow cache, since the VXLAN device clears it. */
        skb->tc_index = origin_at(skb->ingress_ifindex);
    return (int)redirect(set->vxlan, 0);
}

/* Read the tunnel key of a received datagram, and convert its addresses to struct wn_ip; return 0 on success. */
INLINE long read_key(struct __sk_buff *skb, struct tunnel_key *key, const struct wn_ip *host)
{
    const __u32 size = is_set(host) ? sizeof *key : SHORT_KEY;
    if (!get_tunnel_key(skb, key, size, 0)) {
        key->remote = mapped(be32(key->remote.words[0]));
        key->local = mapped(be32(key->local.words[0]));
    } else if (get_tunnel_key(skb, key, size, BPF_F_TUNINFO_IPV6) || is_mapped(&key->remote)) {
        return -1; /* An IPv6 datagram with an IPv4-mapped source would be mistaken for one of an IPv4 neighbour. */
    }
    if (is_set(host) && !same_ip(&key->local, host))
        key->remote = mapped(0); /* No neighbour has this address, so the router drops the frame and counts it. */
    return 0;
}

/* Put the header of an upcall before a frame; return 0 on success. */
INLINE long push_upcall(struct __sk_buff *skb, const struct tunnel_key *key, __u32 flags)
{
    struct {
        struct wn_fast_upcall head;
        struct wn_ip remote;
    } upcall = {{WN_FAST_MAGIC, 0, flags | (skb->vlan_present ? WN_FAST_TAGGED : 0), key->id}, key->remote};
    __u32 len = sizeof upcall;
    if (is_mapped(&key->remote)) {
        upcall.head.remote = be32(key->remote.words[3]);
        len = sizeof upcall.head;
    } else {
        upcall.head.flags |= WN_FAST_IPV6;
    }
    return change_head(skb, len, 0) || store_bytes(skb, 0, &upcall, len, 0);
}

/* Count an echo response, or turn a request into a response for "out" to send. The response goes to the peer that the
 * echo's UID belongs to, and not to the datagram's source address. */
INLINE int take_echo(struct __sk_buff *skb, const struct tunnel_key *key, __u32 by_esp, __u32 port)
{
    struct {
        __u64 uid;
        __u8 kind;
        __u8 flags;
        __u8 unused[6];
    } echo = {};
    const __u32 *found = load_bytes(skb, ETH_HLEN, &echo, sizeof echo) ? 0 : map_lookup(&echoes, &echo.uid);
    if (!found)
        return TC_ACT_SHOT;
    const __u32 peer = *found;
    const struct wn_fast_peer *via = map_lookup(&peers, &peer);
    struct wn_fast_count *sum = map_lookup(&counts, &peer);
    if (!via || !sum || (via->sealed && !(by_esp && same_ip(&via->remote, &key->remote))))
        return TC_ACT_SHOT;
    if (echo.kind == WN_ECHO_RESPONSE)
        __sync_fetch_and_add(&sum->responses, 1);
    if (echo.kind != WN_ECHO_REQUEST)
        return TC_ACT_STOLEN;
    if (echo.flags & WN_ECHO_HEARD)
        __sync_fetch_and_add(&sum->heard, 1);
    echo.kind = WN_ECHO_RESPONSE;
    if (store_bytes(skb, ETH_HLEN, &echo, sizeof echo, 0) || store_bytes(skb, WN_FAST_PEER_AT, &peer, sizeof peer, 0))
        return TC_ACT_SHOT;
    return (int)redirect(port, 0);
}

/* Return true if a datagram is from this neighbour, and the kernel forwards the neighbour's frames. */
INLINE int is_from(const struct wn_fast_peer *via, const struct tunnel_key *key, __u32 by_esp)
{
    return via && via->mtu && same_ip(&via->remote, &key->remote) && via->vni_in == key->id && (by_esp || !via->sealed);
}

/* Deliver a neighbour's ping reply, or turn its request into a reply for "out" to send. Return TC_ACT_UNSPEC if the
 * router must handle the ping. */
INLINE int receive_ping(struct __sk_buff *skb, const struct wn_fast_settings *set, const struct tunnel_key *key,
                        __u32 by_esp)
{
    struct wn_ping ping = {};
    if (load_ping(skb, &ping) || skb->len - ETH_HLEN > set->port_mtu)
        return TC_ACT_UNSPEC;
    struct wn_fast_mac *from = find_name(ping.from);
    if (!from)
        return TC_ACT_UNSPEC;
    __u32 peer = from->peer;
    if (!is_from(map_lookup(&peers, &peer), key, by_esp))
        return TC_ACT_UNSPEC;
    if (!(ping.flags & WN_PING_PASSIVE))
        count(&peer, 1, skb->len, 1);
    if (ping.kind != WN_PING_REQUEST)
        return (int)redirect(set->port, BPF_F_INGRESS);
    const __u32 now_s = (__u32)(ktime_get_ns() / 1000000000);
    from->pings = from->seen_s == now_s ? from->pings + 1 : 1;
    from->seen_s = now_s;
    struct wn_ping reply = ping;
    reply.kind = WN_PING_REPLY;
    __builtin_memcpy(reply.from, ping.to, ETH_ALEN);
    __builtin_memcpy(reply.to, ping.from, ETH_ALEN);
    if (from->pings > WN_PINGS_PER_SECOND || store_bytes(skb, WN_PING_AT, &reply, sizeof reply, 0))
        return TC_ACT_SHOT;
    return (int)redirect(set->port, 0);
}

/* Runs on the ingress of the VXLAN device, so it sees each decapsulated frame from the underlay. */
SECTION("tc_in") int in(struct __sk_buff *skb)
{
    struct tunnel_key key = {};
    const struct wn_fast_settings *set = find_settings();
    if (!set || read_key(skb, &key, &set->host))
        return TC_ACT_SHOT;
    const __u32 by_esp = skb->mark & WN_FAST_BY_ESP;
    skb->mark = 0; /* The frame must not inherit the mark of its datagram. */
    const void *end = (void *)(long)skb->data_end;
    const struct ethhdr *eth = (void *)(long)skb->data;
    if ((const void *)(eth + 1) > end)
        return TC_ACT_SHOT;
    if (skb->len == WN_ECHO_LEN && !eth->h_proto && is_zero(eth->h_source) && is_zero(eth->h_dest))
        return take_echo(skb, &key, by_esp, set->port);
    if (is_ping(eth)) {
        const int verdict = receive_ping(skb, set, &key, by_esp);
        if (verdict != TC_ACT_UNSPEC)
            return verdict;
    } else if (!(eth->h_dest[0] & 1)) {
        __u16 type = eth->h_proto;
        struct wn_fast_mac *from = find_mac(eth->h_source);
        const struct wn_fast_mac *to = find_mac(eth->h_dest);
        if (from && to && to->peer == set->ourself) {
            __u32 peer = from->peer;
            const struct wn_fast_peer *via = map_lookup(&peers, &peer);
            __u8 protocol = 0;
            if (is_from(via, &key, by_esp)) {
                __u32 len = packet_len(skb, type, &protocol);
                if (len && len <= set->port_mtu) {
                    mark_seen(from);
                    count(&peer, segments_of(skb), skb->len, 1);
                    return (int)redirect(set->port, BPF_F_INGRESS);
                }
            }
        }
    }
    return push_upcall(skb, &key, by_esp) ? TC_ACT_SHOT : (int)redirect(set->upcall, 0);
}

/* Runs on the egress of interfaces that lead to neighbours. ESP packets pass, because their protocol is not UDP. */
SECTION("tc_guard") int guard(struct __sk_buff *skb)
{
    struct ipv4 ip = {};
    __u16 port = 0;
    if (skb->protocol != be16(ETH_P_IP) || load_bytes_from(skb, 0, &ip, sizeof ip, BPF_HDR_START_NET) ||
        ip.protocol != IPPROTO_UDP)
        return TC_ACT_UNSPEC;
    const __u32 *blocked_port = map_lookup(&guarded, &ip.to);
    if (!blocked_port || load_bytes_from(skb, (ip.version_ihl & 15u) * 4u + 2, &port, sizeof port, BPF_HDR_START_NET))
        return TC_ACT_UNSPEC;
    return port == *blocked_port ? TC_ACT_SHOT : TC_ACT_UNSPEC;
}

SECTION("tc_out_stub") int out_stub(struct __sk_buff *skb)
{
    call_program(skb, &programs, WN_FAST_OUT);
    return TC_ACT_UNSPEC;
}

SECTION("tc_in_stub") int in_stub(struct __sk_buff *skb)
{
    call_program(skb, &programs, WN_FAST_IN);
    return TC_ACT_SHOT; /* Otherwise anyone could inject frames into the host's own network stack. */
}

/* Return 0 if this kernel accepts a tunnel key with a local address. The router only test-runs this program. */
SECTION("tc_probe") int probe(struct __sk_buff *skb)
{
    struct tunnel_key key = {};
    return find_settings() ? (int)set_tunnel_key(skb, &key, sizeof key, 0) : -1;
}
