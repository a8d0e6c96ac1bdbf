/* datapath.h - the layout of the datapath: tables, forwarders and counters, which all stages share. */
#ifndef WN_DATAPATH_H
#define WN_DATAPATH_H

#include "batch.h" /* first: it defines _GNU_SOURCE */

#include <pthread.h>

#include "echo_state.h"
#include "flood_state.h"
#include "rwlock.h"

#define WN_USED_KEYS 4096u  /* fingerprints of session keys kept, so that none is used twice */
#define WN_PEER_SOCKETS 16u /* neighbours with per-peer sockets, see io/peer_sockets.c */

typedef struct wn_peer {
    uint8_t name[WN_NAME_LEN];
    uint16_t known;
    uint16_t forwarder; /* set if neighbour */
    uint16_t via;       /* unicast next hop */
    uint16_t parent;    /* forwarder from which its floods are passed on; WN_FORWARDER_NONE: any */
    uint16_t n_hops;
    uint32_t hops; /* into wn_tables.hops */
    bool overlaps; /* see wn_tables_set_overlaps */
    bool has_u_turn;
    uint16_t u_turn;           /* see wn_tables_set_u_turn */
    uint64_t overlap_until_ms; /* its tree has changed lately */
} wn_peer;

struct wn_tables {
    uint16_t n_peers;
    uint16_t ourself;
    bool overlaps; /* some neighbour does */
    wn_peer *peers;
    uint16_t *hops;
    size_t n_hops;
    size_t cap_hops;
    uint16_t *index; /* open-addressed: name -> peer */
    uint32_t index_mask;
};

/* An offload that the kernel refused. It is not used until a certain time; each further refusal doubles the wait.
 * All fields are atomic. */
typedef struct wn_offload_backoff {
    uint32_t until_s; /* 0: not refused */
    uint32_t wait_s;
    int32_t err; /* errno of the last refusal, 0: accepted since */
} wn_offload_backoff;

/* offload_backoff.c. Return true if the offload may be tried now. */
bool wn_offload_backoff_expired(const wn_offload_backoff *backoff);
/* Note a refusal; return true if the last result was not the same error. */
bool wn_offload_backoff_start(wn_offload_backoff *backoff, int err);
/* Note that the kernel accepted the offload. This is cheap enough for every call. */
static inline void wn_offload_backoff_reset(wn_offload_backoff *backoff)
{
    if (__atomic_load_n(&backoff->err, __ATOMIC_RELAXED)) {
        __atomic_store_n(&backoff->until_s, 0, __ATOMIC_RELAXED);
        __atomic_store_n(&backoff->wait_s, 0, __ATOMIC_RELAXED);
        __atomic_store_n(&backoff->err, 0, __ATOMIC_RELAXED);
    }
}

/* Per-peer sockets for neighbours whose datagrams wait in the kernel; io/peer_sockets.c. */
typedef struct wn_peer_sockets {
    pthread_mutex_t lock;
    int guard; /* epoll, 0: none; see wn_udp_guard */
    uint32_t n;
    struct {
        int fd[2];  /* non-DF, DF; once open they keep their numbers */
        int family; /* WN_IPV; -1: not open */
        uint16_t forwarder;
    } pair[WN_PEER_SOCKETS];
} wn_peer_sockets;

/* First frames of MAC addresses that may have moved here; tables/moves.c. */
#define WN_MOVES 64u
#define WN_MOVE_LEN 128u
#define WN_MOVE_COPIES 8192u
typedef struct wn_moves {
    int fd; /* eventfd, written when the first frame is kept; -1: none is kept */
    uint32_t n;
    struct {
        uint32_t len;
        uint8_t data[WN_MOVE_LEN];
    } kept[WN_MOVES];
    uint32_t copy_until_s[WN_MOVE_COPIES]; /* by the hash of a frame that the overlay brought */
} wn_moves;

/* What only the forwarder of a direct path has; tables/paths.c. */
typedef struct wn_path {
    bool up;                                                      /* our frames for the peer take it */
    uint8_t use;                                                  /* atomic; WN_PATH_ since the last poll */
    uint32_t vni;                                                 /* of the peer's VXLAN datagrams, 0: none */
    uint64_t kernel_tx_frames, kernel_tx_bytes, kernel_rx_frames; /* at the last poll */
} wn_path;

/* The peers that need a direct path. */
typedef struct wn_wanted {
    int fd;                            /* under lock; eventfd, -1: none is reported */
    uint64_t peers[WN_PEERS_MAX / 64]; /* atomic; a bit for each */
    uint32_t after_s[WN_PEERS_MAX];    /* atomic; no report before this time */
} wn_wanted;

/* Datagrams over TCP; io/stream.c. */
typedef struct wn_stream wn_stream;
typedef struct wn_streams {
    int epoll;    /* of all streams; -1: not made yet */
    int ended_fd; /* under lock; see wn_streams_watch */
    uint32_t last_number;
} wn_streams;

typedef struct wn_forwarder {
    uint16_t in_use;
    uint16_t peer;
    uint8_t name[WN_NAME_LEN];
    wn_addr addr;
    uint16_t port;
    wn_addr from; /* see wn_forwarder_set_source */
    bool from_only;
    wn_addr vxlan_addr; /* see wn_forwarder_set_vxlan */
    wn_addr wrong_addr; /* under fdb_lock: source and time of the last datagram with its name from elsewhere */
    uint32_t wrong_addr_s;
    uint32_t mtu;
    uint32_t overhead;
    uint32_t max_payload;
    int stack_frag;
    wn_session *session;            /* NULL: not encrypted */
    wn_session *former;             /* see wn_forwarder_succeed; only with a session */
    bool sends_former;              /* atomic */
    uint16_t own_pair;              /* atomic; index in wn_peer_sockets plus 1, 0: the shared sockets */
    wn_offload_backoff gso_backoff; /* UDP GSO, refused by the kernel */
    uint64_t tx_frames, tx_datagrams, tx_bytes;
    uint64_t rx_frames, rx_datagrams, rx_bytes;
    wn_path path;
    wn_liveness liveness;
    wn_stream *stream; /* NULL: none */
    uint32_t stream_number;
    uint8_t stream_use; /* WN_STREAM_ */
} wn_forwarder;

struct wn_datapath {
    wn_rwlock lock;      /* tables and forwarder settings: the read lock and the write lock */
    wn_rwlock step_lock; /* entered for each step of the workers; see wn_workers_hold */
    pthread_mutex_t fdb_lock;
    wn_tables *tables;
    wn_fdb *fdb;
    wn_forwarder *forwarders;
    uint32_t last_sweep_s; /* under fdb_lock */
    uint32_t icmp_epoch_s; /* atomics: budget of ICMP errors per second */
    int32_t icmp_budget;
    uint64_t used_keys[WN_USED_KEYS]; /* fingerprints, in a ring buffer; under lock */
    uint32_t next_used_key;
    uint32_t port_mtu;                                      /* atomic; the bridge's MTU, 0: no limit */
    wn_offload_backoff coalesce_backoff[WN_COALESCE_TYPES]; /* kinds of super-frames, refused by the bridge port */
    wn_peer_sockets peer_sockets;
    wn_streams streams;
    uint32_t special_epoch_s[2]; /* atomics: budgets of special frames per second, from strangers and neighbours */
    int32_t special_budget[2];
    uint64_t counters[WN_C__COUNT];
    wn_moves moves; /* under fdb_lock */
    wn_wanted wanted;
    wn_budget ping_budgets[WN_PEERS_MAX]; /* under fdb_lock */
    wn_floods floods;
    wn_echoes echoes;
};

static inline void wn_count(wn_datapath *dp, int counter, uint64_t n)
{
    if (n)
        __atomic_fetch_add(&dp->counters[counter], n, __ATOMIC_RELAXED);
}

/* Return true if unencrypted datagrams from this address are the neighbour's. */
static inline bool wn_is_address_of(const wn_forwarder *f, const wn_addr *addr)
{
    return wn_addr_is_set(addr) && (wn_addr_equal(addr, &f->addr) || wn_addr_equal(addr, &f->vxlan_addr));
}

/* Set the destination and the source of a message; with the read lock. */
static inline void wn_address_msg(wn_msg *msg, const wn_forwarder *to)
{
    msg->to = wn_endpoint_of(wn_addr_is_set(&to->addr) ? wn_addr_family(&to->addr) : WN_IPV4, &to->addr, to->port);
    msg->from = to->from;
    msg->from_only = to->from_only;
    msg->stream = to->stream_use == WN_STREAM_SENDS ? to->stream_number : 0;
}

/* Return true if a forwarder has an address, or a stream in its place. */
static inline bool wn_can_send(const wn_forwarder *to)
{
    return to->in_use && (wn_addr_is_set(&to->addr) || to->stream_use == WN_STREAM_SENDS);
}

/* Return true if a neighbour has a stream or per-peer sockets, whose backlog is its own; with the read lock. */
static inline bool wn_has_own_link(const wn_forwarder *to)
{
    return to->stream_use == WN_STREAM_SENDS || __atomic_load_n(&to->own_pair, __ATOMIC_ACQUIRE);
}

static inline void wn_add64(uint64_t *to, uint64_t n) { __atomic_fetch_add(to, n, __ATOMIC_RELAXED); }

#endif
