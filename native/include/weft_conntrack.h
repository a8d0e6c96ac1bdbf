/* weft_conntrack.h - the search in a dump of the conntrack table, which may have millions of entries.
 *
 * A flow's client is the source of its original tuple, and its server the source of its reply tuple. */
#ifndef WEFT_CONNTRACK_H
#define WEFT_CONNTRACK_H

#include <stddef.h>
#include <stdint.h>

/* A key is a length, then an address or a big-endian port of that length, then zeros. */
#define WN_CT_KEY_LEN 17
#define WN_CT_IGNORED_MAX 8192

typedef struct wn_ct_flow {
    uint8_t client[17];
    uint8_t server[17];
    uint8_t protocol;
    uint8_t port[2]; /* the server's; 0 if the protocol has none */
} wn_ct_flow;

/* The caller owns all memory. `ignored` has WN_CT_IGNORED_MAX zeroed elements, or is NULL. */
typedef struct wn_ct_search {
    const uint8_t *keys; /* in ascending order */
    size_t key_count;
    wn_ct_flow *ignored;
    uint32_t mark;    /* entries with this mark are never ignored */
    wn_ct_flow found; /* the flow of the last entry that was found */
} wn_ct_search;

/* Return the offset of the next message in a netlink datagram, from `at` on, that is no entry, or an entry whose
 * client, server or original destination port is a key. Return `len` if there is none. */
size_t wn_ct_find(wn_ct_search *search, const uint8_t *datagram, size_t len, size_t at);
/* Skip further entries of the flow that was found last, until another flow takes its place in `ignored`. */
void wn_ct_ignore(wn_ct_search *search);

#endif
