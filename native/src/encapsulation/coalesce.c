/* coalesce.c - coalesces frames for the bridge into super-frames, without losing information.
 *
 * A super-frame is a GSO packet. The frames that form one are a group. A group follows the rules of the kernel's GRO:
 *
 *   - The frames belong to one flow, and have equal lengths except for a shorter last one.
 *   - The resulting IP packet has at most 65535 bytes.
 *   - TCP: the sequence numbers are consecutive; acknowledgement, window and options are equal; and the only flag is
 *     ACK, except that PSH ends a group.
 *   - UDP: there are at most 64 datagrams (USO), and no VLAN tags.
 *
 * Every checksum in a group is verified. The super-frame then gets NEEDS_CSUM with the sum of the pseudo header. A
 * single frame is written unchanged, and the kernel verifies it as usual. A frame that cannot be appended closes its
 * flow's group, so the order within a flow is kept. Only GSO types that the port accepts are made.
 */
#include "inject.h"
#include "prediction.h"
#include "stages.h"

#define FLOWS 64u
#define IP_MAX 65535u
#define UDP_GROUP_MAX 64u
#define TCP_GROUP_MAX (WN_IOV_PER_MSG - 2u) /* one writev has an iovec for the virtio header and for each frame */

typedef struct group {
    wn_frame *first;
    wn_frame *last;
    wn_view view;
    uint32_t segment; /* payload bytes of the first frame */
    uint32_t ip_len;
    uint32_t count;
    uint32_t next_seq;
    uint16_t next_id;
    bool closed;
} group;

static bool verify(wn_frame *frame, const wn_view *view)
{
    frame->is_verified = frame->is_verified || wn_checksums_right(frame->data, view);
    return frame->is_verified;
}

static uint32_t payload_of(const wn_view *view) { return view->ip_len - (view->payload_off - view->l3_off); }

/* Return the WN_COALESCE_ bit of the super-frames that a TCP or UDP packet may be part of. */
static uint32_t gso_type_of(const wn_view *view)
{
    const uint32_t gso_type = view->l4_proto == IPPROTO_UDP ? WN_COALESCE_UDP4 : WN_COALESCE_TCP4;
    return view->ip_version == 6 ? gso_type << 1 : gso_type;
}

bool wn_can_coalesce(const wn_frame *frame, const wn_view *view)
{
    if (!(view->flags & WN_VIEW_L4) || (view->flags & (WN_VIEW_FRAGMENT | WN_VIEW_EXT)) || frame->flood ||
        frame->relay || frame->fragment || payload_of(view) == 0)
        return false;
    /* Bytes after the IP packet (Ethernet padding) would end up inside the super-frame. */
    if (view->l3_off + view->ip_len != frame->len)
        return false;
    const uint8_t *l4 = frame->data + view->l4_off;
    if (view->l4_proto == IPPROTO_TCP)
        return (l4[13] & (uint8_t)~WN_TCP_PSH) == WN_TCP_ACK && (l4[12] & 0x0f) == 0;
    return view->l4_proto == IPPROTO_UDP && !view->vlan_tags && wn_get16(l4 + 6) != 0 &&
           wn_get16(l4 + 4) == 8 + payload_of(view);
}

/* Return the number of frames that may still be added to a group. */
static uint32_t frames_left(const group *g)
{
    return g->closed ? 0 : (g->view.l4_proto == IPPROTO_UDP ? UDP_GROUP_MAX : TCP_GROUP_MAX) - g->count;
}

static bool same_ip(const group *g, const uint8_t *a, const uint8_t *b)
{
    if (g->view.ip_version == 6)
        return memcmp(a, b, 4) == 0 && memcmp(a + 6, b + 6, 34) == 0;
    if (memcmp(a, b, 2) != 0 || memcmp(a + 6, b + 6, 4) != 0 || memcmp(a + 12, b + 12, 8) != 0)
        return false;
    bool df = (a[6] & 0x40) != 0;
    return df || wn_get16(b + 4) == g->next_id;
}

static bool follows(const group *g, const wn_frame *frame, const wn_view *view)
{
    if (!frames_left(g) || view->ip_version != g->view.ip_version || view->l4_proto != g->view.l4_proto ||
        view->l4_off != g->view.l4_off || view->payload_off != g->view.payload_off)
        return false;
    const uint8_t *a = g->first->data;
    const uint8_t *b = frame->data;
    uint32_t len = payload_of(view);
    if (len > g->segment || g->ip_len + len > IP_MAX || memcmp(a, b, view->l3_off) != 0 ||
        !same_ip(g, a + view->l3_off, b + view->l3_off))
        return false;
    a += view->l4_off;
    b += view->l4_off;
    if (memcmp(a, b, 4) != 0)
        return false;
    if (view->l4_proto == IPPROTO_UDP)
        return true;
    uint32_t header = view->payload_off - view->l4_off;
    return wn_get32(b + 4) == g->next_seq && memcmp(a + 8, b + 8, 5) == 0 && memcmp(a + 14, b + 14, 2) == 0 &&
           memcmp(a + 18, b + 18, header - 18) == 0;
}

/* Set the values that the next frame must have, or close the group if no frame may follow. */
static void advance(group *g, const wn_frame *frame, const wn_view *view)
{
    uint32_t len = payload_of(view);
    const uint8_t *l4 = frame->data + view->l4_off;
    if (view->ip_version == 4)
        g->next_id = (uint16_t)(wn_get16(frame->data + view->l3_off + 4) + 1);
    if (len < g->segment)
        g->closed = true;
    if (view->l4_proto == IPPROTO_TCP) {
        g->next_seq = wn_get32(l4 + 4) + len;
        if (l4[13] & WN_TCP_PSH)
            g->closed = true;
    }
}

static void open_group(group *g, wn_frame *frame, const wn_view *view)
{
    *g = (group){
        .first = frame, .last = frame, .view = *view, .segment = payload_of(view), .ip_len = view->ip_len, .count = 1};
    frame->next = -1;
    advance(g, frame, view);
}

/* Add `count` consecutive frames, which all have the same view, to a group. */
static void append(wn_batch *batch, group *g, wn_frame *frames, uint32_t count, const wn_view *view)
{
    int16_t index = (int16_t)(frames - batch->frames);
    g->last->next = index;
    g->last = frames + count - 1;
    for (wn_frame *frame = frames; frame < g->last; frame++)
        frame->next = ++index;
    g->last->next = -1;
    g->ip_len += count * payload_of(view);
    g->count += count;
    advance(g, g->last, view);
}

/* Return true if a group is open and the checksums of its first frame are correct. Otherwise, close the group. */
static bool verify_first(group *g)
{
    g->closed = g->closed || !verify(g->first, &g->view);
    return !g->closed;
}

/* Add a frame that wn_can_coalesce has accepted to a group. Return false if the frame does not continue the group. */
static bool try_append(wn_batch *batch, group *g, wn_frame *frame, const wn_view *view)
{
    if (!follows(g, frame, view) || !verify_first(g) || !verify(frame, view))
        return false;
    append(batch, g, frame, 1, view);
    return true;
}

/* Add the predicted frames (prediction.h) that follow a group's last frame, as many as fit. Return their number. */
static uint32_t append_predicted(wn_batch *batch, group *g)
{
    uint32_t count = wn_predicted_after(g->last, batch->frames + batch->n_frames, frames_left(g));
    if (count * g->segment > IP_MAX - g->ip_len)
        count = (IP_MAX - g->ip_len) / g->segment;
    if (count == 0 || !verify_first(g))
        return 0;
    append(batch, g, g->last + 1, count, &g->view);
    return count;
}

/* Turn the headers of the first frame into those of the super-frame. */
static void write_headers(const group *g, wn_vnet *vnet)
{
    const wn_view *view = &g->view;
    uint8_t *ip = g->first->data + view->l3_off;
    uint8_t *l4 = g->first->data + view->l4_off;
    uint32_t l4_len = g->ip_len - (view->l4_off - view->l3_off);
    uint32_t pseudo = 0;
    if (view->ip_version == 4) {
        wn_put16(ip + 2, (uint16_t)g->ip_len);
        wn_ip4_set_csum(ip, view->l4_off - view->l3_off);
        pseudo = wn_csum_pseudo4(ip + 12, view->l4_proto, l4_len);
    } else {
        wn_put16(ip + 4, (uint16_t)(g->ip_len - 40));
        pseudo = wn_csum_pseudo6(ip + 8, view->l4_proto, l4_len);
    }
    bool tcp = view->l4_proto == IPPROTO_TCP;
    if (tcp)
        l4[13] |= g->last->data[view->l4_off + 13] & WN_TCP_PSH;
    else
        wn_put16(l4 + 4, (uint16_t)l4_len);
    wn_put16(l4 + (tcp ? 16 : 6), wn_csum_fold(pseudo));
    vnet->flags = WN_VNET_NEEDS_CSUM;
    vnet->gso_type = !tcp ? WN_GSO_UDP_L4 : view->ip_version == 4 ? WN_GSO_TCPV4 : WN_GSO_TCPV6;
    vnet->hdr_len = (uint16_t)view->payload_off;
    vnet->gso_size = (uint16_t)g->segment;
    vnet->csum_start = (uint16_t)view->l4_off;
    vnet->csum_offset = tcp ? 16 : 6;
}

int wn_gso_type_index(const wn_vnet *vnet)
{
    switch (vnet->gso_type) {
    case WN_GSO_TCPV4:
        return 0;
    case WN_GSO_TCPV6:
        return 1;
    default: /* UDP: the IP header has no options, so its length shows the IP version */
        return vnet->csum_start == WN_ETH_LEN + 20 ? 2 : 3;
    }
}

void wn_uncoalesce(wn_frame *first, const wn_vnet *vnet)
{
    bool ip4 = wn_gso_type_index(vnet) % 2 == 0;
    uint8_t *l4 = first->data + vnet->csum_start;
    uint8_t *ip = l4 - (ip4 ? 20 : 40);
    uint32_t l4_len = (uint32_t)vnet->hdr_len - vnet->csum_start + vnet->gso_size;
    bool udp = vnet->gso_type == WN_GSO_UDP_L4;
    uint32_t sum = 0;
    if (ip4) {
        wn_put16(ip + 2, (uint16_t)(20 + l4_len));
        wn_ip4_set_csum(ip, 20);
        sum = wn_csum_pseudo4(ip + 12, ip[9], l4_len);
    } else {
        wn_put16(ip + 4, (uint16_t)l4_len);
        sum = wn_csum_pseudo6(ip + 8, ip[6], l4_len);
    }
    if (udp)
        wn_put16(l4 + 4, (uint16_t)l4_len);
    else
        l4[13] &= (uint8_t)~WN_TCP_PSH; /* PSH came from the last frame, since it ends a group */
    wn_put16(l4 + vnet->csum_offset, 0);
    uint16_t csum = (uint16_t)~wn_csum_fold(wn_csum_add(l4, l4_len, sum));
    wn_put16(l4 + vnet->csum_offset, udp && csum == 0 ? 0xffff : csum);
}

/* Make a group's injects (writes to the port). `n_reserved` is the number of later groups, which need one each. */
static void emit(wn_datapath *dp, wn_batch *batch, const group *g, uint32_t n_reserved)
{
    if (g->first->fragment) {
        wn_inject_fragments(dp, batch, g->first, n_reserved);
        return;
    }
    if (g->count == 1) {
        wn_inject_frame(batch, g->first);
        return;
    }
    wn_inject *inject = wn_inject_new(batch, g->count);
    inject->first = (int32_t)(g->first - batch->frames);
    write_headers(g, &inject->vnet);
    wn_put_iov(batch, g->first->data, g->first->len);
    const wn_frame *frames = batch->frames;
    const uint32_t headers = g->view.payload_off;
    struct iovec *iov = batch->iovs + batch->n_iovs;
    for (int32_t at = g->first->next; at >= 0; at = frames[at].next)
        *iov++ = (struct iovec){.iov_base = frames[at].data + headers, .iov_len = frames[at].len - headers};
    batch->n_iovs += g->count - 1;
    inject->n_iov = batch->n_iovs - inject->iov;
    inject->len = g->view.l3_off + g->ip_len;
    wn_count(dp, WN_C_COALESCED_FRAMES, g->count);
}

static uint32_t flow_of(const wn_frame *frame, const wn_view *view)
{
    uint32_t ports = wn_get32(frame->data + view->l4_off);
    /* The last four bytes of the destination IP address. The source address directly precedes that address. */
    const uint8_t *last_word = frame->data + view->l4_off - 4;
    uint32_t addrs = wn_get32(last_word) ^ wn_get32(last_word - (view->ip_version == 6 ? 16 : 4));
    return ((ports ^ addrs) * 0x9e3779b1u) >> 26; /* 0..FLOWS-1 */
}

int wn_coalesce(wn_datapath *dp, wn_batch *batch, uint32_t gso_types)
{
    static const uint16_t none = 0xffff;
    uint16_t flows[FLOWS];
    group groups[WN_FRAMES];
    uint32_t n_groups = 0;
    memset(flows, 0xff, sizeof flows);
    for (uint32_t i = 0; i < WN_COALESCE_TYPES; i++)
        if (!wn_offload_backoff_expired(&dp->coalesce_backoff[i]))
            gso_types &= ~(1u << i);
    batch->n_injects = 0;
    batch->n_iovs = 0;
    batch->hdr_used = 0;
    for (uint32_t i = 0; i < batch->n_frames; i++) {
        wn_frame *frame = &batch->frames[i];
        wn_view view;
        if (!frame->deliver || wn_frame_parse(frame->data, frame->len, &view) != WN_OK)
            continue;
        group *open = NULL;
        uint32_t flow = FLOWS;
        if (gso_types && (view.flags & WN_VIEW_L4) && !(view.flags & WN_VIEW_EXT)) {
            flow = flow_of(frame, &view);
            if (flows[flow] != none)
                open = &groups[flows[flow]];
        } else if (gso_types && view.ip_version) {
            /* close all groups: fragments and packets with options may be of any flow */
            memset(flows, 0xff, sizeof flows);
        }
        const bool can_coalesce = flow < FLOWS && (gso_types & gso_type_of(&view)) && wn_can_coalesce(frame, &view);
        if (!can_coalesce || !open || !try_append(batch, open, frame, &view)) {
            if (flow < FLOWS)
                flows[flow] = can_coalesce ? (uint16_t)n_groups : none;
            open = &groups[n_groups++];
            open_group(open, frame, &view);
        }
        if (can_coalesce)
            i += append_predicted(batch, open);
    }
    for (uint32_t i = 0; i < n_groups; i++)
        emit(dp, batch, &groups[i], n_groups - i - 1);
    return (int)batch->n_injects;
}
