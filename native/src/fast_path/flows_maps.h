/* flows_maps.h - layouts of the flow cache's maps, which the router shares with its programs in the kernel.
 *
 * native/bpf/flows.bpf.c includes this file too, so it must not use libc or pointers. Headers and keys are in network
 * order.
 */
#ifndef WN_FLOWS_MAPS_H
#define WN_FLOWS_MAPS_H

#include "fast_maps.h"

/* Indices in the array of programs. */
enum { WN_HOOK_PORT_IN, WN_HOOK_PORT_OUT, WN_HOOK_UPLINK_IN, WN_HOOK_UPLINK_OUT, WN_HOOKS };

/* How long the result of the ordinary path is repeated. */
#define WN_PERIOD_NS 500000000ull
#define WN_CANDIDATES 16384

struct wn_flow_key {
    struct wn_ip from, to;
    __u16 from_port, to_port;
    __u16 type; /* the EtherType, since a packet of IPv6 may have mapped addresses too */
    __u16 protocol;
};

/* The fields of a frame that are the same for all packets of a direction, apart from its key. */
struct wn_flow_fields {
    __u32 macs[3]; /* destination and source */
    __u32 traffic; /* without the bits of ECN: the TOS byte, or the word with traffic class and flow label */
    __u32 ttl;     /* or hop limit */
};

struct wn_ipv4 {
    __u8 version_ihl, tos;
    __u16 len, id, fragment;
    __u8 ttl, protocol;
    __u16 checksum;
    __u32 from, to;
};

struct wn_ipv6 {
    __u32 traffic; /* version, traffic class and flow label */
    __u16 payload_len;
    __u8 next_header, hop_limit;
    struct wn_ip from, to;
};

/* Ethernet, IP, UDP and VXLAN headers. The padding puts UDP at the same offset for both families. */
struct wn_outer {
    union {
        struct {
            __u16 padding[11], macs[6], type;
            struct wn_ipv4 ip;
        } v4;
        struct {
            __u16 padding, macs[6], type;
            struct wn_ipv6 ip;
        } v6;
    };
    __u16 from_port, to_port, udp_len, udp_checksum;
    __u32 flags, vni;
};

/* Where the packets of a direction have last left the host, and how. */
struct wn_flow_exit {
    __u64 seen_ns;
    __u32 ifindex;
    __u32 tunnel_len; /* of the outer headers, which gives their family; 0 at a port */
    struct wn_flow_fields fields;
    /* the rest is for an uplink */
    __u32 peer;
    __u32 mark, priority;
    struct wn_outer outer;
};

/* Where the packets of a direction have to enter: the place at which those of the other direction leave. */
struct wn_flow_entry {
    __u32 ifindex; /* 0: not known */
    __u32 tunnel_len;
    __u32 peer;
    struct wn_ip local; /* the outer destination */
    struct wn_flow_fields fields;
};

/* What conntrack would know of a direction of TCP if it saw each packet. Numbers are in host order. */
struct wn_flow_tcp {
    __u32 end; /* the sequence number behind the last segment */
    __u32 ack; /* the highest acknowledgement number */
    __u16 window;
    __u8 is_known, has_sent_data;
    __u8 has_reset, has_stray_reset; /* an RST with the expected sequence number, and one with another */
};

/* One direction of a flow, under the key with which its packets enter the host. */
struct wn_flow {
    struct wn_flow_key reply; /* the key of the other direction; reversed, it is that of packets that leave */
    __u64 until_ns;           /* the end of the period, CLOCK_MONOTONIC; 0 while none can begin */
    __u64 active_ns;          /* the time of the last packet */
    __u64 unseen;             /* bytes that conntrack has not seen since the last report */
    __u32 tick;               /* the kernel's tick in which the clock was last read */
    __s32 pending;            /* payload that has taken the ordinary path in this period, and has not left yet */
    __u32 longest;            /* the longest packet that has left in this period */
    __u32 packets;            /* forwarded by the cache in this period */
    __u32 is_dormant;         /* no packet is cached; the programs only track TCP */
    struct wn_flow_tcp tcp;
    struct wn_flow_entry entry;
    struct wn_flow_exit exit;
};

/* A flow that is not in the cache, by its hash. */
struct wn_flow_candidate {
    __u32 hash, packets;
};

/* What is known of the flows whose ports lead to this entry, in either direction. It is cheaper to find than a flow. */
#define WN_HINTS 16384
#define WN_HINT_OF(from_port, to_port) ((__u32)__builtin_bswap16((from_port) ^ (to_port)) % WN_HINTS)
struct wn_flow_hint {
    __u32 directions; /* that the router has added, and not removed yet */
    __u32 packets;    /* to containers since the last SYN, up to a few */
};

struct wn_flow_report {
    struct wn_flow_key key;
    __u32 ifindex;
};

struct wn_flow_port {
    __u64 delivered; /* bytes of cached frames for the container, which the port's own counters miss */
    __s32 nsid;
    __u32 mtu;    /* of the container's end */
    __u32 bridge; /* interface index */
    __u32 window; /* the second for which `reports` counts */
    __u32 reports;
};

struct wn_flow_cache {
    __u64 packets;
    __u32 vxlan_port; /* network order */
    __u32 seed;
};

#endif
