/* batch.h - the layout of a batch: the frames of one wake-up, and what the stages make of them. */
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
#define WN_HEADROOM 64u              /* before each captured frame: sender name, record header, vnet header */
#define WN_ICMP_BYTES (128u * 1024u) /* for ICMP errors and reverse ARP, after the receive slots */
#define WN_ICMP_AT (WN_DGRAMS * WN_DGRAM_SLOT)
#define WN_ARENA_BYTES (WN_ICMP_AT + WN_ICMP_BYTES)
#define WN_HDR_BYTES (512u * 1024u)
#define WN_FRAMES 2048u
#define WN_RECS 8192u
#define WN_IOVS (2u * WN_RECS + 2u * WN_FRAMES)
#define WN_MSGS WN_RECS
#define WN_SEAL_BYTES (8u * 1024u * 1024u)   /* sealed datagrams of a batch */
#define WN_SEAL_RESERVE (2u * 1024u * 1024u) /* more than one unit of encap can need */
#define WN_GRO_MAX 128u                      /* sealed datagrams in one receive slot */
#define WN_EVENTS 64u
#define WN_SLOTS 64u
#define WN_DGRAMS 64u        /* receive slots */
#define WN_DGRAM_SLOT 65728u /* 64 KiB and three cache lines, so that slots do not alias in the cache */
#define WN_BUFFERS 16u       /* see wn_batch.buffers */
#define WN_CAPTURE_BUDGET (1024u * 1024u)
#define WN_SEGMENTS_MAX 1500u       /* pieces of one super-frame */
#define WN_SEGMENT_HEADERS_MAX 512u /* of a super-frame, from Ethernet to TCP */
#define WN_GSO_SEGMENTS 64u         /* datagrams in one GSO batch; older kernels accept no more */
#define WN_IOV_PER_MSG 1024u        /* UIO_MAXIOV */
#define WN_DROP_NONE 0xffffu
#define WN_PEER_BROADCAST 0xfffeu

/* virtio-net header, host order as the TAP uses it (struct virtio_net_hdr). */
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

/* What the FDB knew of a captured frame's source. */
enum { WN_ORIGIN_KNOWN, WN_ORIGIN_NEW, WN_ORIGIN_MOVED };

typedef struct wn_frame {
    uint8_t *data;
    uint32_t len;
    uint16_t src_peer;
    uint16_t dst_peer;    /* WN_PEER_BROADCAST: flood */
    uint16_t from;        /* forwarder that received it; WN_FORWARDER_NONE: captured here */
    uint16_t drop;        /* WN_DROP_NONE or counter index */
    uint16_t to;          /* forwarder to which it was sent last, or for which it is a copy; or WN_FORWARDER_NONE */
    uint8_t is_copy;      /* of a frame for several neighbours; see wn_batch.copies */
    uint8_t is_verified;  /* received: its checksums are known to be right */
    uint8_t is_predicted; /* received: it has the headers of the frame before it; encapsulation/prediction.h */
    uint8_t deliver;
    uint8_t flood;
    uint8_t relay;
    uint8_t echo;      /* an echo response, which goes back by `from` */
    uint8_t headroom;  /* 1: WN_HEADROOM writable bytes precede data */
    uint8_t here;      /* received: the destination is known to be on our bridge */
    uint8_t fragment;  /* deliver in fragments: the frame is longer than the bridge takes */
    uint8_t origin;    /* captured: WN_ORIGIN_ */
    uint8_t n_targets; /* captured, for a group: it goes only to so many peers; see wn_targets_of */
    uint8_t buffer;    /* index in wn_batch.buffers plus 1; 0: it is in none */
    wn_vnet vnet;
    int16_t next; /* next frame of the same super-frame, -1: last */
} wn_frame;

/* One sleeve record to send: p1 starts with the record header and has 6 writable bytes before it. */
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
    bool special;    /* the router's own, such as a heartbeat */
    uint8_t ttl;     /* 0: the socket's */
    bool from_only;  /* no other source may take the place of `from` */
    uint32_t stream; /* number of the stream that it was packed for, 0: for UDP */
    uint32_t key;    /* generation of the session that it was packed for, 0: to be sent unencrypted */
    wn_addr from;    /* none: the kernel chooses */
    wn_endpoint to;
} wn_msg;

typedef struct wn_inject {
    wn_vnet vnet;
    uint32_t iov;
    uint32_t n_iov;
    uint32_t len;
    uint32_t frames;
    int32_t first; /* first frame of a super-frame, -1: not a super-frame */
} wn_inject;

typedef struct wn_dgram {
    uint8_t *data;
    uint32_t len;
    uint32_t gso_size;
    wn_addr addr;
    uint16_t port;
    uint8_t buffer; /* as in wn_frame */
    bool by_esp;    /* it has the mark that ESP sets: WN_FAST_BY_ESP */
    bool by_stream; /* it came on the stream of the neighbour that it names */
} wn_dgram;

typedef struct wn_session wn_session; /* crypto/crypto.h */
typedef struct wn_scratch wn_scratch;
enum { WN_OPEN_PLAIN = 0, WN_OPEN_DONE = 1, WN_OPEN_DROPPED = 2, WN_OPEN_BY_ESP = 3 };

struct wn_batch {
    uint8_t *arena;
    /* Memory of WN_DGRAM_SLOT bytes for each of the first frames of a TAP, or receive slots, in place of the arena's.
     * The flow queues lend it, and keep what is read there without a copy. */
    uint8_t *buffers[WN_BUFFERS];
    uint32_t n_buffers;
    uint8_t *hdr;
    uint32_t arena_used;
    uint32_t icmp_used;
    uint32_t hdr_used;
    wn_frame *frames;
    uint32_t n_frames;
    uint16_t *targets; /* WN_RECEIVERS_MAX for each frame */
    /* With `defers`, wn_encap does not send a frame for several neighbours to those with a link of their own. It leaves
     * a copy for each here, which is to wait in the flow queues until that link has room. */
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
    uint32_t next_msg; /* first one not sent yet */
    wn_inject *injects;
    uint32_t n_injects;
    wn_dgram dgrams[WN_DGRAMS];
    uint32_t n_dgrams;
    uint32_t rx_vlen; /* slots to offer next time */
    bool is_drained;  /* the read that filled it found no more */
    wn_event events[WN_EVENTS];
    uint32_t n_events;
    /* where to continue after a call that returned WN_MORE */
    uint32_t encap_frame;
    uint32_t encap_hop;
    uint32_t decap_dgram;
    uint32_t decap_off; /* within that datagram */
    /* sealing and opening; allocated at first use */
    uint8_t *seal;
    uint32_t seal_used;
    uint32_t packed_bytes; /* bytes of records, with those that sealing may add */
    bool open_ran;
    uint8_t *opened; /* WN_GRO_MAX per receive slot: WN_OPEN_ */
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
