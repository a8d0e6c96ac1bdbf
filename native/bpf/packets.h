/* packets.h - parses and rewrites packet headers for the flow cache, both of containers' frames and of the tunnel.
 *
 * Either may be IPv4 or IPv6. A "sum" is the ones' complement sum of RFC 1071, which works in either byte order.
 */
#ifndef WN_BPF_PACKETS_H
#define WN_BPF_PACKETS_H

#include "../src/fast_path/flows_maps.h"
#include "common.h"

static long (*const l4_csum_replace)(void *skb, __u32 at, __u64 from, __u64 to,
                                     __u64 flags) = (void *)BPF_FUNC_l4_csum_replace;

#define IPV4_LEN sizeof(struct wn_ipv4)
#define UDP_LEN 8
#define VXLAN_LEN 8
#define PORTS_LEN 4
#define IP_MAX 0xffff
#define PLAIN_IPV4 0x45
#define ECN 3u
#define ECT_0 2u
#define CE 3u
/* The position of the ECN bits in the first word of the IPv6 header. */
#define ECN_SHIFT 20
#define VXLAN_FLAGS 0x08000000
/* The number of bytes that VXLAN encapsulation adds to a frame. Code uses this length to tell the families apart. */
#define TUNNEL4_LEN ((__u32)IPV4_LEN + UDP_LEN + VXLAN_LEN + ETH_HLEN)
#define TUNNEL6_LEN ((__u32)IPV6_LEN + UDP_LEN + VXLAN_LEN + ETH_HLEN)
enum { FIN = 1, SYN = 2, RST = 4, ACK = 16, URG = 32 };
enum { TCP_CHECKSUM_AT = 16, UDP_LEN_AT = 4, UDP_CHECKSUM_AT = 6, TCP_SEQUENCE_AT = 4, TCP_FLAGS_AT = 13 };

/* The headers of a frame up to and including the ports. `padding` aligns the IP header. */
struct headers {
    __u16 padding;
    __u16 macs[6];
    __u16 type;
    union {
        struct {
            struct wn_ipv4 ip;
            __u16 from_port, to_port;
        } v4;
        struct {
            struct wn_ipv6 ip;
            __u16 from_port, to_port;
        } v6;
    };
};
#define HEADERS4_LEN (ETH_HLEN + IPV4_LEN + PORTS_LEN)
#define HEADERS6_LEN (ETH_HLEN + IPV6_LEN + PORTS_LEN)

/* The fields of the TCP header that follow the ports. */
struct tcp {
    __u32 sequence, ack;
    __u8 offset, flags;
    __u16 window;
};

/* A parsed packet. `parse` sets `head` and `key`, and `inspect` sets the other fields. */
struct packet {
    struct headers head;
    struct wn_flow_key key;
    struct wn_flow_fields fields;
    __u32 len;     /* length of the IP packet; for a super-frame, that of its longest segment */
    __u32 payload; /* length of the TCP or UDP payload */
    struct tcp tcp;
    __u32 is_plain; /* the packet is well-formed, is no fragment, and for TCP has ACK but no SYN, FIN, RST or URG */
};

INLINE __u16 fold(__u64 sum)
{
    sum = (sum & 0xffff) + (sum >> 16 & 0xffff) + (sum >> 32);
    sum = (sum & 0xffff) + (sum >> 16);
    return (__u16)(sum + (sum >> 16));
}

/* Sum up to eight 32-bit words. The loop has a fixed length so that the compiler unrolls it, because the verifier
 * accepts no real loop without CAP_PERFMON. */
INLINE __u64 sum_of(const void *data, int words)
{
    __u64 sum = 0;
#pragma unroll
    for (int i = 0; i < 8; i++)
        sum += i < words ? ((const __u32 *)data)[i] : 0;
    return sum;
}

INLINE __u16 ip_checksum(const struct wn_ipv4 *ip) { return (__u16)~fold(sum_of(ip, IPV4_LEN / 4)); }

INLINE void copy_macs(void *to, const void *from)
{
    __u16 *target = to;
    const __u16 *source = from;
    for (int i = 0; i < 6; i++)
        target[i] = source[i];
}

INLINE int same_mac(const void *one, const void *other)
{
    const __u16 *first = one, *second = other;
    return !((first[0] ^ second[0]) | (first[1] ^ second[1]) | (first[2] ^ second[2]));
}

INLINE const void *source_mac(const struct wn_flow_fields *fields) { return (const __u8 *)fields->macs + ETH_ALEN; }

INLINE int same_fields(const struct wn_flow_fields *one, const struct wn_flow_fields *other)
{
    return !((one->macs[0] ^ other->macs[0]) | (one->macs[1] ^ other->macs[1]) | (one->macs[2] ^ other->macs[2]) |
             (one->traffic ^ other->traffic) | (one->ttl ^ other->ttl));
}

INLINE struct wn_flow_key reversed(const struct wn_flow_key *key)
{
    return (struct wn_flow_key){key->to, key->from, key->to_port, key->from_port, key->type, key->protocol};
}

INLINE int is_ipv6(const struct packet *packet) { return packet->key.type == be16(ETH_P_IPV6); }

INLINE int is_tcp(const struct packet *packet) { return packet->key.protocol == be16(IPPROTO_TCP); }

/* Return the offset of the TCP or UDP header in a frame. */
INLINE __u32 transport_at(const struct packet *packet) { return ETH_HLEN + (is_ipv6(packet) ? IPV6_LEN : IPV4_LEN); }

INLINE __u32 ecn_of_ipv6(const struct wn_ipv6 *ip) { return be32(ip->traffic) >> ECN_SHIFT & ECN; }

INLINE __u32 ecn_of(const struct packet *packet)
{
    return is_ipv6(packet) ? ecn_of_ipv6(&packet->head.v6.ip) : packet->head.v4.ip.tos & ECN;
}

/* ---- a container's frame -------------------------------------------------------------------------------------- */

/* Read the headers and the key of the frame at offset `at`. Return whether it is TCP or UDP, with the ports directly
 * after a basic IP header. */
INLINE int parse(struct __sk_buff *skb, __u32 at, struct packet *packet)
{
    struct headers *head = &packet->head;
    struct wn_flow_key *key = &packet->key;
    *head = (struct headers){};
    if (load_bytes(skb, at, head->macs, HEADERS4_LEN))
        return 0;
    if (head->type == be16(ETH_P_IP)) {
        const struct wn_ipv4 *ip = &head->v4.ip;
        if (ip->version_ihl != PLAIN_IPV4 || ip->fragment & be16(FRAGMENT_OFFSET))
            return 0;
        *key = (struct wn_flow_key){mapped(ip->from), mapped(ip->to), head->v4.from_port,
                                    head->v4.to_port, be16(ETH_P_IP), be16(ip->protocol)};
    } else {
        const struct wn_ipv6 *ip = &head->v6.ip;
        if (head->type != be16(ETH_P_IPV6) || load_bytes(skb, at, head->macs, HEADERS6_LEN) ||
            be32(ip->traffic) >> 28 != 6)
            return 0;
        *key = (struct wn_flow_key){ip->from,         ip->to,           head->v6.from_port,
                                    head->v6.to_port, be16(ETH_P_IPV6), be16(ip->next_header)};
    }
    return is_tcp(packet) || key->protocol == be16(IPPROTO_UDP);
}

/* Fill in the remaining fields of a parsed packet. Only packets of known flows need them. */
INLINE void inspect(struct __sk_buff *skb, __u32 at, struct packet *packet)
{
    struct tcp *tcp = &packet->tcp;
    *tcp = (struct tcp){.offset = UDP_LEN << 2, .flags = ACK};
    if (is_tcp(packet) && load_bytes(skb, at + transport_at(packet) + TCP_SEQUENCE_AT, tcp, sizeof *tcp))
        tcp->flags = 0;
    __u32 total, headers = (tcp->offset >> 4) * 4u;
    int is_whole = 1;
    if (is_ipv6(packet)) {
        const struct wn_ipv6 *ip = &packet->head.v6.ip;
        total = IPV6_LEN + be16(ip->payload_len);
        headers += IPV6_LEN;
        packet->fields.traffic = ip->traffic & ~be32(ECN << ECN_SHIFT);
        packet->fields.ttl = ip->hop_limit;
    } else {
        const struct wn_ipv4 *ip = &packet->head.v4.ip;
        total = be16(ip->len);
        headers += IPV4_LEN;
        is_whole = !(ip->fragment & be16(MORE_FRAGMENTS)) && !ip_checksum(ip);
        packet->fields.traffic = ip->tos & ~ECN;
        packet->fields.ttl = ip->ttl;
    }
    copy_macs(packet->fields.macs, packet->head.macs);
    packet->len = skb->gso_size && headers + skb->gso_size < total ? headers + skb->gso_size : total;
    packet->payload = total > headers ? total - headers : 0;
    packet->is_plain = (tcp->flags & (FIN | SYN | RST | ACK | URG)) == ACK && is_whole && total >= headers &&
                       total == skb->len - at - ETH_HLEN;
}

/* Return the amount that a packet adds to wn_flow.pending. Payload bytes are counted instead of packets, since their
 * total is not changed by segmentation or GRO. A packet without payload counts as 1. */
INLINE __s32 weight_of(const struct packet *packet) { return packet->payload ? (__s32)packet->payload : 1; }

/* Adjust the TCP or UDP checksum for the flow's NAT, which replaces the packet's addresses and ports by the reverse of
 * `reply`. Return 0 on success. */
INLINE long translate(struct __sk_buff *skb, __u32 at, const struct packet *packet, const struct wn_flow_key *reply)
{
    const struct wn_flow_key *key = &packet->key;
    const __u32 checksum_at = at + transport_at(packet) + (is_tcp(packet) ? TCP_CHECKSUM_AT : UDP_CHECKSUM_AT);
    const __u64 flags = 2 | (is_tcp(packet) ? 0 : BPF_F_MARK_MANGLED_0);
    const __u64 addresses = sum_of(key, 8), new_addresses = sum_of(reply, 8);
    const __u32 ports = (__u32)key->from_port + key->to_port, new_ports = (__u32)reply->from_port + reply->to_port;
    long failed = 0;
    if (addresses != new_addresses)
        failed |= l4_csum_replace(skb, checksum_at, fold(addresses), fold(new_addresses), flags | BPF_F_PSEUDO_HDR);
    if (ports != new_ports)
        failed |= l4_csum_replace(skb, checksum_at, fold(ports), fold(new_ports), flags);
    return failed;
}

/* Give the frame at offset `at` the headers that were recorded at the flow's exit, and update `packet->head` to match.
 * Return 0 on success. */
INLINE long rewrite(struct __sk_buff *skb, __u32 at, struct packet *packet, const struct wn_flow *flow)
{
    const struct wn_flow_key *reply = &flow->reply;
    const struct wn_flow_fields *fields = &flow->exit.fields;
    struct headers *head = &packet->head;
    if (translate(skb, at, packet, reply))
        return -1;
    copy_macs(head->macs, fields->macs);
    if (is_ipv6(packet)) {
        struct wn_ipv6 *ip = &head->v6.ip;
        ip->traffic = fields->traffic | (ip->traffic & be32(ECN << ECN_SHIFT));
        ip->hop_limit = (__u8)fields->ttl;
        ip->from = reply->to;
        ip->to = reply->from;
        head->v6.from_port = reply->to_port;
        head->v6.to_port = reply->from_port;
        /* The NIC may have summed the whole packet (CHECKSUM_COMPLETE). Unlike IPv4, this header has no checksum that
         * cancels out the change, so that sum must be updated. */
        return store_bytes(skb, at + ETH_HLEN, ip, sizeof *ip, BPF_F_RECOMPUTE_CSUM) ||
               store_bytes(skb, at, head->macs, HEADERS6_LEN, 0);
    }
    struct wn_ipv4 *ip = &head->v4.ip;
    ip->tos = (__u8)(fields->traffic | (ip->tos & ECN));
    ip->ttl = (__u8)fields->ttl;
    ip->from = reply->to.words[3];
    ip->to = reply->from.words[3];
    ip->checksum = 0;
    ip->checksum = ip_checksum(ip);
    head->v4.from_port = reply->to_port;
    head->v4.to_port = reply->from_port;
    return store_bytes(skb, at, head->macs, HEADERS4_LEN, 0);
}

/* Return whether the frame at offset `at` has a TCP or UDP checksum that covers everything up to the frame's end. */
INLINE int has_checksum(struct __sk_buff *skb, __u32 at, const struct packet *packet)
{
    struct {
        __u16 len, checksum;
    } udp = {};
    at += transport_at(packet);
    return is_tcp(packet) ||
           (!load_bytes(skb, at + UDP_LEN_AT, &udp, sizeof udp) && udp.checksum && be16(udp.len) == skb->len - at);
}

/* ---- the tunnel ----------------------------------------------------------------------------------------------- */

/* Read the outer headers, and return their length if they belong to an unfragmented VXLAN datagram like those of the
 * fast path; else return 0. The UDP port is not checked. */
INLINE __u32 parse_outer(struct __sk_buff *skb, struct wn_outer *outer)
{
    __u32 len;
    *outer = (struct wn_outer){};
    if (skb->protocol == be16(ETH_P_IP)) {
        const struct wn_ipv4 *ip = &outer->v4.ip;
        len = TUNNEL4_LEN;
        if (load_bytes(skb, 0, outer->v4.macs, TUNNEL4_LEN) || ip->protocol != IPPROTO_UDP ||
            ip->version_ihl != PLAIN_IPV4 || ip->fragment & be16(MORE_FRAGMENTS | FRAGMENT_OFFSET) ||
            outer->udp_checksum || be16(outer->udp_len) != be16(ip->len) - IPV4_LEN)
            return 0;
    } else {
        const struct wn_ipv6 *ip = &outer->v6.ip;
        len = TUNNEL6_LEN;
        if (skb->protocol != be16(ETH_P_IPV6) || load_bytes(skb, 0, outer->v6.macs, TUNNEL6_LEN) ||
            ip->next_header != IPPROTO_UDP || be32(ip->traffic) >> 28 != 6 || !outer->udp_checksum ||
            outer->udp_len != ip->payload_len || is_mapped(&ip->from))
            return 0;
    }
    const int is_whole = be16(outer->udp_len) == skb->len - len + UDP_LEN + VXLAN_LEN;
    return is_whole && outer->flags == be32(VXLAN_FLAGS) && !skb->vlan_present ? len : 0;
}

/* Force the compiler to read a field at this point. It would otherwise merge the reads for IPv4 and IPv6 into one read
 * with a computed offset. Without CAP_PERFMON the verifier refuses such a read, as a defence against Spectre. */
INLINE __u32 read_here(__u32 value)
{
    __asm__ volatile("" : "+r"(value));
    return value;
}

INLINE struct wn_ip source_of(const struct wn_outer *outer, __u32 len)
{
    return len == TUNNEL6_LEN ? outer->v6.ip.from : mapped(read_here(outer->v4.ip.from));
}

INLINE int is_from(const struct wn_outer *outer, __u32 len, const struct wn_ip *address)
{
    return len == TUNNEL6_LEN ? same_ip(&outer->v6.ip.from, address)
                              : is_mapped(address) && address->words[3] == read_here(outer->v4.ip.from);
}

INLINE int is_to(const struct wn_outer *outer, __u32 len, const struct wn_ip *address)
{
    return len == TUNNEL6_LEN ? same_ip(&outer->v6.ip.to, address)
                              : is_mapped(address) && address->words[3] == read_here(outer->v4.ip.to);
}

INLINE __u16 pseudo_header_sum(const struct wn_outer *outer)
{
    return fold(sum_of(&outer->v6.ip.from, 8) + outer->udp_len + be16(IPPROTO_UDP));
}

/* Return the outer UDP checksum of a datagram over IPv6, whose inner frame must satisfy has_checksum.
 *
 * The payload need not be read. A TCP or UDP segment, including its checksum, sums to the complement of its
 * pseudo-header's sum. That also holds if the NIC has yet to fill in the inner checksum.
 * Ref: Linux Documentation/networking/checksum-offloads.rst, "Local Checksum Offload". */
INLINE __u16 udp_checksum(const struct wn_outer *outer, const struct packet *packet)
{
    const struct headers *head = &packet->head;
    __u64 sum = (__u64)pseudo_header_sum(outer) + outer->from_port + outer->to_port + outer->udp_len + outer->flags +
                outer->vni + sum_of(head, 4);
    __u64 pseudo_header = packet->key.protocol;
    if (is_ipv6(packet)) /* Addresses and length cancel out, since both header and pseudo-header have them. */
        sum += (__u64)head->v6.ip.traffic + be16((__u16)(head->v6.ip.next_header << 8 | head->v6.ip.hop_limit));
    else /* The IPv4 header, with its checksum, sums to zero. */
        pseudo_header += sum_of(&head->v4.ip.from, 2) + be16((__u16)(be16(head->v4.ip.len) - IPV4_LEN));
    const __u16 checksum = (__u16)~fold(sum + (__u16)~fold(pseudo_header));
    return checksum ? checksum : 0xffff;
}

/* Return whether the outer checksum of a received datagram is right. The container verifies the inner one. */
INLINE int is_intact(struct __sk_buff *skb, const struct wn_outer *outer, __u32 len, const struct packet *packet)
{
    if (len == TUNNEL4_LEN)
        return !ip_checksum(&outer->v4.ip);
    /* After GRO, or from a sender on the same machine, the checksum field holds only the pseudo-header's sum. */
    return has_checksum(skb, len, packet) && (skb->gso_size || outer->udp_checksum == udp_checksum(outer, packet) ||
                                              outer->udp_checksum == pseudo_header_sum(outer));
}

INLINE __u32 outer_ecn_of(const struct wn_outer *outer, __u32 len)
{
    return len == TUNNEL6_LEN ? ecn_of_ipv6(&outer->v6.ip) : outer->v4.ip.tos & ECN;
}

/* Write the exit's recorded outer headers into the first `len` bytes, before a rewritten frame; return 0 on success. */
INLINE long store_outer(struct __sk_buff *skb, const struct wn_flow_exit *exit, __u32 len, const struct packet *packet)
{
    struct wn_outer outer = exit->outer;
    /* Derive the outer ECN bits by the normal mode of RFC 6040, as the VXLAN device does. */
    const __u32 inner_ecn = ecn_of(packet), ecn = inner_ecn == CE ? ECT_0 : inner_ecn;
    outer.udp_len = be16((__u16)(skb->len - len + UDP_LEN + VXLAN_LEN));
    if (len == TUNNEL6_LEN) {
        outer.v6.ip.traffic = (outer.v6.ip.traffic & ~be32(ECN << ECN_SHIFT)) | be32(ecn << ECN_SHIFT);
        outer.v6.ip.payload_len = outer.udp_len;
        outer.udp_checksum = udp_checksum(&outer, packet);
        return store_bytes(skb, 0, outer.v6.macs, TUNNEL6_LEN, 0);
    }
    struct wn_ipv4 *ip = &outer.v4.ip;
    ip->tos = (__u8)((ip->tos & ~ECN) | ecn);
    ip->len = be16((__u16)(skb->len - ETH_HLEN));
    if (!is_ipv6(packet))
        ip->id = packet->head.v4.ip.id;
    ip->checksum = 0;
    ip->checksum = ip_checksum(ip);
    return store_bytes(skb, 0, outer.v4.macs, TUNNEL4_LEN, 0);
}

#endif
