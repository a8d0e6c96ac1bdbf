/* icmp.c - builds the error for a packet that exceeds the MTU: ICMP "fragmentation needed" or ICMPv6 "packet too big".
 *
 * The error appears to come from the packet's destination, by both its IP and its MAC address. The router therefore
 * needs no address of its own, and the MAC tables along the error's path learn where the destination is
 * (docs/protocol/sleeve.md#icmp-errors). The quote at the end of the error is the beginning of the original packet:
 *
 *     | dst = its src MAC | src = its dst MAC | tags, type | IP 20 / 40 | ICMP 8 | quote |
 *
 * If the frame has VLAN tags, the ICMPv6 error quotes fewer bytes, so that the tagged frame still fits a link with
 * IPv6's minimum MTU. Ethernet padding is never quoted.
 *
 * Weave Net sends an error for every packet that is too big. We send none where the RFCs forbid it.
 *
 * Ref: Weave Net 2.8 router/sleeve.go (handleFragmentation), RFC 792, RFC 1122 3.2.2, RFC 1191 4,
 * RFC 4443 2.4 and 3.2. */
#include "bytes.h"
#include "too_big.h"

#define FRAME_MIN 60u
#define HOP_LIMIT 64u

#define IP4_LEN 20u
#define PROTO_ICMP4 1u
#define ICMP4_LEN 8u
#define ICMP4_UNREACHABLE 3u
#define ICMP4_FRAG_NEEDED 4u
#define ICMP4_QUOTE_DATA 8u

#define IP6_LEN 40u
#define PROTO_ICMP6 58u
#define ICMP6_LEN 8u
#define ICMP6_TOO_BIG 2u
#define ICMP6_INFO_BIT 0x80u /* set in the types of informational messages, and clear in those of errors */

/* Return 1 for ICMP errors and, as Linux does, for undefined types. */
static int is_icmp4_error(uint8_t type)
{
    return type == 3 || type == 4 || type == 5 || type == 11 || type == 12 || type > 18;
}

/* Return 1 if an address can belong to a single host. That holds for 240.0.0.0/4 (class E) too, contrary to RFC 1122.
 * Clusters use that range for pods, whose long packets would be lost silently without ICMP errors. */
static int is_ip4_host(const uint8_t *addr)
{
    return addr[0] != 0 && addr[0] != 127 && (addr[0] & 0xf0u) != 224 && wn_get32(addr) != 0xffffffffu;
}

static int is_ip6_host(const uint8_t *addr)
{
    static const uint8_t unspecified[16];
    return addr[0] != 0xff && memcmp(addr, unspecified, sizeof unspecified) != 0;
}

static int is_group_mac(const uint8_t *mac) { return (mac[0] & 1u) != 0; }

/* Return the type of the packet's ICMP message; -1 if the packet is a later fragment or ends before the type. */
static int icmp_type(const uint8_t *frame, const wn_view *view)
{
    const int readable = (view->flags & WN_VIEW_LATER) == 0 && view->l4_off < view->l3_off + view->ip_len;
    return readable ? frame[view->l4_off] : -1;
}

/* Write the Ethernet header of the error: that of `frame` with the MAC addresses swapped, including its VLAN tags. */
static void put_ethernet(uint8_t *out, const uint8_t *frame, size_t header_len)
{
    memcpy(out, frame + WN_MAC_LEN, WN_MAC_LEN);
    memcpy(out + WN_MAC_LEN, frame, WN_MAC_LEN);
    memcpy(out + 2 * WN_MAC_LEN, frame + 2 * WN_MAC_LEN, header_len - 2 * WN_MAC_LEN);
}

static int error_allowed_ip4(const uint8_t *frame, const wn_view *view)
{
    if (view->ip_version != 4 || is_group_mac(frame) || is_group_mac(frame + WN_MAC_LEN)) {
        return 0;
    }
    const uint8_t *ip = frame + view->l3_off;
    if ((view->flags & WN_VIEW_LATER) != 0 || !is_ip4_host(ip + 12) || !is_ip4_host(ip + 16)) {
        return 0;
    }
    if (view->l4_proto == PROTO_ICMP4) {
        const int type = icmp_type(frame, view);
        return type >= 0 && !is_icmp4_error((uint8_t)type);
    }
    return 1;
}

static size_t build_error_ip4(const uint8_t *frame, const wn_view *view, uint16_t mtu, uint8_t *out, size_t cap)
{
    if (!error_allowed_ip4(frame, view)) {
        return 0;
    }
    const uint8_t *ip = frame + view->l3_off;
    size_t quote = view->l4_off - view->l3_off + ICMP4_QUOTE_DATA;
    if (quote > view->ip_len) {
        quote = view->ip_len;
    }
    const size_t packet_len = IP4_LEN + ICMP4_LEN + quote;
    const size_t used = view->l3_off + packet_len;
    const size_t frame_len = used < FRAME_MIN ? FRAME_MIN : used;
    if (frame_len > cap) {
        return 0;
    }
    put_ethernet(out, frame, view->l3_off);
    uint8_t *error = out + view->l3_off;
    memset(error, 0, IP4_LEN + ICMP4_LEN);
    error[0] = 0x45;
    error[1] = ip[1]; /* TOS */
    wn_put16(error + 2, (uint16_t)packet_len);
    error[8] = HOP_LIMIT;
    error[9] = PROTO_ICMP4;
    memcpy(error + 12, ip + 16, 4);
    memcpy(error + 16, ip + 12, 4);
    wn_ip4_set_csum(error, IP4_LEN);

    uint8_t *icmp = error + IP4_LEN;
    icmp[0] = ICMP4_UNREACHABLE;
    icmp[1] = ICMP4_FRAG_NEEDED;
    wn_put16(icmp + 6, mtu);
    memcpy(icmp + ICMP4_LEN, ip, quote);
    wn_put16(icmp + 2, (uint16_t)(wn_csum_add(icmp, ICMP4_LEN + quote, 0) ^ 0xffffu));
    memset(out + used, 0, frame_len - used);
    return frame_len;
}

static int error_allowed_ip6(const uint8_t *frame, const wn_view *view)
{
    if (view->ip_version != 6 || is_group_mac(frame) || is_group_mac(frame + WN_MAC_LEN)) {
        return 0;
    }
    /* RFC 4443 (2.4 e.3) requires an error even if the destination is multicast. But that error would have to come from
     * the router's own address, and we have none. */
    const uint8_t *ip = frame + view->l3_off;
    if (!is_ip6_host(ip + 8) || !is_ip6_host(ip + 24)) {
        return 0;
    }
    if (view->l4_proto == PROTO_ICMP6) {
        /* A later fragment does not show the type. It may be part of an ICMP error, so it gets no error. */
        const int type = icmp_type(frame, view);
        return type >= 0 && (type & (int)ICMP6_INFO_BIT) != 0;
    }
    return 1;
}

static size_t build_error_ip6(const uint8_t *frame, const wn_view *view, uint32_t mtu, uint8_t *out, size_t cap)
{
    if (!error_allowed_ip6(frame, view)) {
        return 0;
    }
    const uint8_t *ip = frame + view->l3_off;
    size_t quote = WN_ETH_LEN + WN_IP6_MTU_MIN - view->l3_off - IP6_LEN - ICMP6_LEN;
    if (quote > view->ip_len) {
        quote = view->ip_len;
    }
    const size_t icmp_len = ICMP6_LEN + quote;
    const size_t frame_len = view->l3_off + IP6_LEN + icmp_len; /* at least 102 bytes, so it needs no padding */
    if (frame_len > cap) {
        return 0;
    }
    put_ethernet(out, frame, view->l3_off);
    uint8_t *error = out + view->l3_off;
    memset(error, 0, IP6_LEN + ICMP6_LEN);
    error[0] = 0x60;
    wn_put16(error + 4, (uint16_t)icmp_len);
    error[6] = PROTO_ICMP6;
    error[7] = HOP_LIMIT;
    memcpy(error + 8, ip + 24, 16);
    memcpy(error + 24, ip + 8, 16);

    uint8_t *icmp = error + IP6_LEN;
    icmp[0] = ICMP6_TOO_BIG;
    wn_put32(icmp + 4, mtu);
    memcpy(icmp + ICMP6_LEN, ip, quote);
    const uint32_t sum = wn_csum_pseudo6(error + 8, PROTO_ICMP6, (uint32_t)icmp_len);
    wn_put16(icmp + 2, (uint16_t)(wn_csum_fold(wn_csum_add(icmp, icmp_len, sum)) ^ 0xffffu));
    return frame_len;
}

size_t wn_icmp_too_big(const uint8_t *frame, size_t len, uint32_t mtu, uint8_t *out, size_t cap)
{
    wn_view view;
    if (wn_frame_parse(frame, len, &view) != WN_OK) {
        return 0;
    }
    return view.ip_version == 6 ? build_error_ip6(frame, &view, mtu, out, cap)
                                : build_error_ip4(frame, &view, (uint16_t)mtu, out, cap);
}

size_t wn_icmp4_too_big(const uint8_t *frame, size_t len, uint16_t mtu, uint8_t *out, size_t cap)
{
    wn_view view;
    const int is_ipv4 = wn_frame_parse(frame, len, &view) == WN_OK && (view.flags & WN_VIEW_IPV4) != 0;
    return is_ipv4 ? build_error_ip4(frame, &view, mtu, out, cap) : 0;
}

size_t wn_icmp6_too_big(const uint8_t *frame, size_t len, uint32_t mtu, uint8_t *out, size_t cap)
{
    wn_view view;
    return wn_frame_parse(frame, len, &view) == WN_OK ? build_error_ip6(frame, &view, mtu, out, cap) : 0;
}
