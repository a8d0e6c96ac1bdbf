/* oversize.c - handles received frames that exceed the MTU of our bridge.
 *
 * The bridge would drop such frames silently. Neighbours do send them: by default a Weave Net bridge has an MTU of
 * 65535, whatever the MTU of the paths to other peers. So we act like an IP router whose next link has a smaller MTU:
 *
 *   IPv4 without DF                   fragment it
 *   IPv4 with DF, IPv6; flooded       fragment it, since no ICMP error is allowed (see encap.c)
 *   IPv4 with DF, IPv6; for us        drop it, and send an ICMP error in the destination's name
 *                                     (docs/protocol/sleeve.md#icmp-errors)
 *   anything else                     deliver it unchanged, since it may be for a port with a larger MTU
 */
#include "inject.h"
#include "packets/bytes.h"
#include "packets/too_big.h"
#include "stages.h"

static void send_too_big(wn_datapath *dp, wn_batch *batch, uint16_t from, uint16_t to, const wn_frame *frame,
                         uint32_t mtu)
{
    uint8_t *out = batch->arena + WN_ICMP_AT + batch->icmp_used;
    size_t len = wn_icmp_too_big(frame->data, frame->len, mtu, out, WN_ICMP_BYTES - batch->icmp_used);
    wn_frame *error = len ? wn_batch_add_frame(batch) : NULL;
    if (!error)
        return;
    batch->icmp_used += (uint32_t)((len + 63u) & ~63u);
    error->data = out;
    error->len = (uint32_t)len;
    error->src_peer = from;
    error->dst_peer = to;
    error->relay = 1;
    wn_count(dp, WN_C_TOO_BIG_ANSWERS, 1);
}

static int plan_fragments(wn_fragments *plan, const wn_datapath *dp, const wn_frame *frame, const wn_view *view,
                          uint32_t mtu)
{
    uint32_t number = (uint32_t)__atomic_load_n(&dp->counters[WN_C_FRAGMENTED_FRAMES], __ATOMIC_RELAXED);
    return wn_fragments_plan(plan, frame->data, view, mtu, number);
}

void wn_oversize(wn_datapath *dp, wn_batch *batch, wn_frame *frame, uint16_t ourself, uint32_t mtu, uint32_t now_s)
{
    wn_view view;
    wn_fragments plan;
    if (wn_frame_parse(frame->data, frame->len, &view) != WN_OK || view.ip_version == 0 || view.ip_len <= mtu ||
        (view.ip_version == 6 && mtu < WN_IP6_MTU_MIN))
        return;
    if (!frame->here || !wn_dont_fragment(frame->data, &view)) {
        frame->fragment = plan_fragments(&plan, dp, frame, &view, mtu) == WN_OK;
        return;
    }
    frame->deliver = 0;
    wn_count(dp, WN_C_DROP_TOO_BIG, 1);
    if (wn_icmp_allowed(dp, now_s))
        send_too_big(dp, batch, ourself, frame->src_peer, frame, mtu);
}

void wn_inject_fragments(wn_datapath *dp, wn_batch *batch, const wn_frame *frame, uint32_t n_reserved)
{
    uint32_t mtu = __atomic_load_n(&dp->port_mtu, __ATOMIC_RELAXED);
    wn_view view;
    wn_fragments plan;
    if (wn_frame_parse(frame->data, frame->len, &view) != WN_OK ||
        plan_fragments(&plan, dp, frame, &view, mtu) != WN_OK) {
        wn_count(dp, WN_C_DROP_BAD_FRAGMENT, 1); /* the MTU has changed since wn_oversize */
        return;
    }
    if (batch->n_injects + plan.pieces + n_reserved > WN_FRAMES ||
        batch->hdr_used + plan.pieces * WN_FRAGMENT_HEADERS_MAX > WN_HDR_BYTES) {
        wn_count(dp, WN_C_DROP_BATCH_FULL, 1);
        return;
    }
    for (uint32_t i = 0; i < plan.pieces; i++) {
        uint8_t *head = batch->hdr + batch->hdr_used;
        const uint8_t *payload = NULL;
        uint32_t payload_len = 0;
        uint32_t head_len = wn_fragments_head(&plan, i, head, &payload, &payload_len);
        batch->hdr_used += head_len;
        wn_inject_parts(batch, head, head_len, payload, payload_len);
    }
    wn_count(dp, WN_C_FRAGMENTED_FRAMES, 1);
}
