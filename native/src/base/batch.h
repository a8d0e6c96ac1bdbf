/* batch.h - the layout of a batch, which holds the input of one wake-up and everything that the stages produce from it.
 *
 * Below, the port is the router's port on the bridge, and a super-frame is a GSO packet: many segments under one set of
 * headers. In this picture, an indented item is a part of the item above it:
 *
 *   batch
 *     receive slot (wn_dgram)   the input from a socket: one datagram, or a UDP GRO batch of equally long datagrams
 *       datagram                a UDP payload: the sender's name, followed by records
 *         record                the names of the source and destination peers, a length, and one frame
 *     frame (wn_frame)          an Ethernet frame or a super-frame; read from the port, or found in a received record
 *     send slot (wn_slot)       the records that wait to be packed for one neighbour and one channel (DF or non-DF)
 *       record (wn_out_rec)     a record header, and one frame, segment or fragment
 *     message (wn_msg)          the output to a socket: one datagram, or a UDP GSO batch of equally long datagrams
 *       datagram                the sender's name, followed by records of one send slot
 *     inject (wn_inject)        the output to the port: a virtio header, and one frame or several coalesced frames
 *     event (wn_event)          a heartbeat or an error, for Python
 *
 *   job                         what a worker takes from the flow queues, loads into its batch, and forwards at once
 *     run (wn_run)              consecutive frames of one flow; a flow queue is a list of runs (queues/queues.h)
 *       frame
 *
 * The stages convert these into each other:
 *
 *   port -> wn_port_read -----------------------+            +-> wn_encap -> send slots -> messages -> socket
 *                                               +-> frames --+
 *   socket -> receive slots -> wn_decap --------+            +-> wn_coalesce -> injects -> port
 *
 * The workers put the flow queues in the middle of this diagram: they split the frames into runs, and later load a job
 * of runs into a batch. Each read of a descriptor gets a ticket, a serial number. Workers process their reads in
 * parallel, and the tickets make the runs enter the flow queues in the order of the reads (workers/workers.c).
 */
#ifndef WN_BATCH_H
#define WN_BATCH_H

#ifndef _GNU_SOURCE
#define _GNU_SOURCE 1
#endif
#include <netinet/in.h>
#include <stdbool.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/uio.h>

#include "address.h"

#define WN_VNET_LEN 10
#define WN_HEADROOM 64u /* room before each captured frame for the sender's name, record header and virtio header */
#define WN_ICMP_BYTES (128u * 1024u) /* room after the receive slots for ICMP errors and reverse ARP */
#define WN_ICMP_AT (WN_DGRAMS * WN_DGRAM_SLOT)
#define WN_ARENA_BYTES (WN_ICMP_AT + WN_ICMP_BYTES)
#define WN_HDR_BYTES (512u * 1024u)
#define WN_FRAMES 2048u
#define WN_RECS 8192u
#define WN_IOVS (2u * WN_RECS + 2u * WN_FRAMES)
#define WN_MSGS WN_RECS
#define WN_SEAL_BYTES (8u * 1024u * 1024u)   /* room for the sealed (encrypted) datagrams of a batch */
#define WN_SEAL_RESERVE (2u * 1024u * 1024u) /* more than wn_encap needs for one frame to one neighbour */
#define WN_GRO_MAX 128u                      /* maximum number of sealed datagrams in one receive slot */
#define WN_EVENTS 64u
#define WN_SLOTS 64u         /* number of send slots */
#define WN_DGRAMS 64u        /* number of receive slots */
#define WN_DGRAM_SLOT 65728u /* slot size: 64 KiB plus three cache lines, to avoid cache aliasing */
#define WN_BUFFERS 16u       /* see wn_batch.buffers */
#define WN_CAPTURE_BUDGET (1024u * 1024u)
#define WN_SEGMENTS_MAX 1500u       /* maximum number of segments of one super-frame */
#define WN_SEGMENT_HEADERS_MAX 512u /* maximum length of a super-frame's headers, from Ethernet to TCP */
#define WN_GSO_SEGMENTS 64u         /* maximum number of datagrams in a GSO batch; the limit of older kernels */
#define WN_IOV_PER_MSG 1024u        /* UIO_MAXIOV */
#define WN_DROP_NONE 0xffffu
#define WN_PEER_BROADCAST 0xfffeu

/* The virtio-net header (struct virtio_net_hdr), in host byte order as the TAP uses it. */
typedef struct wn_vnet {
    uint8_t flags;
    uint8_t gso_type;
    uint16_t hdr_len;
    uint16_t gso_size;
    uint16_t csum_start;
    uint16_t csum_offset;
} wn_vnet;
#define WN_VNET_NEEDS_CSUM 1
#define WN_GSO_NONE 0
#define WN_GSO_TCPV4 1
#define WN_GSO_TCPV6 4
#define WN_GSO_UDP_L4 5
#define WN_GSO_ECN 0x80

typedef struct wn_frame {
    uint8_t *data;
    uint32_t len;
    uint16_t src_peer;
    uint16_t dst_peer;    /* WN_PEER_BROADCAST: flood */
    uint16_t from;        /* the forwarder that received the frame; WN_FORWARDER_NONE: it was captured here */
    uint16_t drop;        /* the counter of the reason for dropping the frame, or WN_DROP_NONE */
    uint16_t to;          /* the forwarder to which it was last sent, or that this copy is for; or WN_FORWARDER_NONE */
    uint8_t is_copy;      /* one neighbour's copy of a frame for several neighbours; see wn_batch.copies */
    uint8_t is_verified;  /* received frames: the checksums are known to be correct */
    uint8_t is_predicted; /* received frames: the headers match the previous frame; see encapsulation/prediction.h */
    uint8_t deliver;      /* write the frame to our bridge */
    uint8_t flood;        /* send the frame along the broadcast tree of src_peer */
    uint8_t relay;        /* send the frame to dst_peer; also set for captured unicast */
    uint8_t echo;         /* an echo response, which is sent back through the forwarder `from` */
    uint8_t headroom;     /* 1: `data` is preceded by WN_HEADROOM writable bytes */
    uint8_t here;         /* received frames: the destination is known to be on our bridge */
    uint8_t fragment;     /* deliver the frame in IP fragments, since it exceeds the bridge's MTU */
    bool has_new_source;  /* captured frames: the source MAC address is new, or has moved here from another peer */
    uint8_t n_targets;    /* captured broadcast or multicast: the number of its only receivers; see wn_targets_of */
    uint8_t buffer;       /* 1 + the index of the lent buffer that holds the data (wn_batch.buffers); 0: none */
    wn_vnet vnet;
    int16_t next; /* index of the next frame of the same coalesced super-frame; -1: this is the last */
} wn_frame;

/* A sleeve record to be sent, in two parts. The first part (p1) begins with the record header, and is preceded by 6
 * writable bytes for the sender's name. The second part (p2) may be empty. */
typedef struct wn_out_rec {
    uint8_t *p1;
    const uint8_t *p2;
    uint32_t len1;
    uint32_t len2;
    int32_t next;
} wn_out_rec;

typedef struct wn_slot {
    uint16_t forwarder;
    uint8_t df;
    int32_t first;
    int32_t last;
} wn_slot;

typedef struct wn_msg {
    uint32_t iov;
    uint32_t n_iov;
    uint32_t len;
    uint16_t gso_size;
    uint16_t datagrams;
    uint16_t frames;
    uint16_t forwarder;
    uint8_t df;
    uint8_t sealed;
    bool special;    /* the message has the router's own special frames, such as a heartbeat */
    uint8_t ttl;     /* 0: use the socket's default */
    bool from_only;  /* never fall back to a source address other than `from` */
    uint32_t stream; /* number of the TCP stream that the message was packed for; 0: UDP */
    uint32_t key;    /* wn_session.generation of the key that the message was packed for; 0: send it unencrypted */
    wn_addr from;    /* source address; if it is unset, the kernel chooses */
    wn_endpoint to;
} wn_msg;

typedef struct wn_inject {
    wn_vnet vnet;
    uint32_t iov;
    uint32_t n_iov;
    uint32_t len;
    uint32_t frames;
    int32_t first; /* index of the first frame of a super-frame; -1: not a super-frame */
} wn_inject;

typedef struct wn_dgram {
    uint8_t *data;
    uint32_t len;
    uint32_t gso_size;
    wn_addr addr;
    uint16_t port;
    uint8_t buffer; /* see wn_frame.buffer */
    bool by_esp;    /* the packet has the mark that ESP sets (WN_FAST_BY_ESP) */
    bool by_stream; /* the datagram arrived on the TCP stream of the neighbour that it names as sender */
} wn_dgram;

typedef struct wn_session wn_session; /* crypto/crypto.h */
typedef struct wn_scratch wn_scratch;
enum { WN_OPEN_PLAIN = 0, WN_OPEN_DONE = 1, WN_OPEN_DROPPED = 2, WN_OPEN_BY_ESP = 3 };

struct wn_batch {
    uint8_t *arena;
    /* Buffers of WN_DGRAM_SLOT bytes that the flow queues have lent to the batch. The first frames from a TAP, or
     * the first receive slots, use these buffers instead of the batch's own memory, the arena. The flow queues can then
     * keep the data without copying it. */
    uint8_t *buffers[WN_BUFFERS];
    uint32_t n_buffers;
    uint8_t *hdr;
    uint32_t arena_used;
    uint32_t icmp_used;
    uint32_t hdr_used;
    wn_frame *frames;
    uint32_t n_frames;
    uint16_t *targets; /* WN_RECEIVERS_MAX peer indices for each frame */
    /* If `defers` is set and a frame is for several neighbours, wn_encap skips the neighbours that have their own link:
     * a TCP stream or separate sockets (wn_has_own_link). For each of them it adds a copy of the frame to `copies`
     * instead. The copy then waits in the flow queues until that link has room. */
    bool defers;
    wn_frame *copies;
    uint32_t n_copies;
    wn_out_rec *recs;
    uint32_t n_recs;
    wn_slot slots[WN_SLOTS];
    uint32_t n_slots;
    struct iovec *iovs;
    uint32_t n_iovs;
    wn_msg *msgs;
    uint32_t n_msgs;
    uint32_t next_msg; /* index of the first message that has not been sent yet */
    wn_inject *injects;
    uint32_t n_injects;
    wn_dgram dgrams[WN_DGRAMS];
    uint32_t n_dgrams;
    uint32_t rx_vlen; /* number of receive slots to offer to the next recvmmsg */
    bool is_drained;  /* the read that filled the batch left the descriptor empty */
    wn_event events[WN_EVENTS];
    uint32_t n_events;
    /* Where wn_encap and wn_decap continue after they have returned WN_MORE. */
    uint32_t encap_frame;
    uint32_t encap_hop;
    uint32_t decap_dgram;
    uint32_t decap_off; /* position within the receive slot `decap_dgram` */
    /* For sealing and opening. The memory is allocated at its first use. */
    uint8_t *seal;
    uint32_t seal_used;
    uint32_t packed_bytes; /* length of all records, plus the bytes that sealing may add */
    bool open_ran;
    uint8_t *opened; /* the WN_OPEN_ state of each datagram; WN_GRO_MAX entries for each receive slot */
    wn_scratch *scratch;
    int err;
};

wn_frame *wn_batch_add_frame(wn_batch *batch);
void wn_batch_add_event(wn_batch *batch, const wn_event *event);

static inline uint16_t *wn_targets_of(const wn_batch *batch, const wn_frame *frame)
{
    return batch->targets + (frame - batch->frames) * WN_RECEIVERS_MAX;
}

/* Return the WN_OPEN_ state of datagram k in receive slot i. */
static inline uint8_t wn_open_state(const wn_batch *batch, uint32_t i, uint32_t k)
{
    return batch->open_ran && k < WN_GRO_MAX ? batch->opened[i * WN_GRO_MAX + k] : (uint8_t)WN_OPEN_PLAIN;
}

#endif
