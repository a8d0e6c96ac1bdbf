/* datapath.h - the layout of wn_datapath: the tables, forwarders and counters that all stages share. */
#ifndef WN_DATAPATH_H
#define WN_DATAPATH_H

#include "batch.h" /* must be first, since it defines _GNU_SOURCE */

#include <pthread.h>

#include "echo_state.h"
#include "flood_state.h"
#include "rwlock.h"

#define WN_USED_KEYS 4096u  /* number of session keys whose fingerprints are kept, to prevent their reuse */
#define WN_PEER_SOCKETS 16u /* maximum number of neighbours with per-peer sockets; see io/peer_sockets.c */

typedef struct wn_peer {
    uint8_t name[WN_NAME_LEN];
    uint16_t known;
    uint16_t forwarder; /* set if the peer is a neighbour */
    uint16_t via;       /* the forwarder of the next hop for unicast */
    uint16_t parent;    /* forward the peer's floods only if they come from this forwarder; WN_FORWARDER_NONE: any */
    uint16_t n_hops;
    uint32_t hops; /* index in wn_tables.hops of the first of the n_hops next hops for the peer's floods */
    bool overlaps; /* see wn_tables_set_overlaps */
    bool has_u_turn;
    uint16_t u_turn;           /* the alternate next hop; see wn_tables_set_u_turn */
    uint64_t overlap_until_ms; /* the peer's broadcast tree has changed, so duplicates are expected until this time */
} wn_peer;

struct wn_tables {
    uint16_t n_peers;
    uint16_t ourself;
    bool overlaps; /* at least one neighbour suppresses duplicate floods */
    wn_peer *peers;
    uint16_t *hops;
    size_t n_hops;
    size_t cap_hops;
    uint16_t *index; /* hash table with open addressing, from peer name to peer index */
    uint32_t index_mask;
};

/* The back-off of an offload that the kernel has refused. The offload is not used before `until_s`, and each further
 * refusal doubles the wait. All fields are atomic. */
typedef struct wn_offload_backoff {
    uint32_t until_s; /* 0: the offload is not refused */
    uint32_t wait_s;
    int32_t err; /* errno of the last refusal; 0: the kernel has accepted the offload since */
} wn_offload_backoff;

/* offload_backoff.c. Return true if the offload may be tried now. */
bool wn_offload_backoff_expired(const wn_offload_backoff *backoff);
/* Record a refusal, and start the next wait. Return true unless the previous attempt failed with the same error. */
bool wn_offload_backoff_start(wn_offload_backoff *backoff, int err);
/* Record that the kernel has accepted the offload. This is cheap enough to follow every successful system call. */
static inline void wn_offload_backoff_reset(wn_offload_backoff *backoff)
{
    if (__atomic_load_n(&backoff->err, __ATOMIC_RELAXED)) {
        __atomic_store_n(&backoff->until_s, 0, __ATOMIC_RELAXED);
        __atomic_store_n(&backoff->wait_s, 0, __ATOMIC_RELAXED);
        __atomic_store_n(&backoff->err, 0, __ATOMIC_RELAXED);
    }
}

/* The per-peer sockets, for neighbours whose datagrams queue up in the kernel; see io/peer_sockets.c. */
typedef struct wn_peer_sockets {
    pthread_mutex_t lock;
    int guard; /* the epoll descriptor of wn_udp_guard; 0: none */
    uint32_t n;
    struct {
        int fd[2];  /* the non-DF and the DF socket; once opened, they keep their descriptor numbers */
        int family; /* WN_IPV4 or WN_IPV6; -1: not open */
        uint16_t forwarder;
    } pair[WN_PEER_SOCKETS];
} wn_peer_sockets;

/* The first frames from MAC addresses that may have moved to this host; see tables/moves.c. */
#define WN_MOVES 64u
#define WN_MOVE_LEN 128u
#define WN_MOVE_COPIES 8192u
typedef struct wn_moves {
    int fd; /* eventfd that is written when the first frame is kept; -1: keep no frames */
    uint32_t n;
    struct {
        uint32_t len;
        uint8_t data[WN_MOVE_LEN];
    } kept[WN_MOVES];
    uint32_t copy_until_s[WN_MOVE_COPIES]; /* by frame hash: until when a frame counts as a copy from the overlay */
} wn_moves;

/* The state that only the forwarder of a direct path has; see tables/paths.c. */
typedef struct wn_path {
    bool up;                                                      /* our frames for the peer use this path */
    uint8_t use;                                                  /* atomic; WN_PATH_ bits since the last poll */
    uint32_t vni;                                                 /* VNI of the peer's VXLAN datagrams; 0: none */
    uint64_t kernel_tx_frames, kernel_tx_bytes, kernel_rx_frames; /* the kernel's counters at the last poll */
} wn_path;

/* The peers that need a direct path. */
typedef struct wn_wanted {
    int fd;                            /* under wn_datapath.lock; the eventfd to notify; -1: report no peers */
    uint64_t peers[WN_PEERS_MAX / 64]; /* atomic; a bit for each peer */
    uint32_t after_s[WN_PEERS_MAX];    /* atomic; do not report the peer before this time */
} wn_wanted;

/* The TCP streams, which send datagrams where UDP does not pass; see io/stream.c. */
typedef struct wn_stream wn_stream;
typedef struct wn_streams {
    int epoll;    /* the epoll set of all streams; -1: not created yet */
    int ended_fd; /* under wn_datapath.lock; see wn_streams_watch */
    uint32_t last_number;
} wn_streams;

/* The state for exchanging datagrams with one peer, over a connection or a direct path. */
typedef struct wn_forwarder {
    uint16_t in_use;
    uint16_t peer;
    uint8_t name[WN_NAME_LEN];
    wn_addr addr;
    uint16_t port;
    wn_addr from; /* see wn_forwarder_set_source */
    bool from_only;
    wn_addr vxlan_addr; /* see wn_forwarder_set_vxlan */
    /* Under fdb_lock: the source and time of the last datagram with this neighbour's name from a wrong address. */
    wn_addr wrong_addr;
    uint32_t wrong_addr_s;
    uint32_t mtu;
    uint32_t overhead;
    uint32_t max_payload;
    int stack_frag;                 /* the underlay is known to pass IP fragments */
    wn_session *session;            /* NULL: not encrypted */
    wn_session *former;             /* the previous session, see wn_forwarder_succeed; NULL if `session` is NULL */
    bool sends_former;              /* atomic; frames are still sealed with the previous session */
    uint16_t own_pair;              /* atomic; 1 + the index in wn_peer_sockets.pair; 0: the shared sockets */
    wn_offload_backoff gso_backoff; /* for UDP GSO to this neighbour */
    uint64_t tx_frames, tx_datagrams, tx_bytes;
    uint64_t rx_frames, rx_datagrams, rx_bytes;
    wn_path path;
    wn_liveness liveness;
    wn_stream *stream; /* NULL: none */
    uint32_t stream_number;
    uint8_t stream_use; /* WN_STREAM_ */
} wn_forwarder;

struct wn_datapath {
    wn_rwlock lock;      /* protects the tables and the forwarders' settings */
    wn_rwlock step_lock; /* workers hold the read lock during each step; see wn_workers_hold */
    pthread_mutex_t fdb_lock;
    wn_tables *tables;
    wn_fdb *fdb;
    wn_forwarder *forwarders;
    uint32_t last_sweep_s; /* under fdb_lock */
    uint32_t icmp_epoch_s; /* atomic, like the next field: the rate limit of ICMP errors */
    int32_t icmp_budget;
    uint64_t used_keys[WN_USED_KEYS]; /* under `lock`; a ring buffer of key fingerprints */
    uint32_t next_used_key;
    uint32_t port_mtu;                                      /* atomic; the bridge's MTU; 0: no limit */
    wn_offload_backoff coalesce_backoff[WN_COALESCE_TYPES]; /* for each GSO type that is written to the bridge port */
    wn_peer_sockets peer_sockets;
    wn_streams streams;
    /* Atomic: the rate limits of special frames, from unknown addresses [0] and from neighbours [1]. */
    uint32_t special_epoch_s[2];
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

/* Return true if unencrypted datagrams from `addr` count as the neighbour's. */
static inline bool wn_is_address_of(const wn_forwarder *f, const wn_addr *addr)
{
    return wn_addr_is_set(addr) && (wn_addr_equal(addr, &f->addr) || wn_addr_equal(addr, &f->vxlan_addr));
}

/* Address a message to a neighbour: set its destination, source and stream. The caller holds the read lock. */
static inline void wn_address_msg(wn_msg *msg, const wn_forwarder *to)
{
    msg->to = wn_endpoint_of(wn_addr_is_set(&to->addr) ? wn_addr_family(&to->addr) : WN_IPV4, &to->addr, to->port);
    msg->from = to->from;
    msg->from_only = to->from_only;
    msg->stream = to->stream_use == WN_STREAM_SENDS ? to->stream_number : 0;
}

/* Return true if a forwarder is in use, and has an address or a TCP stream to send to. */
static inline bool wn_can_send(const wn_forwarder *to)
{
    return to->in_use && (wn_addr_is_set(&to->addr) || to->stream_use == WN_STREAM_SENDS);
}

/* Return true if a neighbour has its own link: a TCP stream or per-peer sockets, whose backlog belongs to this
 * neighbour alone. The caller holds the read lock. */
static inline bool wn_has_own_link(const wn_forwarder *to)
{
    return to->stream_use == WN_STREAM_SENDS || __atomic_load_n(&to->own_pair, __ATOMIC_ACQUIRE);
}

static inline void wn_add64(uint64_t *to, uint64_t n) { __atomic_fetch_add(to, n, __ATOMIC_RELAXED); }

#endif
