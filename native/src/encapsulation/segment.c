/* segment.c - splits a TCP or UDP super-frame into the segments that the sender's network stack would have sent.
 *
 * The kernel delivers up to 64 KiB under one set of headers, with a partial checksum (TSO, USO). Each segment gets a
 * copy of the headers with its own length, IPv4 ID, sequence number, flags and complete checksums. The payload is not
 * copied. All segments between the first and the last differ only in the *varying* fields: ID, sequence number and
 * checksums. So the other fields are written and summed only once.
 *
 *   TCP: only the last segment has FIN and PSH, and only the first has CWR (RFC 3168 6.1.2, as in Linux TSO).
 *   UDP: every segment is a separate datagram (UDP_SEGMENT).
 */
#include "packets/checksum.h"
#include "stages.h"

/* Partial sums for the IPv4 header checksum and for the TCP or UDP checksum. */
typedef struct sums {
    uint32_t ip, l4;
} sums;

/* Check a super-frame and plan its segments. Return WN_OK, or WN_ERR_RANGE if the virtio header does not match the
 * frame, or if there are too many segments or header bytes. wn_segments_limit may shorten the segments afterwards. */
int wn_segments_plan(wn_segments *plan, const wn_frame *frame, const wn_view *view)
{
    uint8_t type = frame->vnet.gso_type & (uint8_t)~WN_GSO_ECN;
    uint8_t proto = type == WN_GSO_UDP_L4 ? IPPROTO_UDP : IPPROTO_TCP;
    if (!(view->flags & WN_VIEW_L4) || (view->flags & WN_VIEW_FRAGMENT) || view->l4_proto != proto)
        return WN_ERR_RANGE;
    if ((type == WN_GSO_TCPV4 && view->ip_version != 4) || (type == WN_GSO_TCPV6 && view->ip_version != 6))
        return WN_ERR_RANGE;
    if (type != WN_GSO_TCPV4 && type != WN_GSO_TCPV6 && type != WN_GSO_UDP_L4)
        return WN_ERR_RANGE;
    if (frame->vnet.gso_size == 0 || view->payload_off >= frame->len || view->l3_off + view->ip_len != frame->len)
        return WN_ERR_RANGE;
    *plan = (wn_segments){.frame = frame->data,
                          .view = *view,
                          .header_len = view->payload_off,
                          .payload_len = frame->len - view->payload_off,
                          .gso_size = frame->vnet.gso_size,
                          .id = wn_get16(frame->data + view->l3_off + 4),
                          .seq = wn_get32(frame->data + view->l4_off + 4)};
    plan->n_segments = (plan->payload_len + plan->gso_size - 1) / plan->gso_size;
    if (plan->n_segments > WN_SEGMENTS_MAX || plan->header_len > WN_SEGMENT_HEADERS_MAX)
        return WN_ERR_RANGE;
    return WN_OK;
}

/* Limit the segments to `gso_size` bytes of payload. This has no effect on UDP, whose datagrams must
 * keep their length. */
void wn_segments_limit(wn_segments *plan, uint32_t gso_size)
{
    if (gso_size == 0 || gso_size >= plan->gso_size || plan->view.l4_proto != IPPROTO_TCP)
        return;
    plan->gso_size = gso_size;
    plan->n_segments = (plan->payload_len + gso_size - 1) / gso_size;
}

/* Set the varying fields in the headers of segment `index`, which has `len` bytes of payload. `shared` has the sums of
 * all other fields. */
static inline void set_varying_fields(const wn_segments *plan, uint32_t index, uint32_t len, sums shared,
                                      uint8_t *header)
{
    const uint32_t at = index * plan->gso_size;
    const uint8_t *payload = plan->frame + plan->header_len + at;
    uint8_t *ip = header + plan->view.l3_off, *l4 = header + plan->view.l4_off;
    if (plan->view.ip_version == 4) {
        const uint16_t id = (uint16_t)(plan->id + index);
        wn_put16(ip + 4, id);
        wn_put16(ip + 10, (uint16_t)~wn_csum_fold32(shared.ip + id));
    }
    if (plan->view.l4_proto == IPPROTO_TCP) {
        wn_put32(l4 + 4, plan->seq + at);
        wn_put16(l4 + 16, (uint16_t)~wn_csum_add(payload, len, shared.l4 + wn_csum_fold32(plan->seq + at)));
    } else {
        const uint16_t csum = (uint16_t)~wn_csum_add(payload, len, shared.l4);
        wn_put16(l4 + 6, csum ? csum : 0xffff);
    }
}

static uint32_t payload_len_of(const wn_segments *plan, uint32_t index)
{
    return index + 1 == plan->n_segments ? plan->payload_len - index * plan->gso_size : plan->gso_size;
}

/* Write the headers of segment `index` with zeros in the varying fields, and return the sums of these headers. */
static sums put_shared_fields(const wn_segments *plan, uint32_t index, uint8_t *header)
{
    const wn_view *view = &plan->view;
    const uint32_t len = plan->header_len + payload_len_of(plan, index), l4_len = len - view->l4_off;
    uint8_t *ip = header + view->l3_off, *l4 = header + view->l4_off;
    sums shared = {0};
    memcpy(header, plan->frame, plan->header_len);
    if (view->ip_version == 4) {
        wn_put16(ip + 2, (uint16_t)(len - view->l3_off));
        wn_put16(ip + 4, 0);
        wn_put16(ip + 10, 0);
        shared.ip = wn_csum_add(ip, view->l4_off - view->l3_off, 0);
        shared.l4 = wn_csum_pseudo4(ip + 12, view->l4_proto, l4_len);
    } else {
        wn_put16(ip + 4, (uint16_t)(len - view->l3_off - 40));
        shared.l4 = wn_csum_pseudo6(ip + 8, view->l4_proto, l4_len);
    }
    if (view->l4_proto == IPPROTO_TCP) {
        if (index + 1 < plan->n_segments)
            l4[13] &= (uint8_t)~(WN_TCP_FIN | WN_TCP_PSH);
        if (index > 0)
            l4[13] &= (uint8_t)~WN_TCP_CWR;
        wn_put32(l4 + 4, 0);
        wn_put16(l4 + 16, 0);
    } else {
        wn_put16(l4 + 4, (uint16_t)l4_len);
        wn_put16(l4 + 6, 0);
    }
    shared.l4 = wn_csum_add(l4, plan->header_len - view->l4_off, shared.l4);
    return shared;
}

/* Write segment `index` to `out` as a complete frame, and return its length. */
uint32_t wn_segments_build(const wn_segments *plan, uint32_t index, uint8_t *out)
{
    const uint32_t len = payload_len_of(plan, index);
    set_varying_fields(plan, index, len, put_shared_fields(plan, index, out), out);
    memcpy(out + plan->header_len, plan->frame + plan->header_len + index * plan->gso_size, len);
    return plan->header_len + len;
}

/* Add records for the segments `first` to `end` - 1, which differ only in the varying fields. */
static void pack_uniform(const wn_segments *planned, uint32_t first, uint32_t end, wn_batch *batch, wn_slot *slot,
                         const uint8_t *src, const uint8_t *dst)
{
    if (first >= end)
        return;
    const wn_segments plan = *planned; /* a local copy, which the compiler need not reload after each store */
    const uint32_t len = payload_len_of(&plan, first), head_len = WN_RECORD_LEN + plan.header_len;
    uint8_t template[WN_RECORD_LEN + WN_SEGMENT_HEADERS_MAX];
    wn_sleeve_put_record(template, src, dst, (uint16_t)(plan.header_len + len));
    const sums shared = put_shared_fields(planned, first, template + WN_RECORD_LEN);
    const wn_out_rec *rec = wn_pack_add_uniform(batch, slot, end - first, plan.header_len,
                                                plan.frame + plan.header_len + first * plan.gso_size, len);
    for (uint32_t i = first; i < end; i++, rec++) {
        uint8_t *record = memcpy(rec->p1, template, head_len);
        set_varying_fields(&plan, i, len, shared, record + WN_RECORD_LEN);
    }
}

/* Add a record for each segment to a send slot. The caller has checked with wn_pack_has_room. */
void wn_segments_pack(const wn_segments *plan, wn_batch *batch, wn_slot *slot, const uint8_t *src, const uint8_t *dst)
{
    const uint32_t last = plan->n_segments - 1;
    const bool has_cwr = plan->view.l4_proto == IPPROTO_TCP && (plan->frame[plan->view.l4_off + 13] & WN_TCP_CWR);
    const uint32_t first_plain = has_cwr && last > 0;
    pack_uniform(plan, 0, first_plain, batch, slot, src, dst);
    pack_uniform(plan, first_plain, last, batch, slot, src, dst);
    pack_uniform(plan, last, plan->n_segments, batch, slot, src, dst);
}
