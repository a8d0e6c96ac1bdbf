/* fragment.c - splits an IP packet into fragments, for a link with a smaller MTU.
 *
 * With T = length of the packet, h = length of the headers that each piece repeats, and s = (mtu - h)
 * rounded down to a multiple of 8, each piece has s bytes of payload and the last one the rest:
 *
 *     packet   | h | s bytes | s bytes | rest |
 *     pieces   | h'| s bytes |
 *              | h'| s bytes |
 *              | h'| rest |
 *
 * IPv4: h is the header, options included. MF is set on all pieces except the last, which keeps the packet's own
 * flags, so that a middle fragment can be fragmented again. DF is kept, so that the receiver reassembles the
 * packet that was sent. The identification of an unfragmented packet with DF has no meaning (RFC 6864 4.1), so it
 * is replaced. Weave copies all options, although RFC 791 3.1 keeps only those with the "copied" bit. We do the
 * same, so that the bytes are equal. Where Weave would loop or crash, the result is WN_ERR_RANGE.
 *
 * IPv6: h is the header with all extension headers up to the fragment header, which is added if the packet has
 * none (RFC 8200 4.5). By the RFC routers do not fragment. We do it for packets for which no ICMP error is allowed.
 *
 * Ethernet padding after T is removed; pieces shorter than 60 bytes are padded again.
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
    plan->word = wn_get16(ip + 6);
    plan->id = wn_get16(ip + 4);
    return view->ip_len < wn_get16(ip + 2) ? WN_ERR_RANGE : WN_OK;
}

static int plan_ip6(wn_fragments *plan, const uint8_t *ip, const wn_view *view, uint32_t number)
{
    uint32_t at = IP6_LEN;
    plan->next_field = 6;
    plan->id = number;
    if (view->ip_len < IP6_LEN + wn_get16(ip + 4)) {
        return WN_ERR_RANGE;
    }
    for (;;) {
        const uint8_t next = ip[plan->next_field];
        const uint32_t left = view->ip_len - at;
        if (next == PROTO_FRAGMENT && left >= IP6_FRAGMENT_LEN) {
            plan->old_fragment = IP6_FRAGMENT_LEN;
            plan->word = wn_get16(ip + at + 2);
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

int wn_fragments_plan(wn_fragments *plan, const uint8_t *frame, const wn_view *view, uint32_t mtu, uint32_t number)
{
    const uint8_t *ip = frame + view->l3_off;
    *plan = (wn_fragments){.frame = frame, .l3_off = view->l3_off, .version = view->ip_version};
    if (view->ip_version == 0 || view->ip_len > IP_TOTAL_MAX + (view->ip_version == 6 ? IP6_LEN : 0)) {
        return WN_ERR_RANGE;
    }
    const int result = view->ip_version == 4 ? plan_ip4(plan, ip, view) : plan_ip6(plan, ip, view, number);
    if (result != WN_OK) {
        return result;
    }
    if (view->ip_len <= mtu) {
        plan->old_fragment = 0;
        plan->payload = plan->step = view->ip_len - plan->header;
        plan->pieces = 1;
        return WN_OK;
    }
    if (view->ip_version == 4 && (plan->word & (IP4_DF | IP4_MF | IP4_OFFSET)) == IP4_DF) {
        plan->id = number;
    }
    const uint32_t headers = plan->header + (view->ip_version == 6 ? IP6_FRAGMENT_LEN : 0);
    if (mtu < headers + 8 || plan->l3_off + headers > WN_FRAGMENT_HEADERS_MAX) {
        return WN_ERR_RANGE;
    }
    plan->payload = view->ip_len - plan->header - plan->old_fragment;
    plan->step = (mtu - headers) & ~7u;
    plan->pieces = (plan->payload + plan->step - 1) / plan->step;
    const uint32_t offset = view->ip_version == 4 ? plan->word & IP4_OFFSET : plan->word >> 3;
    return offset + (plan->pieces - 1) * (plan->step / 8) > IP4_OFFSET ? WN_ERR_RANGE : WN_OK;
}

/* Return the number of payload bytes in piece `index`; *at is the offset of the first. */
static uint32_t share(const wn_fragments *plan, uint32_t index, uint32_t *at)
{
    *at = index * plan->step;
    const uint32_t left = plan->payload - *at;
    return left < plan->step ? left : plan->step;
}

/* Set the header of a piece that has `take` bytes of payload from offset `at` on. */
static void put_ip4(const wn_fragments *plan, uint8_t *ip, uint32_t at, uint32_t take)
{
    uint16_t word = (uint16_t)(plan->word + at / 8);
    if (at + take < plan->payload) {
        word = (uint16_t)(word | IP4_MF);
    }
    wn_put16(ip + 2, (uint16_t)(plan->header + take));
    wn_put16(ip + 4, (uint16_t)plan->id);
    wn_put16(ip + 6, word);
    wn_ip4_set_csum(ip, plan->header);
}

/* The same for IPv6; return the length of the fragment header. */
static uint32_t put_ip6(const wn_fragments *plan, uint8_t *ip, uint32_t at, uint32_t take)
{
    const uint8_t *packet = plan->frame + plan->l3_off;
    uint8_t *fragment = ip + plan->header;
    uint16_t word = (uint16_t)(plan->word + at); /* the offset is in units of 8, above three bits of flags */
    if (at + take < plan->payload) {
        word = (uint16_t)(word | IP6_MORE);
    }
    wn_put16(ip + 4, (uint16_t)(plan->header - IP6_LEN + IP6_FRAGMENT_LEN + take));
    fragment[0] = plan->old_fragment ? packet[plan->header] : packet[plan->next_field];
    fragment[1] = 0;
    wn_put16(fragment + 2, word);
    wn_put32(fragment + 4, plan->id);
    ip[plan->next_field] = PROTO_FRAGMENT;
    return IP6_FRAGMENT_LEN;
}

uint32_t wn_fragments_head(const wn_fragments *plan, uint32_t index, uint8_t *out, const uint8_t **payload,
                           uint32_t *payload_len)
{
    uint32_t at = 0;
    const uint32_t take = share(plan, index, &at);
    uint32_t len = plan->l3_off + plan->header;
    uint8_t *ip = out + plan->l3_off;
    memcpy(out, plan->frame, len);
    *payload = plan->frame + len + plan->old_fragment + at;
    *payload_len = take;
    if (plan->version == 4 && (plan->pieces > 1 || wn_get16(ip + 2) == 0)) {
        put_ip4(plan, ip, at, take);
    } else if (plan->version == 6 && plan->pieces > 1) {
        len += put_ip6(plan, ip, at, take);
    } /* else the packet fits and stays unchanged, even with a wrong checksum */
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

/* Plan fragments exactly as Weave does: only of untagged IPv4 packets without DF. */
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
    const uint32_t used = plan.l3_off + plan.header + share(&plan, (uint32_t)index, &at);
    if ((used < FRAME_MIN ? FRAME_MIN : used) > cap) {
        return WN_ERR_RANGE;
    }
    return (int)wn_fragments_build(&plan, (uint32_t)index, out);
}
