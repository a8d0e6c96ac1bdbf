/* segment.c - splits a TCP or UDP super-frame into the frames that the sender's stack would have sent.
 *
 * The kernel delivers up to 64 KiB under one set of headers, with a partial checksum (TSO, USO). Each
 * piece gets a copy of the headers with its own length, IPv4 ID, sequence number, flags and complete
 * checksums; the payload is not copied.
 *   TCP: FIN and PSH only on the last piece, CWR only on the first (RFC 3168 6.1.2, as Linux TSO).
 *   UDP: every piece is a separate datagram (UDP_SEGMENT).
 */
#include "packets/bytes.h"
#include "stages.h"

#define TCP_FIN 0x01
#define TCP_PSH 0x08
#define TCP_CWR 0x80

/* Check a super-frame and plan its pieces. WN_OK, or WN_ERR_RANGE when the virtio header does not match the
 * frame. wn_segments_limit may shorten the pieces afterwards. */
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
    uint32_t payload = frame->len - view->payload_off;
    plan->frame = frame;
    plan->view = *view;
    plan->gso_size = frame->vnet.gso_size;
    plan->header_len = view->payload_off;
    plan->pieces = (payload + plan->gso_size - 1) / plan->gso_size;
    if (plan->pieces > WN_SEGMENTS_MAX || plan->header_len > 512)
        return WN_ERR_RANGE;
    return WN_OK;
}

/* Limit the pieces to gso_size bytes of payload. This has no effect on UDP, whose datagrams must keep their length. */
void wn_segments_limit(wn_segments *plan, uint32_t gso_size)
{
    if (gso_size == 0 || gso_size >= plan->gso_size || plan->view.l4_proto != IPPROTO_TCP)
        return;
    uint32_t payload = plan->frame->len - plan->header_len;
    plan->gso_size = gso_size;
    plan->pieces = (payload + gso_size - 1) / gso_size;
}

static void set_tcp(const wn_segments *plan, uint32_t index, uint8_t *tcp, uint32_t sum, const uint8_t *payload,
                    uint32_t payload_len)
{
    uint32_t header = plan->header_len - plan->view.l4_off;
    wn_put32(tcp + 4, wn_get32(tcp + 4) + index * plan->gso_size);
    if (index + 1 < plan->pieces)
        tcp[13] &= (uint8_t)~(TCP_FIN | TCP_PSH);
    if (index > 0)
        tcp[13] &= (uint8_t)~TCP_CWR;
    wn_put16(tcp + 16, 0);
    sum = wn_csum_add(tcp, header, sum);
    sum = wn_csum_add(payload, payload_len, sum);
    wn_put16(tcp + 16, (uint16_t)~wn_csum_fold(sum));
}

static void set_udp(uint8_t *udp, uint32_t sum, const uint8_t *payload, uint32_t payload_len)
{
    wn_put16(udp + 4, (uint16_t)(8 + payload_len));
    wn_put16(udp + 6, 0);
    sum = wn_csum_add(udp, 8, sum);
    sum = wn_csum_add(payload, payload_len, sum);
    uint16_t csum = (uint16_t)~wn_csum_fold(sum);
    wn_put16(udp + 6, csum ? csum : 0xffff);
}

/* Write the headers of piece `index` to header (plan->header_len bytes); *payload points into the frame. */
void wn_segments_head(const wn_segments *plan, uint32_t index, uint8_t *header, const uint8_t **payload,
                      uint32_t *payload_len)
{
    const wn_view *view = &plan->view;
    uint32_t total = plan->frame->len - plan->header_len;
    uint32_t at = index * plan->gso_size;
    uint32_t len = total - at < plan->gso_size ? total - at : plan->gso_size;
    memcpy(header, plan->frame->data, plan->header_len);
    *payload = plan->frame->data + plan->header_len + at;
    *payload_len = len;
    uint8_t *ip = header + view->l3_off;
    uint32_t l4_len = plan->header_len - view->l4_off + len;
    uint32_t sum = 0;
    if (view->ip_version == 4) {
        wn_put16(ip + 2, (uint16_t)(plan->header_len - view->l3_off + len));
        wn_put16(ip + 4, (uint16_t)(wn_get16(ip + 4) + index));
        wn_ip4_set_csum(ip, view->l4_off - view->l3_off);
        sum = wn_csum_pseudo4(ip + 12, view->l4_proto, l4_len);
    } else {
        wn_put16(ip + 4, (uint16_t)(plan->header_len - view->l3_off - 40 + len));
        sum = wn_csum_pseudo6(ip + 8, view->l4_proto, l4_len);
    }
    if (view->l4_proto == IPPROTO_TCP)
        set_tcp(plan, index, header + view->l4_off, sum, *payload, len);
    else
        set_udp(header + view->l4_off, sum, *payload, len);
}
