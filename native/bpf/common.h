/* common.h - what the programs of the fast path and of the flow cache share: helpers, maps, addresses and stubs. */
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

/* As linux/bpf.h numbers them. */
static void *(*const map_lookup)(void *map, const void *key) = (void *)BPF_FUNC_map_lookup_elem;
static __u64 (*const ktime_get_ns)(void) = (void *)BPF_FUNC_ktime_get_ns;
static __u64 (*const jiffies64)(void) = (void *)BPF_FUNC_jiffies64;
static long (*const tail_call)(void *ctx, void *map, __u32 index) = (void *)BPF_FUNC_tail_call;
/* Zero `to` first: without CAP_PERFMON the verifier may not count it as written. */
static long (*const load_bytes)(const void *skb, __u32 at, void *to, __u32 len) = (void *)BPF_FUNC_skb_load_bytes;
static long (*const store_bytes)(void *skb, __u32 at, const void *from, __u32 len,
                                 __u64 flags) = (void *)BPF_FUNC_skb_store_bytes;
static long (*const redirect)(__u32 ifindex, __u64 flags) = (void *)BPF_FUNC_redirect;
static long (*const set_tunnel_key)(void *skb, const void *key, __u32 size,
                                    __u64 flags) = (void *)BPF_FUNC_skb_set_tunnel_key;

/* Names for relocation; the router makes the maps. */
struct map {
    int unused;
} macs SECTION("maps"), peers SECTION("maps"), counts SECTION("maps"), settings SECTION("maps");

/* struct bpf_tunnel_key. Every kernel takes the first SHORT_KEY bytes; Linux 6.0 added the local address. An address
 * of IPv4 is the first word, in host order. */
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
/* The factor of Fibonacci hashing. */
#define GOLDEN_RATIO 0x9e3779b97f4a7c15ull

/* The flow cache tags packets in tc_index, on which no rule or route can depend. */
#define ENTERED 0x7761 /* it waits for this packet at an exit */
#define ORIGIN 0x8000  /* likewise, and the other bits name the device that last received the packet */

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

/* Address a frame to a neighbour, for the VXLAN device; 0 on success. Its datagram is routed as the sleeve's are: from
 * the connection's address, and without the mark that the host gave to the frame. Over IPv6 it gets a checksum, since
 * receivers drop it otherwise (RFC 8200, section 8.1). */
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

/* Count frames to or from a neighbour. */
INLINE void count(const __u32 *peer, __u32 frames, __u32 bytes, int in)
{
    struct wn_fast_count *sum = map_lookup(&counts, peer);
    if (!sum)
        return;
    __sync_fetch_and_add(in ? &sum->rx_frames : &sum->tx_frames, frames);
    __sync_fetch_and_add(in ? &sum->rx_bytes : &sum->tx_bytes, bytes);
}

/* Without a JIT compiler the called program runs on the stub's stack. Kernel 6.12 makes that only
 * as deep as the stub needs, and crashes. So a stub touches the last byte that any program may use. */
INLINE void go_on(struct __sk_buff *skb, struct map *array, __u32 program)
{
    volatile __u8 stack[504]; /* the most that clang allows */
    stack[0] = 0;
    __asm__ volatile("" : : "r"(stack)); /* keeps the compiler from shrinking it */
    tail_call(skb, array, program);
}

#endif
