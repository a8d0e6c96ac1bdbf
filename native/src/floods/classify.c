/* classify.c - parses broadcast and multicast frames: ARP, neighbour discovery, IGMP, MLD and multicast data.
 *
 * A malformed or unusual frame is classified as WN_GROUP_OTHER, and is therefore flooded. Checksums are not verified
 * here; that is left to the frame's receivers.
 *
 * Ref: RFC 826, RFC 5227 (ARP); RFC 4861 4.3, 4.4; RFC 2236, RFC 3376 4.2 (IGMP); RFC 2710, RFC 3810 5.2 (MLD).
 */
#include "floods.h"
#include "packets/bytes.h"

#define ARP_LEN 28u
#define DISCOVERY_LEN 24u
#define REPORT_HEAD_LEN 8u
enum { ARP_REQUEST = 1 };
enum { IGMP_V1_REPORT = 0x12, IGMP_V2_REPORT = 0x16, IGMP_LEAVE = 0x17, IGMP_V3_REPORT = 0x22 };
enum { MLD_QUERY = 130, MLD_V1_REPORT = 131, MLD_DONE = 132, MLD_V2_REPORT = 143, ROUTER_ADVERTISED = 151 };
enum { SOLICITATION = 135, ADVERTISEMENT = 136 };
enum { IS_INCLUDE = 1, TO_INCLUDE = 3, BLOCK_SOURCES = 6 };

static wn_addr addr_at(const uint8_t *at, uint8_t len)
{
    wn_addr addr;
    if (len == 4)
        return wn_addr_of_ipv4(wn_load_u32(at));
    memcpy(&addr, at, sizeof addr);
    return addr;
}

/* Return true for a multicast address that is not link-local: outside of 224.0.0.0/24, or above IPv6's link scope. */
static bool is_beyond_link(const uint8_t *group, uint8_t len)
{
    if (len == 4)
        return group[0] >> 4 == 14 && wn_get32(group) >> 8 != 0xe00000u;
    return group[0] == 0xff && (group[1] & 15) > 2;
}

static const uint8_t *destination_of(const uint8_t *frame, const wn_view *view)
{
    return frame + view->l3_off + (view->ip_version == 4 ? 16 : 24);
}

bool wn_group_mac(const uint8_t *frame, const wn_view *view, uint8_t out[WN_MAC_LEN])
{
    if (view->ethertype == WN_TYPE_ARP) {
        memset(out, 0xff, WN_MAC_LEN);
        return true;
    }
    if (!view->ip_version)
        return false;
    const uint8_t *to = destination_of(frame, view);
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
    out->sender = addr_at(sender, 4);
    out->target = addr_at(target, 4);
    if (wn_get16(arp + 6) == ARP_REQUEST && memcmp(sender, target, 4) != 0)
        out->kind = WN_GROUP_REQUEST;
}

/* Return true if `addr` is the IPv6 link-local address that EUI-64 derives from a MAC address. */
static bool is_link_local_of(const uint8_t *addr, const uint8_t *mac)
{
    const uint8_t expected[16] = {0xfe, 0x80, [8] = mac[0] ^ 2, mac[1], mac[2], 0xff, 0xfe, mac[3], mac[4], mac[5]};
    return memcmp(addr, expected, sizeof expected) == 0;
}

static void read_discovery(const uint8_t *frame, const wn_view *view, const uint8_t *icmp, wn_group_frame *out)
{
    const wn_addr source = addr_at(frame + view->l3_off + 8, 16);
    out->target = addr_at(icmp + 8, 16);
    if (icmp[0] == SOLICITATION && wn_addr_is_set(&source)) {
        out->kind = WN_GROUP_REQUEST;
        out->sender = source;
    } else if (is_link_local_of(icmp + 8, frame + WN_MAC_LEN)) {
        out->kind = WN_GROUP_OWN_LINK;
    } else if (icmp[0] == ADVERTISEMENT) {
        out->sender = out->target;
    }
}

static uint8_t kind_of_igmp(uint8_t type)
{
    if (type == IGMP_V1_REPORT || type == IGMP_V2_REPORT || type == IGMP_LEAVE)
        return WN_GROUP_OLD_REPORT;
    return type == IGMP_V3_REPORT ? WN_GROUP_REPORT : WN_GROUP_ROUTER;
}

/* Return the kind of an ICMPv6 message of MLD or of multicast router discovery (RFC 4286); else WN_GROUP_OTHER. */
static uint8_t kind_of_mld(uint8_t type)
{
    if (type == MLD_V1_REPORT || type == MLD_DONE)
        return WN_GROUP_OLD_REPORT;
    if (type == MLD_QUERY || type == ROUTER_ADVERTISED)
        return WN_GROUP_ROUTER;
    return type == MLD_V2_REPORT ? WN_GROUP_REPORT : WN_GROUP_OTHER;
}

static void read_ip(const uint8_t *frame, const wn_view *view, wn_group_frame *out)
{
    const uint8_t *body = frame + view->l4_off;
    const uint32_t len = view->flags & WN_VIEW_LATER ? 0 : view->l3_off + view->ip_len - view->l4_off;
    const bool icmp6 = view->ip_version == 6 && view->l4_proto == IPPROTO_ICMPV6;
    out->addr_len = view->ip_version == 4 ? 4 : 16;
    if (icmp6 && len >= DISCOVERY_LEN && (body[0] == SOLICITATION || body[0] == ADVERTISEMENT)) {
        if (!(view->flags & WN_VIEW_EXT))
            read_discovery(frame, view, body, out);
        return;
    }
    if (view->l4_proto == IPPROTO_PIM)
        out->kind = WN_GROUP_ROUTER;
    else if (len && view->ip_version == 4 && view->l4_proto == IPPROTO_IGMP)
        out->kind = kind_of_igmp(body[0]);
    else if (len && icmp6)
        out->kind = kind_of_mld(body[0]);
    if (out->kind == WN_GROUP_REPORT || out->kind == WN_GROUP_OLD_REPORT) {
        out->report = body;
        out->report_len = len;
    } else if (out->kind == WN_GROUP_OTHER && is_beyond_link(destination_of(frame, view), out->addr_len)) {
        out->kind = WN_GROUP_DATA;
        out->target = addr_at(destination_of(frame, view), out->addr_len);
    }
}

void wn_classify(const uint8_t *frame, uint32_t len, wn_group_frame *out)
{
    wn_view view;
    uint8_t mac[WN_MAC_LEN];
    *out = (wn_group_frame){.kind = WN_GROUP_OTHER};
    if (wn_frame_parse(frame, len, &view) != WN_OK || !wn_group_mac(frame, &view, mac))
        return;
    out->directable = !view.vlan_tags && memcmp(frame, mac, WN_MAC_LEN) == 0;
    if (view.ip_version)
        read_ip(frame, &view, out);
    else
        read_arp(frame + view.l3_off, len - view.l3_off, out);
}

static void visit_group(const uint8_t *group, uint8_t len, bool listens, wn_report_visit *visit, void *context)
{
    if (is_beyond_link(group, len))
        visit(context, wn_get32(group + len - 4), listens);
}

void wn_report_groups(const wn_group_frame *report, wn_report_visit *visit, void *context)
{
    const uint8_t *data = report->report, addr_len = report->addr_len;
    const uint32_t len = report->report_len;
    if (len < REPORT_HEAD_LEN)
        return;
    if (report->kind == WN_GROUP_OLD_REPORT) {
        const uint32_t at = addr_len == 4 ? 4 : REPORT_HEAD_LEN;
        if (at + addr_len <= len)
            visit_group(data + at, addr_len, data[0] != IGMP_LEAVE && data[0] != MLD_DONE, visit, context);
        return;
    }
    uint32_t at = REPORT_HEAD_LEN;
    for (uint32_t left = wn_get16(data + 6); left && at + 4 + addr_len <= len; left--) {
        const uint8_t *record = data + at;
        const uint32_t sources = wn_get16(record + 2);
        /* A listener that blocks sources may have none left. Treat that as a leave; the next query verifies it. */
        const bool leaves =
            record[0] == BLOCK_SOURCES || (!sources && (record[0] == IS_INCLUDE || record[0] == TO_INCLUDE));
        visit_group(record + 4, addr_len, !leaves, visit, context);
        at += 4 + (1 + sources) * addr_len + 4u * record[1];
    }
}
