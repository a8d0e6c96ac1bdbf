/* frame.c - parses the headers of an Ethernet frame into a wn_view. It copies nothing, and trusts no field.
 *
 *     frame                 l3_off        l4_off              payload_off
 *     | dst | src | (tag)*2 | IP header(s)| TCP or UDP header | payload ...            | padding |
 *                           |<------------------- ip_len ------------------------------>|
 *
 * Callers may rely on these rules:
 *   - WN_VIEW_L4 guarantees more than a readable TCP or UDP header. The frame also holds the whole packet, and the
 *     packet is not a fragment. So the caller may use ip_len to verify, segment or coalesce the packet.
 *   - If a packet's length field exceeds the frame, ip_len is limited to the frame, and WN_VIEW_L4 is not set. The
 *     packet keeps its ip_version and WN_VIEW_IPV4, so that its DF bit still selects the sleeve's channel.
 *   - If ip_version is not 0, then l3_off <= l4_off <= payload_off <= l3_off + ip_len <= len. If it is 0, the three
 *     offsets are equal and ip_len is 0.
 *   - Without WN_VIEW_L4, payload_off equals l4_off, and l4_proto is the first protocol that was not parsed. If parsing
 *     stopped at an incomplete or unknown IPv6 extension header, l4_proto and l4_off refer to that header.
 *   - An IPv6 payload length of 0 is taken literally, since jumbograms (RFC 2675) do not fit in Ethernet frames.
 *
 * Ref: RFC 791, RFC 8200 section 4, RFC 6946, IEEE 802.1Q and 802.1ad; Weave Net 2.8 router/ethernet_decoder.go. */
#include "bytes.h"
#include "weft_native.h"

#define ETHERTYPE_IP4 0x0800u
#define ETHERTYPE_IP6 0x86ddu
#define ETHERTYPE_TAG 0x8100u
#define ETHERTYPE_QINQ 0x88a8u
#define VLAN_TAGS_MAX 2

#define IP4_MIN 20u
#define IP4_DF 0x4000u
#define IP4_OFFSET 0x1fffu
#define IP4_MF_OFFSET 0x3fffu
#define IP6_LEN 40u
#define IP6_OFFSET 0xfff8u
#define IP6_EXT_MAX 8 /* maximum number of extension headers to parse; RFC 8200 4.1 expects at most seven */

#define PROTO_HOP_BY_HOP 0u
#define PROTO_TCP 6u
#define PROTO_UDP 17u
#define PROTO_ROUTING 43u
#define PROTO_FRAGMENT 44u
#define PROTO_DEST_OPTS 60u

#define TCP_MIN 20u
#define UDP_LEN 8u

static void set_flag(wn_view *view, unsigned flag) { view->flags = (uint8_t)(view->flags | flag); }

/* If a complete TCP or UDP header is at l4_off, set payload_off and WN_VIEW_L4. The packet must be complete. */
static void parse_l4(const uint8_t *frame, wn_view *view)
{
    const uint8_t *l4 = frame + view->l4_off;
    const uint32_t left = view->l3_off + view->ip_len - view->l4_off;
    uint32_t header = 0;
    if (view->l4_proto == PROTO_TCP && left >= TCP_MIN) {
        header = (uint32_t)(l4[12] >> 4) * 4u;
        if (header < TCP_MIN || header > left) {
            return;
        }
    } else if (view->l4_proto == PROTO_UDP && left >= UDP_LEN) {
        header = UDP_LEN;
    } else {
        return;
    }
    view->payload_off = view->l4_off + header;
    set_flag(view, WN_VIEW_L4);
}

/* Parse the IPv4 header at l3_off. `left` is the number of bytes from there to the end of the frame. */
static void parse_ip4(const uint8_t *frame, uint32_t left, wn_view *view)
{
    const uint8_t *ip = frame + view->l3_off;
    if (left < IP4_MIN || (ip[0] >> 4) != 4) {
        return;
    }
    const uint32_t header = (uint32_t)(ip[0] & 0x0fu) * 4u;
    uint32_t total = wn_get16(ip + 2);
    if (total == 0) {
        total = left; /* offload engines write 0 for a length that does not fit in 16 bits */
    }
    if (header < IP4_MIN || header > left || total < header) {
        return;
    }
    view->ip_version = 4;
    view->ip_len = total <= left ? total : left;
    view->l4_off = view->l3_off + header;
    view->payload_off = view->l4_off;
    view->l4_proto = ip[9];
    if (view->vlan_tags == 0) {
        set_flag(view, WN_VIEW_IPV4);
    }
    if (header > IP4_MIN) {
        set_flag(view, WN_VIEW_EXT);
    }
    const uint16_t flags = wn_get16(ip + 6);
    if ((flags & IP4_DF) != 0 && view->vlan_tags == 0) {
        set_flag(view, WN_VIEW_DF);
    }
    if ((flags & IP4_MF_OFFSET) != 0) {
        set_flag(view, (flags & IP4_OFFSET) != 0 ? WN_VIEW_FRAGMENT | WN_VIEW_LATER : WN_VIEW_FRAGMENT);
    } else if (total <= left) {
        parse_l4(frame, view);
    }
}

/* Advance l4_off and l4_proto past the known IPv6 extension headers. */
static void skip_ip6_extensions(const uint8_t *frame, wn_view *view)
{
    for (int i = 0; i < IP6_EXT_MAX; i++) {
        const uint32_t left = view->l3_off + view->ip_len - view->l4_off;
        const uint8_t *ext = frame + view->l4_off;
        uint32_t size = 8;
        switch (view->l4_proto) {
        case PROTO_HOP_BY_HOP:
        case PROTO_ROUTING:
        case PROTO_DEST_OPTS:
            set_flag(view, WN_VIEW_EXT);
            if (left < 2) {
                return;
            }
            size = ((uint32_t)ext[1] + 1u) * 8u;
            break;
        case PROTO_FRAGMENT:
            set_flag(view, WN_VIEW_EXT | WN_VIEW_FRAGMENT);
            break;
        default:
            return;
        }
        if (left < size) {
            return;
        }
        if (view->l4_proto == PROTO_FRAGMENT && (wn_get16(ext + 2) & IP6_OFFSET) != 0) {
            set_flag(view, WN_VIEW_LATER);
        }
        view->l4_proto = ext[0];
        view->l4_off += size;
        view->payload_off = view->l4_off;
        if ((view->flags & WN_VIEW_LATER) != 0) {
            return; /* A later fragment has only payload after its fragment header. */
        }
    }
}

static void parse_ip6(const uint8_t *frame, uint32_t left, wn_view *view)
{
    const uint8_t *ip = frame + view->l3_off;
    if (left < IP6_LEN || (ip[0] >> 4) != 6) {
        return;
    }
    const uint32_t total = IP6_LEN + wn_get16(ip + 4);
    view->ip_version = 6;
    view->ip_len = total <= left ? total : left;
    view->l4_off = view->l3_off + IP6_LEN;
    view->payload_off = view->l4_off;
    view->l4_proto = ip[6];
    skip_ip6_extensions(frame, view);
    if ((view->flags & WN_VIEW_FRAGMENT) == 0 && total <= left) {
        parse_l4(frame, view);
    }
}

int wn_frame_parse(const uint8_t *frame, size_t len, wn_view *view)
{
    *view = (wn_view){0};
    if (len < WN_ETH_LEN) {
        return WN_ERR_TRUNCATED;
    }
    /* Limit the length so that offsets fit in 32 bits. No real frame is that long. */
    const uint32_t end = len < 0x7fffffffu ? (uint32_t)len : 0x7fffffffu;
    uint32_t l3_off = WN_ETH_LEN;
    uint16_t type = wn_get16(frame + 12);
    while ((type == ETHERTYPE_TAG || type == ETHERTYPE_QINQ) && view->vlan_tags < VLAN_TAGS_MAX && end - l3_off >= 4) {
        type = wn_get16(frame + l3_off + 2);
        l3_off += 4;
        view->vlan_tags++;
    }
    view->l3_off = view->l4_off = view->payload_off = l3_off;
    view->ethertype = type;
    if (type == ETHERTYPE_IP4) {
        parse_ip4(frame, end - l3_off, view);
    } else if (type == ETHERTYPE_IP6) {
        parse_ip6(frame, end - l3_off, view);
    }
    return WN_OK;
}
