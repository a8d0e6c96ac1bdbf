/* too_big.h - fragments of IP packets that are too long for the next link, and ICMP errors for their senders.
 *
 * Unlike the functions in weft_native.h, which do the same as Weave, these support IPv6 and VLAN tags. */
#ifndef WEFT_TOO_BIG_H
#define WEFT_TOO_BIG_H

#include "weft_native.h"

#define WN_IP6_MTU_MIN 1280u
#define WN_FRAGMENT_HEADERS_MAX 160u /* Ethernet, tags and IP headers of a piece */

/* The plan for the fragments of an IP packet. Every piece repeats the headers before the payload. */
typedef struct wn_fragments {
    const uint8_t *frame;
    uint32_t l3_off;
    uint32_t header;       /* bytes of IP headers that each piece repeats */
    uint32_t old_fragment; /* length of the IPv6 fragment header that the packet has already, or 0 */
    uint32_t payload;      /* payload bytes of the whole packet */
    uint32_t step;         /* payload bytes of each piece except the last */
    uint32_t pieces;       /* 1: the packet fits and stays as it is */
    uint32_t id;
    uint32_t next_field; /* IPv6: offset in the packet of the byte that names the fragment header */
    uint16_t word;       /* flags and offset of the packet itself */
    uint8_t version;
} wn_fragments;

/* Plan the fragments of the packet that `view` describes, none longer than `mtu`. DF is ignored: the caller decides
 * whether to fragment. `number` is the identification for packets whose own has no meaning. WN_ERR_RANGE:
 * there is no IP packet, its end is missing, or mtu leaves no room for payload. */
int wn_fragments_plan(wn_fragments *plan, const uint8_t *frame, const wn_view *view, uint32_t mtu, uint32_t number);
/* Write the headers of piece `index` to `out` (WN_FRAGMENT_HEADERS_MAX bytes) and return their length. *payload points
 * at the rest of the piece in the frame. */
uint32_t wn_fragments_head(const wn_fragments *plan, uint32_t index, uint8_t *out, const uint8_t **payload,
                           uint32_t *payload_len);
/* Write the whole piece, padded to 60 bytes, and return its length. */
uint32_t wn_fragments_build(const wn_fragments *plan, uint32_t index, uint8_t *out);

/* Return 1 if routers must not fragment the packet: IPv4 with DF, and all IPv6. */
static inline int wn_dont_fragment(const uint8_t *frame, const wn_view *view)
{
    return view->ip_version == 6 || (view->ip_version == 4 && (frame[view->l3_off + 6] & 0x40u) != 0);
}

/* Build the ICMP or ICMPv6 error for an IP packet, with the VLAN tags of its frame; else as wn_icmp4_too_big and
 * wn_icmp6_too_big. */
size_t wn_icmp_too_big(const uint8_t *frame, size_t len, uint32_t mtu, uint8_t *out, size_t cap);

#endif
