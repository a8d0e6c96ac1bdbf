/* weft_conntrack.h - searches a netlink dump of the conntrack table, which may have millions of entries.
 *
 * A flow's client is the source of its original tuple, and its server is the source of its reply tuple.
 */
#ifndef WEFT_CONNTRACK_H
#define WEFT_CONNTRACK_H

#include <stddef.h>
#include <stdint.h>

/* A key consists of a length byte, an address or a big-endian port of that length, and zeros as padding. */
#define WN_CT_KEY_LEN 17
#define WN_CT_IGNORED_MAX 8192

typedef struct wn_ct_flow {
    uint8_t client[17];
    uint8_t server[17];
    uint8_t protocol;
    uint8_t port[2]; /* the server's port; 0 if the protocol has no ports */
} wn_ct_flow;

/* The state of a search. The caller owns all memory. `ignored` has WN_CT_IGNORED_MAX zeroed elements, or is NULL. */
typedef struct wn_ct_search {
    const uint8_t *keys; /* in ascending order */
    size_t key_count;
    wn_ct_flow *ignored;
    uint32_t mark;    /* entries with this mark are never ignored */
    wn_ct_flow found; /* the flow of the last entry that was found */
} wn_ct_search;

/* Search a netlink datagram from offset `at` on. Return the offset of the next message that is not a conntrack entry,
 * or whose client, server or original destination port is among the keys. Return `len` if there is no such message. */
size_t wn_ct_find(wn_ct_search *search, const uint8_t *datagram, size_t len, size_t at);
/* Skip further entries of the flow that was found last, until another flow evicts it from `ignored`. */
void wn_ct_ignore(wn_ct_search *search);

#endif
