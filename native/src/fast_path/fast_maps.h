/* fast_maps.h - layouts of maps and upcalls, which the router shares with its programs in the kernel.
 *
 * native/bpf/fast.bpf.c includes this file too, so it must not use libc or pointers.
 */
#ifndef WN_FAST_MAPS_H
#define WN_FAST_MAPS_H

#include <linux/types.h>

/* Indices in the array of programs. */
enum { WN_FAST_OUT = 0, WN_FAST_IN = 1 };

/* The mark's bit that a security association sets. Other programs may set it too, so it counts only for the address
 * of a neighbour from which an IPsec policy admits nothing but ESP. */
#define WN_FAST_BY_ESP 0x20000

/* The offset in a heartbeat at which the router passes the peer index to "out"; it is sent as zeros. */
#define WN_FAST_PEER_AT 24

/* The length of an echo, its kinds, and the flag which says that frames arrive; see echoes/messages.c. */
#define WN_ECHO_LEN 32
#define WN_ECHO_REQUEST 16
#define WN_ECHO_RESPONSE 17
#define WN_ECHO_HEARD 1u

/* An address in network order; one of IPv4 as ::ffff:a.b.c.d (RFC 4291, section 2.5.5.2). All zeros: none. */
struct wn_ip {
    __u32 words[4];
};

struct wn_fast_key {
    __u8 mac[8]; /* the address, and two zero bytes; or a peer's name, WN_FAST_NAME and a zero byte */
};
#define WN_FAST_NAME 1

/* A MAC address that the router has learned. */
struct wn_fast_mac {
    __u32 peer;
    __u32 seen_s;    /* time of the last frame from it that the kernel forwarded, CLOCK_MONOTONIC */
    __u32 seen_tick; /* the same time in ticks of the kernel */
    __u32 pings;     /* of a peer's name: its requests in the second seen_s */
};

/* A leaky bucket that finds a flood among the UDP flows whose hash leads to it. Hashes are never 0. */
#define WN_FAST_METER_BITS 12
struct wn_fast_meter {
    __u64 last_ns;  /* the time of the last datagram, CLOCK_MONOTONIC */
    __u64 level_ns; /* the time from then until the bucket is empty */
    __u32 flood;    /* the hash of the flow that the router forwards */
    __u32 datagram; /* apart from the bucket: the hash of a datagram whose first fragment the router has got */
};

/* A neighbour; mtu 0: the kernel forwards nothing to and from it, but heartbeats. */
struct wn_fast_peer {
    struct wn_ip remote;
    struct wn_ip local; /* the source of datagrams to it; none: the kernel chooses */
    __u32 vni_out;
    __u32 vni_in;
    __u32 mtu;    /* longest IP packet; the sleeve takes it too */
    __u32 sealed; /* 1: frames from it must come by ESP */
    __u32 packed; /* 1: the router forwards the floods to it */
};

struct wn_fast_count {
    __u64 tx_frames, tx_bytes, rx_frames, rx_bytes;
    __u64 responses, heard; /* echo responses, and requests with WN_ECHO_HEARD */
};

struct wn_fast_settings {
    __u32 ourself; /* peer index */
    __u32 vxlan;   /* interface indices */
    __u32 port;
    __u32 upcall;
    __u32 port_mtu;    /* longest IP packet that the bridge takes */
    struct wn_ip host; /* the only address at which datagrams are accepted; none: all */
};

/* The frames of `weft ping`: Ethernet, IPv4, this header, WN_PING_HOPS hops, padding (docs/protocol/echoes.md#pings).
 */
#define WN_PING_MAC {0x02, 0x77, 0x65, 0x66, 0x74, 0x01}
#define WN_PING_PROTOCOL 253
#define WN_PING_AT 34u
#define WN_PING_HOPS 20u
#define WN_PING_LEN (WN_PING_AT + sizeof(struct wn_ping) + WN_PING_HOPS * sizeof(struct wn_ping_hop))
#define WN_PINGS_PER_SECOND 1000u /* replies to each peer */
enum { WN_PING_REQUEST = 1, WN_PING_REPLY = 2 };
enum { WN_PING_PASSIVE = 1, WN_PING_BY_ROUTER = 2 };
enum { WN_HOP_ENCRYPTED = 1, WN_HOP_VXLAN = 2, WN_HOP_TCP = 4 };
struct wn_ping {
    __u8 kind;
    __u8 flags;
    __u8 id[5];
    __u8 n_hops;
    __u8 from[6];
    __u8 to[6];
};
struct wn_ping_hop {
    __u8 from[6];
    __u8 to[6];
    __u8 flags;
};

/* The header before each upcall. The TAP device writes a frame's VLAN tag after the first
 * WN_FAST_TAG_AT bytes, which is the tag's offset in a frame without this header. A router may read
 * the upcalls of another release after a handover, so the layout stays. */
#define WN_FAST_MAGIC 0x77656674u
#define WN_FAST_TAG_AT 12
#define WN_FAST_TAG_LEN 4
#define WN_FAST_TAGGED 1u /* a flag like WN_FAST_BY_ESP */
#define WN_FAST_IPV6 2u   /* another: `remote` is 0, and the sender's struct wn_ip follows the header */
struct wn_fast_upcall {
    __u32 magic;
    __u32 remote; /* IPv4, host order */
    __u32 flags;
    __u32 vni;
};

#endif
