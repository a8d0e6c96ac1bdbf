/* weft_native.h - the interface of Weftnet's C data path: every type and function that Python or a fuzz target may use.
 *
 * These rules hold for the whole library:
 *   - Nothing is allocated per frame. A batch owns its memory from its creation to its destruction.
 *   - Every pointer comes with its length, and any bytes from the network are valid input.
 *   - A function returns a count >= 0 or one of the negative WN_ERR_ codes. A batch keeps the errno of a failed system
 *     call, which wn_batch_errno returns.
 *   - The code does not depend on Python. cffi releases the GIL around every call.
 *   - Integers on the wire are big-endian.
 *
 * Only one thread at a time may use a batch. Any number of threads may use a wn_datapath at once: its tables are
 * swapped under a read-write lock, and its FDB has its own lock.
 *
 * native/src/base/batch.h explains the terms frame, record, datagram, message and inject.
 */
#ifndef WEFT_NATIVE_H
#define WEFT_NATIVE_H

#include <stddef.h>
#include <stdint.h>

/* ---- errors ------------------------------------------------------------------------------- */
enum {
    WN_OK = 0,
    WN_ERR_TRUNCATED = -1, /* a record or header runs past the end of its datagram or frame */
    WN_ERR_TRAILING = -2,  /* 1..13 bytes after the last record */
    WN_ERR_NOMEM = -3,     /* no memory */
    WN_ERR_RANGE = -4,     /* an argument is out of range */
    WN_ERR_FULL = -5,      /* a fixed table has no free slot */
    WN_ERR_SYSCALL = -6,   /* a system call failed: see wn_batch_errno() */
    WN_ERR_AGAIN = -7      /* the kernel would block */
};

/* ---- sizes fixed by the protocol (docs/protocol/sleeve.md#datagrams) ------------------------- */
#define WN_NAME_LEN 6
#define WN_MAC_LEN 6
#define WN_ETH_LEN 14
#define WN_RECORD_LEN 14     /* src peer (6) | dst peer (6) | frame length (2) */
#define WN_FRAME_MAX 65535   /* largest value of a record's 16-bit length */
#define WN_PAYLOAD_MAX 65507 /* largest UDP payload over IPv4 */
#define WN_IP_UDP_LEN 28
#define WN_HEARTBEAT_LEN 22
#define WN_FRAG_TEST_LEN 60001
#define WN_PMTU_PROBE_LEN 60000
#define WN_MTU_FLOOR 552
#define WN_AGGREGATE_MAX 100 /* maximum number of records in one datagram */

/* ---- checksums (RFC 1071, RFC 1624) ---------------------------------------------------------- */
/* Return `sum` plus the ones' complement sum of `len` bytes, whose first byte is the high byte of a word. The result
 * fits in 16 bits. It may be passed as `sum` to the next call if all parts so far have an even length. */
uint32_t wn_csum_add(const uint8_t *data, size_t len, uint32_t sum);
/* Compute wn_csum_add in portable code. Tests compare the vectorised implementations with this one. */
uint32_t wn_csum_add_portable(const uint8_t *data, size_t len, uint32_t sum);
/* Add the bytes to *sum with the named implementation, for tests and benchmarks. Return WN_ERR_RANGE if this CPU cannot
 * run that implementation. */
int wn_csum_add_by(const char *backend, const uint8_t *data, size_t len, uint32_t *sum);
/* Return the name of the implementation that this CPU uses: "avx2" or "portable". */
const char *wn_csum_backend(void);
/* Fold a sum of big-endian words to 16 bits in host order. The result is not complemented. */
uint16_t wn_csum_fold(uint32_t sum);
/* Return the sum of the pseudo header. `addrs` points at the source and destination addresses (8 or 32 bytes). */
uint32_t wn_csum_pseudo4(const uint8_t *addrs, uint8_t proto, uint32_t l4_len);
uint32_t wn_csum_pseudo6(const uint8_t *addrs, uint8_t proto, uint32_t l4_len);
/* Return the new checksum after one 16-bit word has changed (RFC 1624 eqn. 3). All values are in host order. */
uint16_t wn_csum_update16(uint16_t csum, uint16_t before, uint16_t after);
/* Compute and store the checksum of the IPv4 header at `ip`, which has `header_len` bytes. */
void wn_ip4_set_csum(uint8_t *ip, size_t header_len);

/* ---- wn_view: the offsets and flags of a parsed frame ---------------------------------------- */
enum {
    WN_VIEW_IPV4 = 1,     /* untagged, type 0x0800, valid header: docs/protocol/sleeve.md#ipv4-frames */
    WN_VIEW_DF = 2,       /* the DF bit of the IPv4 header is set */
    WN_VIEW_FRAGMENT = 4, /* the IPv4 offset or MF is not zero, or there is an IPv6 fragment header */
    WN_VIEW_L4 = 8, /* a complete TCP or UDP header is at l4_off, and the frame holds the whole, unfragmented packet */
    WN_VIEW_EXT = 16,  /* IPv4 options or IPv6 extension headers are present */
    WN_VIEW_LATER = 32 /* a fragment whose offset is not zero: no L4 header follows */
};
enum { WN_TCP_FIN = 0x01, WN_TCP_PSH = 0x08, WN_TCP_ACK = 0x10, WN_TCP_CWR = 0x80 };
typedef struct wn_view {
    uint32_t l3_off;      /* offset of the IP header in the frame: 14, plus 4 for each VLAN tag */
    uint32_t l4_off;      /* offset of the TCP or UDP header (with WN_VIEW_L4), else of the end of the IP headers */
    uint32_t payload_off; /* offset of the TCP or UDP payload (with WN_VIEW_L4) */
    uint32_t ip_len;      /* length of the IP packet according to its header, but limited to the frame's end */
    uint16_t ethertype;   /* the innermost EtherType, in host order; below 0x0600: an 802.3 length */
    uint8_t vlan_tags;    /* 0..2 */
    uint8_t ip_version;   /* 4 or 6, also behind VLAN tags; 0: not IP, or a malformed header */
    uint8_t l4_proto;     /* IP protocol number, 0 if ip_version is 0 */
    uint8_t flags;        /* WN_VIEW_ */
} wn_view;
/* Parse a frame without reading beyond `len`. Return WN_OK, or WN_ERR_TRUNCATED if it has fewer than 14 bytes. */
int wn_frame_parse(const uint8_t *frame, size_t len, wn_view *view);

/* ---- sleeve codec (docs/protocol/sleeve.md#datagrams, docs/protocol/sleeve.md#special-frames) ---- */
typedef struct wn_record {
    const uint8_t *src; /* 6-byte peer name, inside the datagram */
    const uint8_t *dst;
    const uint8_t *frame;
    uint32_t frame_len;
    uint32_t next; /* offset of the next record within the given bytes */
} wn_record;
enum { WN_SPECIAL_NONE = 0, WN_SPECIAL_HEARTBEAT = 1, WN_SPECIAL_FRAG_TEST = 2, WN_SPECIAL_PMTU = 3 };
/* Parse the record at `data`, somewhere after a datagram's sender name. Return 1 and set *record, or return 0 at the
 * exact end of the datagram. For a malformed datagram, return WN_ERR_TRUNCATED or WN_ERR_TRAILING. */
int wn_sleeve_next(const uint8_t *data, size_t len, wn_record *record);
/* Write the 14-byte record header. */
void wn_sleeve_put_record(uint8_t out[WN_RECORD_LEN], const uint8_t src[WN_NAME_LEN], const uint8_t dst[WN_NAME_LEN],
                          uint16_t frame_len);
/* Return the WN_SPECIAL_ kind of a frame. A frame is special if it starts with 14 zero bytes, and its length alone then
 * determines the kind. *all_zero (may be NULL) is set to 1 if the frame is special and all its bytes are zero. A
 * fragmentation test may be acknowledged only in that case. */
int wn_sleeve_special(const uint8_t *frame, size_t len, int *all_zero);

/* ---- ICMP "too big" and IPv4 fragmentation (docs/protocol/sleeve.md#icmp-errors,
 * docs/protocol/sleeve.md#ip-fragments) ---- */
/* Build the Ethernet frame with the ICMP error that reports `mtu` to the sender of `frame`, and return its length.
 * `out` needs 14 + 20 + 8 + 68 bytes for IPv4. For IPv6 it needs 14 + 1280 bytes, plus 4 for each VLAN tag. Return 0
 * in these cases:
 *   - RFC 1122 3.2.2 or RFC 4443 2.4(e) forbids the error: the packet is itself an ICMP error or a later fragment, its
 *     source or destination is multicast or broadcast, or its source is unspecified.
 *   - The frame is not an IPv4 frame (wn_icmp4_too_big), or has no IPv6 packet (wn_icmp6_too_big).
 *   - `cap` is too small. */
size_t wn_icmp4_too_big(const uint8_t *frame, size_t len, uint16_t mtu, uint8_t *out, size_t cap);
size_t wn_icmp6_too_big(const uint8_t *frame, size_t len, uint32_t mtu, uint8_t *out, size_t cap);
/* Return the number of fragments that an IPv4 frame needs for `mtu`; 1 if it fits. Return WN_ERR_RANGE if `mtu` leaves
 * fewer than 8 bytes of payload, if DF is set, or if the frame is truncated or is not an IPv4 frame. */
int wn_ip4_fragment_count(const uint8_t *frame, size_t len, uint16_t mtu);
/* Build fragment `index` (counted from 0) in `out`. Return the frame's length, padded to 60, or WN_ERR_RANGE. */
int wn_ip4_fragment_build(const uint8_t *frame, size_t len, uint16_t mtu, int index, uint8_t *out, size_t cap);

/* ---- FDB: MAC -> peer (docs/protocol/sleeve.md#mac-table) ---------------------------------------- */
typedef struct wn_fdb wn_fdb;
#define WN_FDB_LIFETIME_S 600
#define WN_FDB_REFRESH_S 1
#define WN_FDB_TAKEOVER_S 5
#define WN_FDB_SWEEP_S 60
#define WN_FDB_CAPACITY (1u << 18)
#define WN_PEER_NONE 0xffffu
typedef struct wn_fdb_entry {
    uint8_t mac[6];
    uint16_t peer;
    uint32_t last_seen_s;
} wn_fdb_entry;
enum { WN_LEARN_NEW = 1, WN_LEARN_REFRESHED = 2, WN_LEARN_MOVED = 3, WN_LEARN_CONFLICT = 4, WN_LEARN_FULL = 5 };
wn_fdb *wn_fdb_new(void);
void wn_fdb_free(wn_fdb *fdb);
/* Learn the source of a captured frame: insert or refresh its entry for `ourself`. If the address belongs to another
 * peer, the entry stays and the result is WN_LEARN_CONFLICT. But if that entry has not been refreshed for more than
 * WN_FDB_TAKEOVER_S, the container has moved here, and the result is WN_LEARN_NEW. */
int wn_fdb_learn_local(wn_fdb *fdb, const uint8_t mac[6], uint16_t ourself, uint32_t now_s);
/* Learn the source of a received frame that is addressed to us: insert, refresh or overwrite (MOVED) its entry. */
int wn_fdb_learn_remote(wn_fdb *fdb, const uint8_t mac[6], uint16_t peer, uint32_t now_s);
/* Return the peer index of a MAC address, or WN_PEER_NONE. */
uint16_t wn_fdb_lookup(wn_fdb *fdb, const uint8_t mac[6], uint32_t now_s);
/* Remove entries older than WN_FDB_LIFETIME_S; return their number. */
size_t wn_fdb_expire(wn_fdb *fdb, uint32_t now_s);
size_t wn_fdb_forget_peer(wn_fdb *fdb, uint16_t peer);
size_t wn_fdb_size(const wn_fdb *fdb);
/* Copy up to `cap` entries to `out`, in table order. Return the number of entries copied. */
size_t wn_fdb_dump(const wn_fdb *fdb, wn_fdb_entry *out, size_t cap);

#include "weft_datapath.h"
#include "weft_crypto.h"
#include "weft_fast.h"
#include "weft_flows.h"
#include "weft_floods.h"
#include "weft_echoes.h"
#include "weft_workers.h"
#include "weft_conntrack.h"

#endif
