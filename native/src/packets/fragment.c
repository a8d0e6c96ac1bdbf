/* fragment.c - splits an IP packet into fragments, for a link with a smaller MTU.
 *
 * Let h be the length of the headers that each fragment repeats, and s be (mtu - h) rounded down to a multiple of 8.
 * Each fragment, called a piece in the code, has s bytes of payload. The last piece has the remainder:
 *
 *     packet   | h | s bytes | s bytes | remainder |
 *     pieces   | h'| s bytes |
 *              | h'| s bytes |
 *              | h'| remainder |
 *
 * For IPv4, the repeated header includes the options:
 *   - MF is set on all pieces except the last. The last piece keeps the packet's own MF bit, so that a packet which is
 *     already a fragment can be fragmented again.
 *   - DF is kept, so that the receiver reassembles exactly the packet that was sent.
 *   - An unfragmented packet with DF gets a new identification, because its own is meaningless (RFC 6864 4.1).
 *   - All options are copied, although RFC 791 3.1 copies only those with the "copied" bit. Weave Net does the same,
 *     and our output matches its bytes. For input on which Weave Net would loop or crash, the result is WN_ERR_RANGE.
 *
 * For IPv6, the repeated headers include all extension headers before the fragment header. A fragment header is added
 * if the packet has none (RFC 8200 4.5). The RFC does not let routers fragment. We fragment a packet anyway if no ICMP
 * error may be sent for it, or if the path to a neighbour has an MTU below IPv6's minimum of 1280.
 *
 * Ethernet padding after the end of the packet is removed. Frames shorter than 60 bytes are padded again.
 *
 * Ref: Weave Net 2.8 router/sleeve.go (fragment); docs/protocol/sleeve.md#ip-fragments. */
#include "bytes.h"
#include "too_big.h"

#define FRAME_MIN 60u
#define IP_TOTAL_MAX 65535u

#define IP4_DF 0x4000u
#define IP4_MF 0x2000u
#define IP4_OFFSET 0x1fffu

#define IP6_LEN 40u
#define IP6_FRAGMENT_LEN 8u
#define IP6_MORE 1u
#define IP6_EXT_UNIT 8u
#define PROTO_HOP_BY_HOP 0u
#define PROTO_ROUTING 43u
#define PROTO_FRAGMENT 44u
#define PROTO_DEST_OPTS 60u

static int plan_ip4(wn_fragments *plan, const uint8_t *ip, const wn_view *view)
{
    plan->header = view->l4_off - view->l3_off;
    plan->frag_off = wn_get16(ip + 6);
    plan->id = wn_get16(ip + 4);
    return view->ip_len < wn_get16(ip + 2) ? WN_ERR_RANGE : WN_OK;
}

static int plan_ip6(wn_fragments *plan, const uint8_t *ip, const wn_view *view, uint32_t new_id)
{
    uint32_t at = IP6_LEN;
    plan->next_field = 6;
    plan->id = new_id;
    if (view->ip_len < IP6_LEN + wn_get16(ip + 4)) {
        return WN_ERR_RANGE;
    }
    for (;;) {
        const uint8_t next = ip[plan->next_field];
        const uint32_t left = view->ip_len - at;
        if (next == PROTO_FRAGMENT && left >= IP6_FRAGMENT_LEN) {
            plan->old_fragment = IP6_FRAGMENT_LEN;
            plan->frag_off = wn_get16(ip + at + 2);
            plan->id = wn_get32(ip + at + 4);
        }
        if (next != PROTO_HOP_BY_HOP && next != PROTO_ROUTING && next != PROTO_DEST_OPTS) {
            break;
        }
        const uint32_t size = left < IP6_EXT_UNIT ? IP6_EXT_UNIT : (ip[at + 1] + 1u) * IP6_EXT_UNIT;
        if (size > left) {
            return WN_ERR_RANGE;
        }
        plan->next_field = at;
        at += size;
    }
    plan->header = at;
    return WN_OK;
}

int wn_fragments_plan(wn_fragments *plan, const uint8_t *frame, const wn_view *view, uint32_t mtu, uint32_t new_id)
{
    const uint8_t *ip = frame + view->l3_off;
    *plan = (wn_fragments){.frame = frame, .l3_off = view->l3_off, .version = view->ip_version};
    if (view->ip_version == 0 || view->ip_len > IP_TOTAL_MAX + (view->ip_version == 6 ? IP6_LEN : 0)) {
        return WN_ERR_RANGE;
    }
    const int result = view->ip_version == 4 ? plan_ip4(plan, ip, view) : plan_ip6(plan, ip, view, new_id);
    if (result != WN_OK) {
        return result;
    }
    if (view->ip_len <= mtu) {
        plan->old_fragment = 0;
        plan->payload = plan->step = view->ip_len - plan->header;
        plan->pieces = 1;
        return WN_OK;
    }
    if (view->ip_version == 4 && (plan->frag_off & (IP4_DF | IP4_MF | IP4_OFFSET)) == IP4_DF) {
        plan->id = new_id;
    }
    const uint32_t headers = plan->header + (view->ip_version == 6 ? IP6_FRAGMENT_LEN : 0);
    if (mtu < headers + 8 || plan->l3_off + headers > WN_FRAGMENT_HEADERS_MAX) {
        return WN_ERR_RANGE;
    }
    plan->payload = view->ip_len - plan->header - plan->old_fragment;
    plan->step = (mtu - headers) & ~7u;
    plan->pieces = (plan->payload + plan->step - 1) / plan->step;
    const uint32_t offset = view->ip_version == 4 ? plan->frag_off & IP4_OFFSET : plan->frag_off >> 3;
    return offset + (plan->pieces - 1) * (plan->step / 8) > IP4_OFFSET ? WN_ERR_RANGE : WN_OK;
}

/* Return the number of payload bytes in piece `index`, and set *at to their offset in the packet's payload. */
static uint32_t piece_payload_len(const wn_fragments *plan, uint32_t index, uint32_t *at)
{
    *at = index * plan->step;
    const uint32_t left = plan->payload - *at;
    return left < plan->step ? left : plan->step;
}

/* Update the IPv4 header of a piece that has `piece_len` bytes of payload, starting at offset `at`. */
static void put_ip4(const wn_fragments *plan, uint8_t *ip, uint32_t at, uint32_t piece_len)
{
    uint16_t frag_off = (uint16_t)(plan->frag_off + at / 8);
    if (at + piece_len < plan->payload) {
        frag_off = (uint16_t)(frag_off | IP4_MF);
    }
    wn_put16(ip + 2, (uint16_t)(plan->header + piece_len));
    wn_put16(ip + 4, (uint16_t)plan->id);
    wn_put16(ip + 6, frag_off);
    wn_ip4_set_csum(ip, plan->header);
}

/* Update the IPv6 header of such a piece, and write its fragment header. Return the fragment header's length. */
static uint32_t put_ip6(const wn_fragments *plan, uint8_t *ip, uint32_t at, uint32_t piece_len)
{
    const uint8_t *packet = plan->frame + plan->l3_off;
    uint8_t *fragment = ip + plan->header;
    /* The field has the offset in units of 8 bytes, shifted left by three bits, so a byte offset can be added to it. */
    uint16_t frag_off = (uint16_t)(plan->frag_off + at);
    if (at + piece_len < plan->payload) {
        frag_off = (uint16_t)(frag_off | IP6_MORE);
    }
    wn_put16(ip + 4, (uint16_t)(plan->header - IP6_LEN + IP6_FRAGMENT_LEN + piece_len));
    fragment[0] = plan->old_fragment ? packet[plan->header] : packet[plan->next_field];
    fragment[1] = 0;
    wn_put16(fragment + 2, frag_off);
    wn_put32(fragment + 4, plan->id);
    ip[plan->next_field] = PROTO_FRAGMENT;
    return IP6_FRAGMENT_LEN;
}

uint32_t wn_fragments_head(const wn_fragments *plan, uint32_t index, uint8_t *out, const uint8_t **payload,
                           uint32_t *payload_len)
{
    uint32_t at = 0;
    const uint32_t piece_len = piece_payload_len(plan, index, &at);
    uint32_t len = plan->l3_off + plan->header;
    uint8_t *ip = out + plan->l3_off;
    memcpy(out, plan->frame, len);
    *payload = plan->frame + len + plan->old_fragment + at;
    *payload_len = piece_len;
    if (plan->version == 4 && (plan->pieces > 1 || wn_get16(ip + 2) == 0)) {
        put_ip4(plan, ip, at, piece_len);
    } else if (plan->version == 6 && plan->pieces > 1) {
        len += put_ip6(plan, ip, at, piece_len);
    } /* Otherwise the packet fits. It stays unchanged, even if its checksum is wrong. */
    return len;
}

uint32_t wn_fragments_build(const wn_fragments *plan, uint32_t index, uint8_t *out)
{
    const uint8_t *payload = NULL;
    uint32_t payload_len = 0;
    const uint32_t head = wn_fragments_head(plan, index, out, &payload, &payload_len);
    const uint32_t used = head + payload_len;
    const uint32_t frame_len = used < FRAME_MIN ? FRAME_MIN : used;
    memcpy(out + head, payload, payload_len);
    memset(out + used, 0, frame_len - used);
    return frame_len;
}

/* Plan the fragments exactly as Weave Net does, which fragments only untagged IPv4 packets without DF. */
static int plan_weave(wn_fragments *plan, const uint8_t *frame, size_t len, uint16_t mtu)
{
    wn_view view;
    if (wn_frame_parse(frame, len, &view) != WN_OK || (view.flags & WN_VIEW_IPV4) == 0) {
        return WN_ERR_RANGE;
    }
    const int result = wn_fragments_plan(plan, frame, &view, mtu, 0);
    return result == WN_OK && plan->pieces > 1 && (view.flags & WN_VIEW_DF) != 0 ? WN_ERR_RANGE : result;
}

int wn_ip4_fragment_count(const uint8_t *frame, size_t len, uint16_t mtu)
{
    wn_fragments plan;
    const int result = plan_weave(&plan, frame, len, mtu);
    return result == WN_OK ? (int)plan.pieces : result;
}

int wn_ip4_fragment_build(const uint8_t *frame, size_t len, uint16_t mtu, int index, uint8_t *out, size_t cap)
{
    wn_fragments plan;
    const int result = plan_weave(&plan, frame, len, mtu);
    if (result != WN_OK) {
        return result;
    }
    if (index < 0 || (uint32_t)index >= plan.pieces) {
        return WN_ERR_RANGE;
    }
    uint32_t at = 0;
    const uint32_t used = plan.l3_off + plan.header + piece_payload_len(&plan, (uint32_t)index, &at);
    if ((used < FRAME_MIN ? FRAME_MIN : used) > cap) {
        return WN_ERR_RANGE;
    }
    return (int)wn_fragments_build(&plan, (uint32_t)index, out);
}
