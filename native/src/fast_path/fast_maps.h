/* fast_maps.h - defines the layouts of the maps and packets that the router shares with the fast path's BPF programs.
 *
 * The programs, "out" and "in", are in native/bpf/fast.bpf.c. That file includes this header too, so the header must
 * not use libc or pointers.
 */
#ifndef WN_FAST_MAPS_H
#define WN_FAST_MAPS_H

#include <linux/types.h>

/* The indices of the programs in the tail-call array. A tc hook has only a stub, which calls its program by index. */
enum { WN_FAST_OUT = 0, WN_FAST_IN = 1 };

/* The bit of the packet mark that our incoming IPsec association sets. Other programs may set this bit too. So it
 * proves that a packet came by ESP only for a neighbour from whose address an IPsec policy admits nothing else. */
#define WN_FAST_BY_ESP 0x20000

/* The offset in a heartbeat at which the router writes the destination's peer index. "out" clears it before sending. */
#define WN_FAST_PEER_AT 24

/* The length of an echo, its two kinds, and the flag "I am receiving your frames"; see echoes/messages.c. */
#define WN_ECHO_LEN 32
#define WN_ECHO_REQUEST 16
#define WN_ECHO_RESPONSE 17
#define WN_ECHO_HEARD 1u

/* An IP address in network order. IPv4 is stored as ::ffff:a.b.c.d (RFC 4291 2.5.5.2). All zeros means "unset". */
struct wn_ip {
    __u32 words[4];
};

/* The key of WN_MAP_MACS. That map holds the MAC addresses of the FDB, and also the names of all peers. */
struct wn_fast_key {
    __u8 mac[8]; /* a MAC address and two zero bytes; or a peer's name, WN_FAST_NAME and a zero byte */
};
#define WN_FAST_NAME 1

/* The value of WN_MAP_MACS: the peer at which a MAC address is, or the peer that has a name. */
struct wn_fast_mac {
    __u32 peer;
    __u32 seen_s;    /* when the kernel last forwarded a frame from this address, CLOCK_MONOTONIC */
    __u32 seen_tick; /* the same time in jiffies */
    __u32 pings;     /* for a peer's name: the number of its ping requests within the second `seen_s` */
};

/* A meter is a leaky bucket that detects a flood, which here means a UDP flow of a high rate. All flows whose hash
 * selects the same meter share it. A hash is never 0, so 0 means "none" in the fields below. */
#define WN_FAST_METER_BITS 12
struct wn_fast_meter {
    __u64 last_ns;  /* the time of the last datagram, CLOCK_MONOTONIC */
    __u64 level_ns; /* the time that the bucket needs from `last_ns` on to drain */
    __u32 flood;    /* the hash of the flow that is a flood, and that the router therefore forwards */
    __u32 datagram; /* unrelated to the bucket: the hash of a datagram whose first fragment went to the router */
};

/* A neighbour. If `mtu` is 0, the kernel forwards no frames to or from it, but heartbeats still pass. */
struct wn_fast_peer {
    struct wn_ip remote;
    struct wn_ip local; /* our source address for this neighbour; unset: the kernel chooses */
    __u32 vni_out;
    __u32 vni_in;
    __u32 mtu;    /* length of the longest IP packet to forward; such a packet also fits the sleeve */
    __u32 sealed; /* 1: the neighbour's frames must arrive by ESP */
    __u32 packed; /* 1: floods of UDP to this neighbour are left to the router, which packs their datagrams */
};

struct wn_fast_count {
    __u64 tx_frames, tx_bytes, rx_frames, rx_bytes;
    __u64 responses, heard; /* number of echo responses, and of echo requests with WN_ECHO_HEARD */
};

struct wn_fast_settings {
    __u32 ourself; /* our peer index */
    __u32 vxlan;   /* this and the next two fields are interface indices */
    __u32 port;
    __u32 upcall;
    __u32 port_mtu;    /* length of the longest IP packet that the bridge accepts */
    struct wn_ip host; /* the only local address at which datagrams are accepted; unset: any address */
};

/* A frame of `weft ping` consists of the Ethernet and IPv4 headers, a struct wn_ping, WN_PING_HOPS structs wn_ping_hop,
 * and padding. Ref: docs/protocol/echoes.md#pings. */
#define WN_PING_MAC {0x02, 0x77, 0x65, 0x66, 0x74, 0x01}
#define WN_PING_PROTOCOL 253
#define WN_PING_AT 34u
#define WN_PING_HOPS 20u
#define WN_PING_LEN (WN_PING_AT + sizeof(struct wn_ping) + WN_PING_HOPS * sizeof(struct wn_ping_hop))
#define WN_PINGS_PER_SECOND 1000u /* rate limit for the replies to each peer */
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

/* An upcall is a frame from the underlay that "in" passes to the router through a TAP, with this header in front.
 *
 * The TAP takes the header for the beginning of an Ethernet frame. So if the frame has a VLAN tag, the TAP inserts the
 * tag into the header, at offset WN_FAST_TAG_AT. The layout must not change, because after a handover a router may read
 * upcalls from the programs of another release. */
#define WN_FAST_MAGIC 0x77656674u
#define WN_FAST_TAG_AT 12
#define WN_FAST_TAG_LEN 4
#define WN_FAST_TAGGED 1u /* in `flags`, which may also have WN_FAST_BY_ESP: the frame has a VLAN tag */
#define WN_FAST_IPV6 2u   /* in `flags`: `remote` is 0, and the sender's struct wn_ip follows the header */
struct wn_fast_upcall {
    __u32 magic;
    __u32 remote; /* the sender's IPv4 address, in host order */
    __u32 flags;
    __u32 vni;
};

#endif
