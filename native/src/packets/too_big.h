/* too_big.h - handles IP packets that are too long for the next link, by fragmenting them or building an ICMP error.
 *
 * weft_native.h has similar functions, which behave like Weave Net. The functions here also support IPv6 fragments and
 * VLAN tags. */
#ifndef WEFT_TOO_BIG_H
#define WEFT_TOO_BIG_H

#include "weft_native.h"

#define WN_IP6_MTU_MIN 1280u
#define WN_FRAGMENT_HEADERS_MAX 160u /* maximum length of a fragment's Ethernet header, VLAN tags and IP headers */

/* A plan that describes how to split an IP packet into fragments, which are called pieces here. */
typedef struct wn_fragments {
    const uint8_t *frame;
    uint32_t l3_off;
    uint32_t header;       /* bytes of IP headers that each piece repeats */
    uint32_t old_fragment; /* length of the IPv6 fragment header that the packet has already, or 0 */
    uint32_t payload;      /* payload bytes of the whole packet */
    uint32_t step;         /* payload bytes of each piece except the last */
    uint32_t pieces;       /* 1: the packet fits and stays as it is */
    uint32_t id;
    uint32_t next_field; /* IPv6: offset in the packet of the Next Header field before the fragment header */
    uint16_t frag_off;   /* the original packet's field with the fragment offset and the flags */
    uint8_t version;
} wn_fragments;

/* Plan fragments of at most `mtu` bytes for the packet that `view` describes. DF is ignored, since the caller decides
 * whether to fragment. `new_id` is the identification for a packet that has no meaningful one. Return WN_ERR_RANGE if
 * the frame has no IP packet, if the packet is truncated, or if `mtu` leaves no room for payload. */
int wn_fragments_plan(wn_fragments *plan, const uint8_t *frame, const wn_view *view, uint32_t mtu, uint32_t new_id);
/* Write the headers of piece `index` to `out`, which has WN_FRAGMENT_HEADERS_MAX bytes, and return their length. Set
 * *payload and *payload_len to the piece's payload within the original frame. */
uint32_t wn_fragments_head(const wn_fragments *plan, uint32_t index, uint8_t *out, const uint8_t **payload,
                           uint32_t *payload_len);
/* Write the whole piece, padded to 60 bytes, and return its length. */
uint32_t wn_fragments_build(const wn_fragments *plan, uint32_t index, uint8_t *out);

/* Return 1 if routers must not fragment the packet: IPv4 with DF, and all IPv6. */
static inline int wn_dont_fragment(const uint8_t *frame, const wn_view *view)
{
    return view->ip_version == 6 || (view->ip_version == 4 && (frame[view->l3_off + 6] & 0x40u) != 0);
}

/* Build the ICMP or ICMPv6 error for an IP packet, like wn_icmp4_too_big and wn_icmp6_too_big. The error has the same
 * VLAN tags as `frame`. */
size_t wn_icmp_too_big(const uint8_t *frame, size_t len, uint32_t mtu, uint8_t *out, size_t cap);

#endif
