/* flows_maps.h - defines the layouts of the maps that the router shares with the flow cache's BPF programs.
 *
 * The head of native/bpf/flows.bpf.c explains the terms direction, period, entry, exit and ordinary path. That file
 * includes this header too, so the header must not use libc or pointers. Packet headers and keys are in network order.
 */
#ifndef WN_FLOWS_MAPS_H
#define WN_FLOWS_MAPS_H

#include "fast_maps.h"

/* The indices of the programs in the tail-call array. A tc hook has only a stub, which calls its program by index. */
enum { WN_HOOK_PORT_IN, WN_HOOK_PORT_OUT, WN_HOOK_UPLINK_IN, WN_HOOK_UPLINK_OUT, WN_HOOKS };

/* The length of a period, during which the cache repeats what the ordinary path did to one packet. */
#define WN_PERIOD_NS 500000000ull
#define WN_CANDIDATES 16384

struct wn_flow_key {
    struct wn_ip from, to;
    __u16 from_port, to_port;
    __u16 type; /* the EtherType; needed because an IPv6 packet may itself have IPv4-mapped addresses */
    __u16 protocol;
};

/* The header fields outside of the key that must be the same in all cached packets of a direction. */
struct wn_flow_fields {
    __u32 macs[3]; /* destination and source */
    __u32 traffic; /* the TOS byte, or IPv6's word with traffic class and flow label; the ECN bits are cleared */
    __u32 ttl;     /* the TTL or the hop limit */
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

/* The outer Ethernet, IP, UDP and VXLAN headers. The padding puts UDP at the same offset for both families. */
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

/* The exit of a direction: the device by which its packets last left the host, and the headers that they had there. */
struct wn_flow_exit {
    __u64 seen_ns;
    __u32 ifindex;
    __u32 tunnel_len; /* length of the outer headers, which also shows their family; 0 at a container's port */
    struct wn_flow_fields fields;
    /* The remaining fields are used only at an uplink. */
    __u32 peer;
    __u32 mark, priority;
    struct wn_outer outer;
};

/* The entry of a direction: where its packets must enter the host. This is where the other direction leaves. */
struct wn_flow_entry {
    __u32 ifindex; /* 0: not known */
    __u32 tunnel_len;
    __u32 peer;
    struct wn_ip local; /* our address, which the outer header must have as its destination */
    struct wn_flow_fields fields;
};

/* The state that conntrack would have for one direction of TCP if it saw every packet. Numbers are in host order. */
struct wn_flow_tcp {
    __u32 end; /* the sequence number after the last segment */
    __u32 ack; /* the highest acknowledgement number */
    __u16 window;
    __u8 is_known, has_sent_data;
    __u8 has_reset, has_stray_reset; /* there was an RST with the expected, or with another, sequence number */
};

/* One direction of a flow. Its key in the map is taken from the headers with which its packets enter the host. */
struct wn_flow {
    struct wn_flow_key reply; /* the other direction's key; reversed, it gives this direction's headers after NAT */
    __u64 until_ns;           /* the end of the period, CLOCK_MONOTONIC; 0 while no period can begin */
    __u64 active_ns;          /* the time of the last packet */
    __u64 unseen;             /* payload bytes that have bypassed conntrack since the last report */
    __u32 tick;               /* the jiffy in which the clock was last read */
    __s32 pending;            /* payload bytes that have entered the ordinary path in this period, and not left it */
    __u32 longest;            /* length of the longest packet that has passed the ordinary path in this period */
    __u32 packets;            /* number of packets that the cache has forwarded in this period */
    __u32 is_dormant;         /* no packet is cached; the programs only track TCP */
    struct wn_flow_tcp tcp;
    struct wn_flow_entry entry;
    struct wn_flow_exit exit;
};

/* The packet counter of a flow that is not cached yet. The flow is identified only by its hash. */
struct wn_flow_candidate {
    __u32 hash, packets;
};

/* A hint summarises all flows whose two ports have the same XOR, so both directions of a flow share it. The stubs check
 * the hint first, because this array lookup is much cheaper than the hash lookup of a flow. */
#define WN_HINTS 16384
#define WN_HINT_OF(from_port, to_port) ((__u32)__builtin_bswap16((from_port) ^ (to_port)) % WN_HINTS)
struct wn_flow_hint {
    __u32 directions; /* number of directions that the router has added, and not yet removed */
    __u32 packets;    /* number of TCP packets to containers since the last SYN, up to YOUNG_PACKETS */
};

struct wn_flow_report {
    struct wn_flow_key key;
    __u32 ifindex;
};

struct wn_flow_port {
    __u64 delivered; /* bytes that the cache has delivered to the container; the port's own counters omit them */
    __s32 nsid;
    __u32 mtu;    /* the MTU of the veth peer in the container */
    __u32 bridge; /* interface index */
    __u32 window; /* the second in which the reports in `reports` were made */
    __u32 reports;
};

struct wn_flow_cache {
    __u64 packets;
    __u32 vxlan_port; /* network order */
    __u32 seed;
};

#endif
