/* classify.c - parses the broadcast and multicast frames of ARP and neighbour discovery.
 *
 * A malformed or unusual frame does not count as a request, and is therefore flooded. Checksums are not verified here;
 * that is left to the frame's receivers.
 *
 * Ref: RFC 826, RFC 5227 (ARP); RFC 4861 4.3, 4.4.
 */
#include "floods.h"
#include "packets/bytes.h"

#define ARP_LEN 28u
#define DISCOVERY_LEN 24u
enum { ARP_REQUEST = 1 };
enum { SOLICITATION = 135, ADVERTISEMENT = 136 };

static wn_addr ipv6_at(const uint8_t *at)
{
    wn_addr addr;
    memcpy(&addr, at, sizeof addr);
    return addr;
}

bool wn_group_mac(const uint8_t *frame, const wn_view *view, uint8_t out[WN_MAC_LEN])
{
    if (view->ethertype == WN_TYPE_ARP) {
        memset(out, 0xff, WN_MAC_LEN);
        return true;
    }
    if (!view->ip_version)
        return false;
    const uint8_t *to = frame + view->l3_off + (view->ip_version == 4 ? 16 : 24);
    if (view->ip_version == 4 && to[0] >> 4 == 14)
        memcpy(out, (uint8_t[]){0x01, 0x00, 0x5e, to[1] & 0x7f, to[2], to[3]}, WN_MAC_LEN);
    else if (view->ip_version == 6 && to[0] == 0xff)
        memcpy(out, (uint8_t[]){0x33, 0x33, to[12], to[13], to[14], to[15]}, WN_MAC_LEN);
    else
        return false;
    return true;
}

static void read_arp(const uint8_t *arp, uint32_t len, wn_group_frame *out)
{
    static const uint8_t ipv4_on_ethernet[] = {0, 1, 0x08, 0x00, 6, 4};
    if (len < ARP_LEN || memcmp(arp, ipv4_on_ethernet, sizeof ipv4_on_ethernet) != 0)
        return;
    const uint8_t *sender = arp + 14, *target = arp + 24;
    if (!wn_get32(sender))
        return; /* An ARP probe, which detects duplicate addresses, must reach all hosts. */
    out->sender = wn_addr_of_ipv4(wn_load_u32(sender));
    out->target = wn_addr_of_ipv4(wn_load_u32(target));
    out->is_request = wn_get16(arp + 6) == ARP_REQUEST && memcmp(sender, target, 4) != 0;
}

static void read_discovery(const uint8_t *frame, const wn_view *view, wn_group_frame *out)
{
    if (view->l4_proto != IPPROTO_ICMPV6 || view->flags & (WN_VIEW_EXT | WN_VIEW_LATER) ||
        view->l3_off + view->ip_len - view->l4_off < DISCOVERY_LEN)
        return;
    const uint8_t *icmp = frame + view->l4_off;
    out->target = ipv6_at(icmp + 8);
    if (icmp[0] == SOLICITATION) {
        out->sender = ipv6_at(frame + view->l3_off + 8);
        /* A solicitation without a source address detects duplicate addresses, and must reach all hosts. */
        out->is_request = wn_addr_is_set(&out->sender);
    } else if (icmp[0] == ADVERTISEMENT) {
        out->sender = out->target;
    }
}

void wn_classify(const uint8_t *frame, uint32_t len, wn_group_frame *out)
{
    wn_view view;
    uint8_t mac[WN_MAC_LEN];
    *out = (wn_group_frame){0};
    /* A frame can be directed only if it is untagged, and a receiver can restore its destination from the packet. */
    if (wn_frame_parse(frame, len, &view) != WN_OK || view.vlan_tags || !wn_group_mac(frame, &view, mac) ||
        memcmp(frame, mac, WN_MAC_LEN) != 0)
        return;
    if (view.ethertype == WN_TYPE_ARP)
        read_arp(frame + view.l3_off, len - view.l3_off, out);
    else if (view.ip_version == 6)
        read_discovery(frame, &view, out);
}
