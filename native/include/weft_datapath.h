/* weft_datapath.h - batches, tables and the stages that work on them. Included by weft_native.h.
 *
 * Egress:  wn_port_read -> wn_lookup -> wn_encap -> (seal) -> wn_udp_send [-> wn_port_write for ICMP errors]
 * Ingress: wn_udp_recv  -> (open) -> wn_decap -> wn_coalesce -> wn_port_write [-> wn_encap -> wn_udp_send]
 *
 * If the batch has no room for all results, a call adds WN_MORE to its count: pass the results on to the
 * next stage, then call it again on the same batch.
 */
#ifndef WEFT_DATAPATH_H
#define WEFT_DATAPATH_H

#include <stddef.h>
#include <stdint.h>

#include "weft_counters.h"

typedef struct wn_datapath wn_datapath;
typedef struct wn_tables wn_tables;
typedef struct wn_batch wn_batch;

#define WN_MORE 0x40000000
#define WN_NEIGHBOURS_MAX 4096
#define WN_PEERS_MAX 16384
/* Those of connections come first. The forwarder of a direct path is WN_NEIGHBOURS_MAX plus its peer's index. */
#define WN_FORWARDERS_MAX 20480
#define WN_FORWARDER_NONE 0xffffu
#define WN_OVERHEAD_PLAIN 62 /* over IPv4: IP+UDP 28, sender name 6, record 14, inner Ethernet 14 */
#define WN_OVERHEAD_ENCRYPTED 86
#define WN_MTU_INITIAL 65535

/* An underlay address in network order: IPv6, or IPv4 in its mapped form (RFC 4291 2.5.5.2). All zeros: none. */
typedef struct wn_addr {
    uint8_t bytes[16];
} wn_addr;
enum { WN_IPV4 = 0, WN_IPV6 = 1, WN_FAMILIES = 2 };

/* ---- tables: the known peers, and the routes to them (docs/protocol/sleeve.md#forwarding;
 * docs/protocol/mesh.md#routes) ---------------------------------------------------------------- */
/* Make empty tables for peer indices 0..n_peers-1, of which `ourself` is ours. The caller chooses the indices
 * of peers and forwarders, and must keep them from one set of tables to the next. */
wn_tables *wn_tables_new(uint16_t n_peers, uint16_t ourself, size_t broadcast_hops);
void wn_tables_free(wn_tables *tables);
int wn_tables_set_peer(wn_tables *tables, uint16_t peer, const uint8_t name[6]);
/* The peer is a confirmed neighbour: datagrams that have its name as sender are accepted. */
int wn_tables_set_neighbour(wn_tables *tables, uint16_t peer, uint16_t forwarder);
int wn_tables_set_unicast(wn_tables *tables, uint16_t peer, uint16_t forwarder);
/* This neighbour floods on old and new trees at once, and suppresses duplicates; see floods/duplicates.c. */
int wn_tables_set_overlaps(wn_tables *tables, uint16_t peer);
/* Set the next hop for frames to `peer` that come from their usual one; WN_FORWARDER_NONE: they are dropped. */
int wn_tables_set_u_turn(wn_tables *tables, uint16_t peer, uint16_t forwarder);
/* Pass the floods of `source` on only if they come from this neighbour, our parent in its tree. */
int wn_tables_set_parent(wn_tables *tables, uint16_t source, uint16_t forwarder);
/* Set the next hops for frames that `source` floods; WN_ERR_FULL beyond broadcast_hops in total. */
int wn_tables_set_broadcast(wn_tables *tables, uint16_t source, const uint16_t *forwarders, uint16_t n);

wn_datapath *wn_datapath_new(void);
void wn_datapath_free(wn_datapath *dp);
/* Apply new tables atomically. The datapath now owns them, and frees the old ones. FDB entries of
 * peers that are not in the new tables are removed. */
void wn_datapath_swap(wn_datapath *dp, wn_tables *tables);
/* The FDB itself, for filling and inspection while no other thread runs stages. */
wn_fdb *wn_datapath_fdb(wn_datapath *dp);
/* Copy up to cap entries under the lock; *total is set to the number of all entries. */
size_t wn_datapath_fdb_dump(wn_datapath *dp, wn_fdb_entry *out, size_t cap, size_t *total);
/* Copy all counters; out needs WN_C__COUNT elements. */
void wn_datapath_counters(const wn_datapath *dp, uint64_t *out);
void wn_datapath_count(wn_datapath *dp, int counter, uint64_t n);

/* ---- forwarders: the datagram side of a neighbour ------------------------------------------------ */
typedef struct wn_forwarder_stats {
    uint64_t tx_frames, tx_datagrams, tx_bytes;
    uint64_t rx_frames, rx_datagrams, rx_bytes;
    uint32_t mtu;
    wn_addr addr;
    uint16_t port;        /* host order */
    int32_t segments_err; /* errno with which the kernel refused UDP GSO; 0: it accepts them */
    wn_addr wrong_addr;   /* source and time of the last frame counted as drop_wrong_address */
    uint32_t wrong_addr_s;
} wn_forwarder_stats;
/* port in host order; no addr: not known yet, so frames are dropped. */
int wn_forwarder_set(wn_datapath *dp, uint16_t forwarder, uint16_t peer, const uint8_t name[6], const wn_addr *addr,
                     uint16_t port);
/* Set the source address of datagrams to this neighbour; none: the kernel chooses. It also chooses
 * while the host lacks the address, unless `only` is set. */
int wn_forwarder_set_source(wn_datapath *dp, uint16_t forwarder, const wn_addr *addr, int only);
/* Set the address from which this neighbour's VXLAN comes, or none. Without a key it is accepted next to the sleeve's.
 * For a neighbour with a key, an IPsec policy must admit nothing but ESP from there. */
int wn_forwarder_set_vxlan(wn_datapath *dp, uint16_t forwarder, const wn_addr *addr);
/* mtu: overlay MTU; overhead: as over IPv4, since the limit of UDP payloads is mtu + overhead - 28 in both families. */
int wn_forwarder_set_mtu(wn_datapath *dp, uint16_t forwarder, uint32_t mtu, uint32_t overhead, int stack_frag);
int wn_forwarder_clear(wn_datapath *dp, uint16_t forwarder);
/* Set the length of the longest IP packet that the bridge takes. Longer ones are fragmented, or their sender
 * gets an ICMP error (encapsulation/oversize.c). 0: no limit. */
void wn_datapath_set_port_mtu(wn_datapath *dp, uint32_t mtu);
/* Kinds of super-frames, a mask. */
enum { WN_COALESCE_TCP4 = 1, WN_COALESCE_TCP6 = 2, WN_COALESCE_UDP4 = 4, WN_COALESCE_UDP6 = 8, WN_COALESCE_ALL = 15 };
#define WN_COALESCE_TYPES 4
/* The kinds that the bridge port refused and has not accepted since. */
uint32_t wn_datapath_refused_gso_types(const wn_datapath *dp);
int wn_forwarder_get_stats(wn_datapath *dp, uint16_t forwarder, wn_forwarder_stats *out);

/* ---- direct paths to peers that are no neighbours; see tables/paths.c ---------------------------------- */
/* Write to this eventfd when a peer needs a path. -1: no peer does. */
void wn_paths_watch(wn_datapath *dp, int fd);
/* Take the peers that need a path; `out` has WN_PEERS_MAX elements. Returns their number. */
size_t wn_paths_take_wanted(wn_datapath *dp, uint16_t *out);
/* Do not report a peer before this time. */
int wn_path_postpone(wn_datapath *dp, uint16_t peer, uint32_t until_s);
/* Say whether our frames for a peer take its path, whose forwarder is set, and give the VNI of its VXLAN (0: none). */
int wn_path_set(wn_datapath *dp, uint16_t peer, int up, uint32_t vni);
enum { WN_PATH_SENT = 1, WN_PATH_RECEIVED = 2, WN_PATH_LARGE = 4 };
typedef struct wn_path_use {
    uint16_t peer;
    uint8_t use; /* WN_PATH_ */
} wn_path_use;
/* List the paths that had frames since the last call, also in the kernel; `out` has WN_PEERS_MAX elements. */
size_t wn_paths_poll(wn_datapath *dp, wn_path_use *out);

/* ---- batches --------------------------------------------------------------------------------------- */
enum {
    WN_EVENT_SPECIAL = 1,
    WN_EVENT_PATH_MTU = 2,
    WN_EVENT_SEND_ERROR = 3,
    WN_EVENT_SEGMENTS = 4,
    WN_EVENT_VXLAN_HEARTBEAT = 5
};
typedef struct wn_event {
    uint8_t kind;      /* WN_EVENT_ */
    uint8_t special;   /* WN_SPECIAL_ of a special frame */
    uint8_t all_zero;  /* fragmentation test: all its bytes are zero */
    uint8_t by_esp;    /* heartbeat over VXLAN: it came by ESP, so it is authentic */
    uint8_t by_stream; /* special frame: it came over TCP, and has no address */
    uint16_t forwarder;
    uint16_t port;       /* source port of the datagram, host order */
    wn_addr addr;        /* its source address */
    uint32_t frame_len;  /* special: bytes of the frame; path MTU: bytes of the refused datagram */
    int32_t err;         /* errno of a send error, or of a refused GSO batch, which then went datagram by datagram */
    uint64_t uid;        /* heartbeat: connection UID; special frame of a direct path: its UID */
    uint32_t body;       /* special frame of a direct path: the four bytes after the UID */
    uint8_t renewal[65]; /* special frame of a key renewal: the message after the UID; else zeros */
} wn_event;
typedef struct wn_msg_info {
    uint32_t len;      /* bytes of payload of all datagrams together */
    uint16_t gso_size; /* bytes of each datagram but the last; 0: there is only one */
    uint16_t datagrams;
    uint16_t frames;
    uint16_t forwarder;
    uint8_t df; /* 1: DF channel */
} wn_msg_info;
typedef struct wn_frame_info {
    uint32_t len;
    uint16_t src_peer, dst_peer;
    uint16_t drop; /* drop counter; 0xffff: not dropped */
    uint8_t deliver, flood, relay;
    uint8_t targets; /* of a frame for a group that is not flooded */
    uint8_t gso_type;
    uint16_t gso_size;
    uint8_t received;               /* 1: from another peer; 0: from the bridge */
    uint8_t dst_mac[6], src_mac[6]; /* zeros if there is no Ethernet header */
    uint16_t ethertype;             /* host order, outermost; below 0x0600: an 802.3 length */
} wn_frame_info;

wn_batch *wn_batch_new(void);
void wn_batch_free(wn_batch *batch);
void wn_batch_reset(wn_batch *batch);
int wn_batch_errno(const wn_batch *batch);
int wn_batch_frames(const wn_batch *batch);
int wn_batch_msgs(const wn_batch *batch);
int wn_batch_injects(const wn_batch *batch);
int wn_batch_events(const wn_batch *batch);
int wn_batch_event(const wn_batch *batch, int index, wn_event *out);
/* Calls to add input and to copy results, for fakes, fuzzing and the slow path. vnet: 10-byte virtio-net
 * header or NULL. Copies return the length or WN_ERR_RANGE. */
int wn_batch_put_captured(wn_batch *batch, const uint8_t *vnet, const uint8_t *frame, size_t len);
int wn_batch_put_datagram(wn_batch *batch, const uint8_t *data, size_t len, uint16_t gso_size, const wn_addr *addr,
                          uint16_t port);
int wn_batch_frame_info(const wn_batch *batch, int index, wn_frame_info *out);
int wn_batch_frame_copy(const wn_batch *batch, int index, uint8_t *out, size_t cap);
int wn_batch_msg_info(const wn_batch *batch, int index, wn_msg_info *out);
int wn_batch_msg_copy(const wn_batch *batch, int index, uint8_t *out, size_t cap);
int wn_batch_inject_copy(const wn_batch *batch, int index, uint8_t vnet[10], uint8_t *out, size_t cap);
/* Send all messages to this address instead of their forwarder's, with this TTL or hop limit (0: the default). */
void wn_batch_redirect(wn_batch *batch, const wn_addr *addr, uint16_t port, uint8_t ttl);
/* Move every message of `from` into `to` as received datagrams (one per message, with its GSO size): a
 * loss-free wire between two datapaths in one process. Returns the number of messages that fitted. */
int wn_batch_transfer(wn_batch *from, wn_batch *to, const wn_addr *addr, uint16_t port);

/* ---- stages ----------------------------------------------------------------------------------------- */
/* Find the destination of each captured frame (docs/protocol/sleeve.md#captured-frames). Returns the number of
 * frames that were not dropped. */
int wn_lookup(wn_datapath *dp, wn_batch *batch, uint32_t now_s);
/* Segment, fragment and pack the frames for other peers (docs/protocol/sleeve.md#sending-frames), and build ICMP "too
 * big" errors. Returns the number of messages now ready, plus WN_MORE. Earlier messages and injects are removed. */
int wn_encap(wn_datapath *dp, wn_batch *batch, uint32_t now_s);
/* Split received datagrams into frames and find the destination of each (docs/protocol/sleeve.md#received-frames).
 * Returns the number of frames, plus WN_MORE. */
int wn_decap(wn_datapath *dp, wn_batch *batch, uint32_t now_s);
/* Coalesce frames for the bridge into super-frames with a virtio header. `kinds` are the WN_COALESCE_ kinds to join;
 * those that the port refused lately are left out. Returns the number of injects now ready. */
int wn_coalesce(wn_datapath *dp, wn_batch *batch, uint32_t kinds);

/* ---- MAC addresses that have moved here; see tables/moves.c ------------------------------------------- */
/* Keep their first frames from now on, and write to this eventfd when there are some. -1: keep none. */
void wn_moves_watch(wn_datapath *dp, int fd);
/* Make the kept frames the content of a batch, as captured ones. */
void wn_moves_take(wn_datapath *dp, wn_batch *batch);
/* Remove the frames of that batch that the overlay has brought since, and make the sources of the others ours. */
void wn_moves_confirm(wn_datapath *dp, wn_batch *batch, uint32_t taken_s, uint32_t now_s);

/* ---- input and output ---------------------------------------------------------------------------------- */
enum { WN_PORT_TAP = 1, WN_PORT_PACKET = 2 };
/* The descriptors of the sleeve port by WN_IPV family; -1 for a family that is not in use. `frag` also receives. */
typedef struct wn_sockets {
    int df[2];
    int frag[2];
} wn_sockets;
/* Read captured frames until the kernel has no more, the batch is full, or `max_frames` are read. Returns the number of
 * frames, or WN_ERR_SYSCALL with errno when the port is gone or down. */
int wn_port_read(wn_datapath *dp, wn_batch *batch, int fd, int kind, uint32_t max_frames);
/* Write all injects. Returns the number written; the others are counted by reason. A super-frame that the
 * kernel refuses is written frame by frame. */
int wn_port_write(wn_datapath *dp, wn_batch *batch, int fd);
/* Receive up to `max_slots` datagrams or GRO batches. Returns their number, or WN_ERR_SYSCALL for an error that
 * was pending on the socket. */
int wn_udp_recv(wn_datapath *dp, wn_batch *batch, int fd, uint32_t max_slots);
/* Send all messages. Returns WN_OK, or WN_ERR_AGAIN when the socket would block: call again when it is writable.
 * A GSO batch that the kernel refuses is sent datagram by datagram. A neighbour whose datagrams fill the socket gets a
 * socket of its own; while that is full as well, datagrams for the neighbour are dropped. */
int wn_udp_send(wn_datapath *dp, wn_batch *batch, const wn_sockets *sockets);
/* Open the socket pair of a family, at `addr` or, without one, at any; see io/udp.c. Stores two descriptors, or -1
 * and returns WN_ERR_SYSCALL with *err set to errno. */
int wn_udp_open(wn_sockets *sockets, int family, const wn_addr *addr, uint16_t port, int buffer_bytes, int *err);
/* Return a descriptor that becomes readable when a socket that only sends (`df`, and those of slow neighbours)
 * has datagrams or an error. Such a socket has left the port's group: call wn_udp_reopen. The datapath
 * closes the descriptor. */
int wn_udp_guard(wn_datapath *dp, const wn_sockets *sockets);
/* Open all sockets again under the same descriptors, after an error that took them off the port. Arguments and
 * result as for wn_udp_open; if it fails, the sockets cannot be used any more. */
int wn_udp_reopen(wn_datapath *dp, const wn_sockets *sockets, const wn_addr *addr, uint16_t port, int buffer_bytes,
                  int *err);
/* Return the number of datagrams that the kernel dropped because the receive buffer was full. */
uint64_t wn_udp_drops(int fd);

/* ---- streams: a neighbour's datagrams over TCP; see io/stream.c ------------------------------------------------ */
/* Return a descriptor that is readable when wn_streams_recv has work; -1 and errno. The datapath closes it. */
int wn_streams_fd(wn_datapath *dp);
/* Write to this eventfd when a stream ends. -1: to none. */
void wn_streams_watch(wn_datapath *dp, int fd);
/* Receive the datagrams of some streams, and continue their partly written messages. Returns the datagrams' number. */
int wn_streams_recv(wn_datapath *dp, wn_batch *batch);
/* Make a connected socket the stream of a neighbour, in place of any other. The datapath closes it, also on failure. */
int wn_stream_open(wn_datapath *dp, uint16_t forwarder, int fd);
/* A new stream RECEIVES; one that SENDS also takes the place of UDP. wn_forwarder_set without an address makes it
 * UNUSED, since nothing may pass while a key changes. */
enum { WN_STREAM_UNUSED = 0, WN_STREAM_RECEIVES = 1, WN_STREAM_SENDS = 2 };
void wn_stream_use(wn_datapath *dp, uint16_t forwarder, uint8_t use);
/* Return the errno with which a stream has ended; 0: it is open; ENOTCONN: the neighbour has none. */
int wn_stream_error(wn_datapath *dp, uint16_t forwarder);
void wn_stream_close(wn_datapath *dp, uint16_t forwarder);

#endif
