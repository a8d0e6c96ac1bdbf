/* common.h - defines what all BPF programs share: the kernel's helper functions, maps, addresses, and tail calls. */
#ifndef WN_BPF_COMMON_H
#define WN_BPF_COMMON_H

#include <linux/bpf.h>
#include <linux/if_ether.h>
#include <linux/in.h>
#include <linux/pkt_cls.h>

#include "../src/fast_path/fast_maps.h"

#define SECTION(name) __attribute__((section(name), used))
#define INLINE static inline __attribute__((always_inline))
#define be16(value) __builtin_bswap16(value)
#define be32(value) __builtin_bswap32(value)

/* The kernel's helper functions. A BPF program calls each by its number from linux/bpf.h. */
static void *(*const map_lookup)(void *map, const void *key) = (void *)BPF_FUNC_map_lookup_elem;
static __u64 (*const ktime_get_ns)(void) = (void *)BPF_FUNC_ktime_get_ns;
static __u64 (*const jiffies64)(void) = (void *)BPF_FUNC_jiffies64;
static long (*const tail_call)(void *ctx, void *map, __u32 index) = (void *)BPF_FUNC_tail_call;
/* Initialise the buffer `to` first. Without CAP_PERFMON, the verifier may not accept that this helper writes it. */
static long (*const load_bytes)(const void *skb, __u32 at, void *to, __u32 len) = (void *)BPF_FUNC_skb_load_bytes;
static long (*const store_bytes)(void *skb, __u32 at, const void *from, __u32 len,
                                 __u64 flags) = (void *)BPF_FUNC_skb_store_bytes;
static long (*const redirect)(__u32 ifindex, __u64 flags) = (void *)BPF_FUNC_redirect;
static long (*const set_tunnel_key)(void *skb, const void *key, __u32 size,
                                    __u64 flags) = (void *)BPF_FUNC_skb_set_tunnel_key;

/* These symbols are only placeholders. The router creates the maps, and patches their descriptors into the code. */
struct map {
    int unused;
} macs SECTION("maps"), peers SECTION("maps"), counts SECTION("maps"), settings SECTION("maps");

/* This is struct bpf_tunnel_key. Every kernel accepts its first SHORT_KEY bytes; Linux 6.0 added the local address. An
 * IPv4 address is stored in the first word of its field, in host order. */
struct tunnel_key {
    __u32 id;
    struct wn_ip remote;
    __u8 tos;
    __u8 ttl;
    __u16 ext;
    __u32 label;
    struct wn_ip local;
};
#define SHORT_KEY __builtin_offsetof(struct tunnel_key, local)

#define TTL 64
#define IPV6_LEN 40
#define MORE_FRAGMENTS 0x2000
#define FRAGMENT_OFFSET 0x1fff
/* The multiplier for Fibonacci hashing. */
#define GOLDEN_RATIO 0x9e3779b97f4a7c15ull

/* The flow cache tags packets in skb->tc_index. Unlike the mark, that field affects no firewall rule or route. */
#define ENTERED 0x7761 /* the packet has passed an entry of the flow cache, which now expects it at an exit */
#define ORIGIN 0x8000  /* like ENTERED; the other bits identify the device that last received the packet */

INLINE __u32 origin_at(__u32 ifindex) { return ORIGIN | (ifindex & (ORIGIN - 1)); }

INLINE struct wn_ip mapped(__u32 ipv4) { return (struct wn_ip){{0, 0, be32(0xffff), ipv4}}; }

INLINE int is_mapped(const struct wn_ip *ip) { return !(ip->words[0] | ip->words[1] | (ip->words[2] ^ be32(0xffff))); }

INLINE int is_set(const struct wn_ip *ip) { return (ip->words[0] | ip->words[1] | ip->words[2] | ip->words[3]) != 0; }

INLINE int same_ip(const struct wn_ip *one, const struct wn_ip *other)
{
    return !((one->words[0] ^ other->words[0]) | (one->words[1] ^ other->words[1]) | (one->words[2] ^ other->words[2]) |
             (one->words[3] ^ other->words[3]));
}

INLINE struct wn_fast_settings *find_settings(void)
{
    __u32 first = 0;
    return map_lookup(&settings, &first);
}

/* Set the tunnel key with which the VXLAN device sends a frame to a neighbour; return 0 on success.
 *
 * The datagram is routed like those of the sleeve: from the connection's address, and without the mark that the host
 * gave to the frame. Over IPv6 it gets a UDP checksum, since receivers would otherwise drop it (RFC 8200 8.1). */
INLINE long address_to(struct __sk_buff *skb, const struct wn_fast_peer *via)
{
    struct tunnel_key key = {.id = via->vni_out, .ttl = TTL};
    __u64 flags = BPF_F_TUNINFO_IPV6;
    if (is_mapped(&via->remote)) {
        flags = BPF_F_ZERO_CSUM_TX | BPF_F_DONT_FRAGMENT;
        key.remote.words[0] = be32(via->remote.words[3]);
        key.local.words[0] = be32(via->local.words[3]);
    } else {
        key.remote = via->remote;
        key.local = via->local;
    }
    if (set_tunnel_key(skb, &key, is_set(&key.local) ? sizeof key : SHORT_KEY, flags))
        return -1;
    skb->mark = 0;
    return 0;
}

INLINE struct wn_fast_mac *find_mac(const __u8 *mac)
{
    struct wn_fast_key key = {};
    __builtin_memcpy(key.mac, mac, ETH_ALEN);
    return map_lookup(&macs, &key);
}

INLINE __u32 segments_of(const struct __sk_buff *skb) { return skb->gso_segs ? skb->gso_segs : 1; }

/* Count frames that are sent to a neighbour, or with `in` received from it. */
INLINE void count(const __u32 *peer, __u32 frames, __u32 bytes, int in)
{
    struct wn_fast_count *sum = map_lookup(&counts, peer);
    if (!sum)
        return;
    __sync_fetch_and_add(in ? &sum->rx_frames : &sum->tx_frames, frames);
    __sync_fetch_and_add(in ? &sum->rx_bytes : &sum->tx_bytes, bytes);
}

/* Tail-call a program from a stub. This returns only if the array has no program at that index.
 *
 * Without a JIT compiler, the called program runs on the stub's stack. Linux 6.12 allocates only as much stack as the
 * stub needs, and crashes if the program uses more. So the stub touches the deepest byte that any program may use. */
INLINE void call_program(struct __sk_buff *skb, struct map *array, __u32 program)
{
    volatile __u8 stack[504]; /* the largest size that clang allows */
    stack[0] = 0;
    __asm__ volatile("" : : "r"(stack)); /* keeps the compiler from shrinking the array */
    tail_call(skb, array, program);
}

#endif
