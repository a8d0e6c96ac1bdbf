/* spread.bpf.c - moves frames from the router's port to a TAP with several queues, so that several workers read them.
 *
 *   bridge -> port of the router -[fast path]-[spread]-> TAP -[steer]-> queue
 *
 * As in fast.bpf.c, only a stub is attached to the port, so frames stay on the port once the router has ended.
 * Ref: docs/design/datapath.md#tap-queues.
 */
#include "common.h"

struct map programs SECTION("maps"), tap SECTION("maps");

#define IP_FRAGMENT 0x3fff

/* Redirect IP packets to the TAP. This runs on the egress of the router's port, after the fast path's program. */
SECTION("tc_spread") int spread(struct __sk_buff *skb)
{
    const __u32 first = 0;
    const __u32 *ifindex = map_lookup(&tap, &first);
    if (!ifindex || (skb->protocol != be16(ETH_P_IP) && skb->protocol != be16(ETH_P_IPV6)))
        return TC_ACT_UNSPEC;
    return (int)redirect(*ifindex, 0);
}

SECTION("tc_spread_stub") int spread_stub(struct __sk_buff *skb)
{
    call_program(skb, &programs, 0);
    return TC_ACT_UNSPEC;
}

/* Choose the TAP queue for a packet; the kernel takes the result modulo the number of queues. The kernel's own hash
 * includes UDP ports, which later fragments lack, so it would spread one UDP flow over two queues and reorder it. This
 * program therefore hashes the ports only of TCP. */
SECTION("tc_steer") int steer(struct __sk_buff *skb)
{
    __u32 ip[IPV6_LEN / 4] = {}, ports = 0, ports_at = 0, hash = 0;
    const __u8 *bytes = (const __u8 *)ip;
    if (skb->protocol == be16(ETH_P_IP) && !load_bytes(skb, ETH_HLEN, ip, 20)) {
        hash = ip[3] * 3 + ip[4];
        if (bytes[9] == IPPROTO_TCP && !(be32(ip[1]) & IP_FRAGMENT))
            ports_at = (bytes[0] & 15u) * 4u;
    } else if (!load_bytes(skb, ETH_HLEN, ip, sizeof ip)) {
        hash = (ip[4] ^ ip[5]) * 3 + (ip[8] ^ ip[9]);
        if (bytes[6] == IPPROTO_TCP)
            ports_at = IPV6_LEN;
    }
    if (ports_at)
        load_bytes(skb, ETH_HLEN + ports_at, &ports, sizeof ports);
    __u64 mixed = ((__u64)hash << 32 | ports) * 0x9e3779b97f4a7c15ull;
    return (int)((mixed ^ mixed >> 32) * 0x9e3779b97f4a7c15ull >> 48);
}
