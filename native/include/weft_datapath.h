/* weft_datapath.h - batches, tables, and the stages that process batches. Included by weft_native.h.
 *
 *   Egress:  wn_port_read -> wn_lookup -> wn_encap -> (seal) -> wn_udp_send [-> wn_port_write for ICMP errors]
 *   Ingress: wn_udp_recv  -> (open) -> wn_decap -> wn_coalesce -> wn_port_write [-> wn_encap -> wn_udp_send]
 *
 * If the batch has no room for all results, a stage adds WN_MORE to the count that it returns. The caller then passes
 * the results to the next stage, and calls the unfinished stage again with the same batch.
 *
 * native/src/base/batch.h shows what a batch contains, and explains the terms message, inject and receive slot.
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
/* A forwarder sends datagrams to one peer. The forwarders of connections have the indices below WN_NEIGHBOURS_MAX. The
 * forwarder of a direct path has the index WN_NEIGHBOURS_MAX plus its peer's index. */
#define WN_FORWARDERS_MAX 20480
#define WN_FORWARDER_NONE 0xffffu
#define WN_OVERHEAD_PLAIN 62 /* over IPv4: IP+UDP 28, sender name 6, record 14, inner Ethernet 14 */
#define WN_OVERHEAD_ENCRYPTED 86
#define WN_MTU_INITIAL 65535

/* An underlay address in network order: IPv6, or IPv4-mapped IPv6 (RFC 4291 2.5.5.2). All zeros means "unset". */
typedef struct wn_addr {
    uint8_t bytes[16];
} wn_addr;
enum { WN_IPV4 = 0, WN_IPV6 = 1, WN_FAMILIES = 2 };

/* ---- tables: the known peers, and the routes to them (docs/protocol/sleeve.md#forwarding;
 * docs/protocol/mesh.md#routes) ---------------------------------------------------------------- */
/* Make empty tables for the peer indices 0..n_peers-1, where `ourself` is this router's index. The caller chooses the
 * indices of peers and forwarders, and must keep them stable from one set of tables to the next. */
wn_tables *wn_tables_new(uint16_t n_peers, uint16_t ourself, size_t broadcast_hops);
void wn_tables_free(wn_tables *tables);
int wn_tables_set_peer(wn_tables *tables, uint16_t peer, const uint8_t name[6]);
/* Make a peer a confirmed neighbour, so that datagrams with its name as sender are accepted. */
int wn_tables_set_neighbour(wn_tables *tables, uint16_t peer, uint16_t forwarder);
int wn_tables_set_unicast(wn_tables *tables, uint16_t peer, uint16_t forwarder);
/* Declare that this neighbour floods on the old and the new broadcast tree at once after a change of routes, and that
 * it suppresses duplicates; see floods/duplicates.c. A peer's broadcast tree is how its floods reach all peers. */
int wn_tables_set_overlaps(wn_tables *tables, uint16_t peer);
/* Set the alternate next hop for frames to `peer` that arrive from their usual next hop. With WN_FORWARDER_NONE, such
 * frames are dropped. */
int wn_tables_set_u_turn(wn_tables *tables, uint16_t peer, uint16_t forwarder);
/* Forward the floods of `source` only if they arrive from this neighbour, our parent in the source's broadcast tree. */
int wn_tables_set_parent(wn_tables *tables, uint16_t source, uint16_t forwarder);
/* Set the next hops for the floods of `source`. Return WN_ERR_FULL if all sources together exceed `broadcast_hops`. */
int wn_tables_set_broadcast(wn_tables *tables, uint16_t source, const uint16_t *forwarders, uint16_t n);

wn_datapath *wn_datapath_new(void);
void wn_datapath_free(wn_datapath *dp);
/* Apply new tables atomically. The datapath takes ownership of them, and frees the old tables. It also removes the FDB
 * entries of peers that are not in the new tables. */
void wn_datapath_swap(wn_datapath *dp, wn_tables *tables);
/* Return the FDB. The caller may fill or inspect it only while no other thread runs a stage. */
wn_fdb *wn_datapath_fdb(wn_datapath *dp);
/* Copy up to `cap` FDB entries under the FDB's lock, and return their number. Set *total to the size of the FDB. */
size_t wn_datapath_fdb_dump(wn_datapath *dp, wn_fdb_entry *out, size_t cap, size_t *total);
/* Copy all counters; out needs WN_C__COUNT elements. */
void wn_datapath_counters(const wn_datapath *dp, uint64_t *out);
void wn_datapath_count(wn_datapath *dp, int counter, uint64_t n);

/* ---- forwarders: the sending of datagrams to one neighbour -------------------------------------- */
typedef struct wn_forwarder_stats {
    uint64_t tx_frames, tx_datagrams, tx_bytes;
    uint64_t rx_frames, rx_datagrams, rx_bytes;
    uint32_t mtu;
    wn_addr addr;
    uint16_t port;        /* host order */
    int32_t segments_err; /* errno with which the kernel refused UDP GSO; 0: it accepts UDP GSO */
    wn_addr wrong_addr;   /* source and time of the last frame counted as drop_wrong_address */
    uint32_t wrong_addr_s;
} wn_forwarder_stats;
/* Set a forwarder's peer and its UDP address, with `port` in host order. While `addr` is unset, frames are dropped. */
int wn_forwarder_set(wn_datapath *dp, uint16_t forwarder, uint16_t peer, const uint8_t name[6], const wn_addr *addr,
                     uint16_t port);
/* Set the source address of datagrams to this neighbour. If `addr` is unset, the kernel chooses the source. The kernel
 * also chooses while the host does not have `addr`, unless `only` is set. */
int wn_forwarder_set_source(wn_datapath *dp, uint16_t forwarder, const wn_addr *addr, int only);
/* Set or unset the source address of this neighbour's VXLAN datagrams. For an unencrypted neighbour, this
 * address is accepted in addition to the sleeve's. For an encrypted neighbour, an IPsec policy must admit only
 * ESP from this address. */
int wn_forwarder_set_vxlan(wn_datapath *dp, uint16_t forwarder, const wn_addr *addr);
/* Set the overlay MTU of the path to a neighbour. Pass IPv4's `overhead` even for IPv6, since UDP payloads are limited
 * to mtu + overhead - 28 in both families. `stack_frag` says that the underlay passes IP fragments. */
int wn_forwarder_set_mtu(wn_datapath *dp, uint16_t forwarder, uint32_t mtu, uint32_t overhead, int stack_frag);
int wn_forwarder_clear(wn_datapath *dp, uint16_t forwarder);
/* Set the bridge's MTU; 0 means no limit. A longer received IP packet is fragmented, or its sender gets an
 * ICMP error (encapsulation/oversize.c). */
void wn_datapath_set_port_mtu(wn_datapath *dp, uint32_t mtu);
/* The bits of a mask of GSO types, which are the kinds of super-frames that frames can be coalesced into. */
enum { WN_COALESCE_TCP4 = 1, WN_COALESCE_TCP6 = 2, WN_COALESCE_UDP4 = 4, WN_COALESCE_UDP6 = 8, WN_COALESCE_ALL = 15 };
#define WN_COALESCE_TYPES 4
/* Return the mask of the GSO types that the bridge port has refused and has not accepted since. */
uint32_t wn_datapath_refused_gso_types(const wn_datapath *dp);
int wn_forwarder_get_stats(wn_datapath *dp, uint16_t forwarder, wn_forwarder_stats *out);

/* ---- direct paths to peers that are not neighbours; see tables/paths.c -------------------------------- */
/* Set the eventfd that is written when a peer needs a path. With -1, no peers are reported. */
void wn_paths_watch(wn_datapath *dp, int fd);
/* Move the peers that need a path to `out`, which has WN_PEERS_MAX elements. Return their number. */
size_t wn_paths_take_wanted(wn_datapath *dp, uint16_t *out);
/* Do not report that this peer needs a path before `until_s`. */
int wn_path_postpone(wn_datapath *dp, uint16_t peer, uint32_t until_s);
/* Set whether our frames for a peer use its direct path, and the VNI of the path's VXLAN datagrams (0: none). The
 * path's forwarder must be set already. */
int wn_path_set(wn_datapath *dp, uint16_t peer, int up, uint32_t vni);
enum { WN_PATH_SENT = 1, WN_PATH_RECEIVED = 2, WN_PATH_LARGE = 4 };
typedef struct wn_path_use {
    uint16_t peer;
    uint8_t use; /* WN_PATH_ */
} wn_path_use;
/* List the paths on which the router or the kernel has forwarded frames since the last call, and return their number.
 * `out` has WN_PEERS_MAX elements. */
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
    uint8_t special;   /* WN_SPECIAL_ kind of a special frame: one that routers address to each other */
    uint8_t all_zero;  /* fragmentation test: all bytes of the frame are zero */
    uint8_t by_esp;    /* VXLAN heartbeat: it arrived by ESP, so it is authentic */
    uint8_t by_stream; /* special frame: it arrived over TCP, so `addr` is unset */
    uint16_t forwarder;
    uint16_t port;       /* source port of the datagram, host order */
    wn_addr addr;        /* source address of the datagram */
    uint32_t frame_len;  /* special frame: its length; path MTU: the length of the refused datagram */
    int32_t err;         /* errno of a send error, or of a refused GSO batch that was then sent without GSO */
    uint64_t uid;        /* heartbeat: connection UID; special frame of a direct path: its UID */
    uint32_t body;       /* special frame of a direct path: the four bytes after the UID */
    uint8_t renewal[65]; /* special frame of a key renewal: the message after the UID; else zeros */
} wn_event;
typedef struct wn_msg_info {
    uint32_t len;      /* total payload length of all datagrams */
    uint16_t gso_size; /* length of each datagram but the last; 0: there is only one datagram */
    uint16_t datagrams;
    uint16_t frames;
    uint16_t forwarder;
    uint8_t df; /* 1: DF channel */
} wn_msg_info;
typedef struct wn_frame_info {
    uint32_t len;
    uint16_t src_peer, dst_peer;
    uint16_t drop; /* the counter of the reason for dropping the frame; 0xffff: not dropped */
    uint8_t deliver, flood, relay;
    uint8_t targets; /* number of peers that get a broadcast or multicast frame which is not flooded */
    uint8_t gso_type;
    uint16_t gso_size;
    uint8_t received;               /* 1: from another peer; 0: from the bridge */
    uint8_t dst_mac[6], src_mac[6]; /* zeros if there is no Ethernet header */
    uint16_t ethertype;             /* the outermost EtherType, in host order; below 0x0600: an 802.3 length */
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
/* These functions add input to a batch and copy results out of it, for fakes, fuzzing and the slow path. `vnet`
 * is a 10-byte virtio-net header; wn_batch_put_captured also accepts NULL. The _copy functions return the
 * length, or WN_ERR_RANGE. */
int wn_batch_put_captured(wn_batch *batch, const uint8_t *vnet, const uint8_t *frame, size_t len);
int wn_batch_put_datagram(wn_batch *batch, const uint8_t *data, size_t len, uint16_t gso_size, const wn_addr *addr,
                          uint16_t port);
int wn_batch_frame_info(const wn_batch *batch, int index, wn_frame_info *out);
int wn_batch_frame_copy(const wn_batch *batch, int index, uint8_t *out, size_t cap);
int wn_batch_msg_info(const wn_batch *batch, int index, wn_msg_info *out);
int wn_batch_msg_copy(const wn_batch *batch, int index, uint8_t *out, size_t cap);
int wn_batch_inject_copy(const wn_batch *batch, int index, uint8_t vnet[10], uint8_t *out, size_t cap);
/* Address all messages to `addr` instead of their forwarder's address, with this TTL or hop limit (0: the default). */
void wn_batch_redirect(wn_batch *batch, const wn_addr *addr, uint16_t port, uint8_t ttl);
/* Move the messages of `from` into the receive slots of `to`, each with its GSO size. This is a lossless wire between
 * two datapaths in one process. Return the number of messages that fitted. */
int wn_batch_transfer(wn_batch *from, wn_batch *to, const wn_addr *addr, uint16_t port);

/* ---- stages ----------------------------------------------------------------------------------------- */
/* Find the destination of each captured frame (docs/protocol/sleeve.md#captured-frames). Return the number of frames
 * that were not dropped. */
int wn_lookup(wn_datapath *dp, wn_batch *batch, uint32_t now_s);
/* Segment, fragment and pack the frames for other peers (docs/protocol/sleeve.md#sending-frames), and build ICMP "too
 * big" errors. The batch's earlier messages and injects are removed. Return the number of messages, plus WN_MORE if
 * frames are left. */
int wn_encap(wn_datapath *dp, wn_batch *batch, uint32_t now_s);
/* Split the received datagrams into frames, and find the destination of each frame
 * (docs/protocol/sleeve.md#received-frames). Return the number of frames, plus WN_MORE if datagrams are left. */
int wn_decap(wn_datapath *dp, wn_batch *batch, uint32_t now_s);
/* Make the injects for all frames that go to our bridge, and coalesce frames into super-frames where possible.
 * `gso_types` is a mask of the WN_COALESCE_ types that may be used; a type that the port has refused recently is not
 * used. Return the number of injects. */
int wn_coalesce(wn_datapath *dp, wn_batch *batch, uint32_t gso_types);

/* ---- MAC addresses that have moved here; see tables/moves.c ------------------------------------------- */
/* Start to keep the first frames of such addresses, and write to this eventfd when a frame is kept. -1 stops this. */
void wn_moves_watch(wn_datapath *dp, int fd);
/* Replace the contents of a batch by the kept frames, as if they had just been captured. */
void wn_moves_take(wn_datapath *dp, wn_batch *batch);
/* Remove from the batch of wn_moves_take the frames that have also arrived from the overlay, which indicates a loop.
 * Learn the sources of the remaining frames as local addresses. */
void wn_moves_confirm(wn_datapath *dp, wn_batch *batch, uint32_t taken_s, uint32_t now_s);

/* ---- input and output ---------------------------------------------------------------------------------- */
enum { WN_PORT_TAP = 1, WN_PORT_PACKET = 2 };
/* The sleeve's UDP sockets, indexed by WN_IPV4 or WN_IPV6; -1 for a family that is not in use. `df` sends with DF.
 * `frag` sends without DF, and receives all datagrams. */
typedef struct wn_sockets {
    int df[2];
    int frag[2];
} wn_sockets;
/* Read frames from the port until it is empty, the batch is full, or a TAP has delivered `max_frames`. Return the
 * number of frames, or WN_ERR_SYSCALL if the port is gone or down. */
int wn_port_read(wn_datapath *dp, wn_batch *batch, int fd, int kind, uint32_t max_frames);
/* Write all injects to the port, and return the number written. Frames that cannot be written are counted by reason. If
 * the kernel refuses a super-frame, its frames are written one by one. */
int wn_port_write(wn_datapath *dp, wn_batch *batch, int fd);
/* Receive up to `max_slots` datagrams or GRO batches. Return their number, or WN_ERR_SYSCALL if an error was pending
 * on the socket. */
int wn_udp_recv(wn_datapath *dp, wn_batch *batch, int fd, uint32_t max_slots);
/* Send all messages. Return WN_OK, or WN_ERR_AGAIN if a socket would block; call again when it is writable. If the
 * kernel refuses a GSO batch, its datagrams are sent one by one. If the shared socket is full, the neighbour gets its
 * own (per-peer) sockets. While these are full too, the neighbour's datagrams are dropped. */
int wn_udp_send(wn_datapath *dp, wn_batch *batch, const wn_sockets *sockets);
/* Open the two sockets of a family, bound to `addr` or, if that is unset, to the wildcard address; see io/udp.c. Store
 * the descriptors in `sockets`. On failure, store -1, set *err to errno, and return WN_ERR_SYSCALL. */
int wn_udp_open(wn_sockets *sockets, int family, const wn_addr *addr, uint16_t port, int buffer_bytes, int *err);
/* Return a descriptor that becomes readable when a send-only socket (`df`, or a per-peer socket) has datagrams or an
 * error. That means that the socket has left the port's SO_REUSEPORT group, and the caller must call wn_udp_reopen. The
 * datapath closes the descriptor. */
int wn_udp_guard(wn_datapath *dp, const wn_sockets *sockets);
/* Reopen all sockets under the same descriptor numbers, after an error has unbound them from the port. Arguments and
 * result are those of wn_udp_open. After a failure, the sockets are unusable. */
int wn_udp_reopen(wn_datapath *dp, const wn_sockets *sockets, const wn_addr *addr, uint16_t port, int buffer_bytes,
                  int *err);
/* Return the number of datagrams that the kernel dropped because the receive buffer was full. */
uint64_t wn_udp_drops(int fd);

/* ---- streams: a neighbour's datagrams over TCP; see io/stream.c ------------------------------------------------ */
/* Return a descriptor that is readable when wn_streams_recv has work, or -1 with errno set. The datapath closes it. */
int wn_streams_fd(wn_datapath *dp);
/* Set the eventfd that is written when a stream ends; -1 for none. */
void wn_streams_watch(wn_datapath *dp, int fd);
/* Receive datagrams from some of the readable streams, and flush the send buffers of writable streams. Return the
 * number of datagrams. */
int wn_streams_recv(wn_datapath *dp, wn_batch *batch);
/* Make a connected socket the stream of a neighbour, and close the previous stream. The datapath takes ownership of
 * `fd`, even if the call fails. */
int wn_stream_open(wn_datapath *dp, uint16_t forwarder, int fd);
/* A new stream is in the state RECEIVES. In the state SENDS, it also replaces UDP for sending. wn_forwarder_set with an
 * unset address changes the state to UNUSED, because nothing may pass while a key changes. */
enum { WN_STREAM_UNUSED = 0, WN_STREAM_RECEIVES = 1, WN_STREAM_SENDS = 2 };
void wn_stream_use(wn_datapath *dp, uint16_t forwarder, uint8_t use);
/* Return the errno with which a neighbour's stream has ended; 0 if it is open, and ENOTCONN if there is no stream. */
int wn_stream_error(wn_datapath *dp, uint16_t forwarder);
void wn_stream_close(wn_datapath *dp, uint16_t forwarder);

#endif
