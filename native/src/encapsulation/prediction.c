/* prediction.c - accepts the received records that continue the previous frame; see prediction.h. */
#include "prediction.h"

#include "ping.h"
#include "stages.h"

/* Offsets in a record whose frame has no VLAN tag. */
enum { IP_AT = WN_RECORD_LEN + WN_ETH_LEN, IP4_L4_AT = IP_AT + 20, IP6_L4_AT = IP_AT + 40, TCP_LONGEST = 60 };

#define WORD(at) [at] = 0xff, [(at) + 1] = 0xff
#define IN_IP4 WORD(IP_AT + 4), WORD(IP_AT + 10)                   /* identification, checksum */
#define IN_TCP(at) WORD((at) + 4), WORD((at) + 6), WORD((at) + 16) /* sequence number, checksum */
#define IN_UDP(at) WORD((at) + 6)                                  /* checksum */

/* Masks of the bytes that vary between segments, indexed by [is IPv6][is TCP]. */
static const uint8_t VARYING[2][2][IP6_L4_AT + TCP_LONGEST] = {
    {{IN_IP4, IN_UDP(IP4_L4_AT)}, {IN_IP4, IN_TCP(IP4_L4_AT)}}, {{IN_UDP(IP6_L4_AT)}, {IN_TCP(IP6_L4_AT)}}};

typedef uint64_t sixteen_bytes __attribute__((vector_size(16), aligned(1), may_alias));

static sixteen_bytes load(const uint8_t *from) { return *(const sixteen_bytes *)from; }

/* Return true if two records are equal before offset `end`, apart from the `varying` bytes. */
static bool have_same_headers(const uint8_t *a, const uint8_t *b, const uint8_t *varying, ptrdiff_t end)
{
    sixteen_bytes differing = {0};
    for (ptrdiff_t at = end - 16; at > 0; at -= 16) /* backwards from `end`, so that no payload is read */
        differing |= (load(a + at) ^ load(b + at)) & ~load(varying + at);
    differing |= load(a) ^ load(b);
    return !(differing[0] | differing[1]);
}

/* Parse a frame, and return true if the frames after it may be predicted from it. */
static bool can_predict_from(const wn_frame *frame, wn_view *view)
{
    if ((frame->data[0] & 1) || wn_is_ping(frame->data))
        return false;
    wn_frame_parse(frame->data, frame->len, view);
    if (view->vlan_tags || !wn_can_coalesce(frame, view))
        return false;
    /* Without DF, the IPv4 identifications would have to be checked for being consecutive too. */
    return (view->ip_version == 6 || (view->flags & WN_VIEW_DF)) &&
           (view->l4_proto == IPPROTO_UDP || !(frame->data[view->l4_off + 13] & WN_TCP_PSH));
}

uint32_t wn_take_predicted(wn_batch *batch, const wn_records *records)
{
    wn_frame *const next = &batch->frames[batch->n_frames];
    const uint8_t *const previous = next[-1].data - WN_RECORD_LEN;
    wn_view parsed;
    if (records->len != WN_RECORD_LEN + next[-1].len || memcmp(previous, records->first, IP_AT) != 0 ||
        !can_predict_from(next - 1, &parsed))
        return 0;
    /* Use local copies, which the compiler need not reload after each store. */
    const wn_view view = parsed;
    const wn_records all = *records;
    const bool is_tcp = view.l4_proto == IPPROTO_TCP;
    const uint8_t *const varying = VARYING[view.ip_version == 6][is_tcp];
    const uint32_t payload = next[-1].len - view.payload_off;
    uint32_t seq = wn_get32(next[-1].data + view.l4_off + 4), count = 0;
    for (uint8_t *record = all.first; count < all.count; count++, record += all.stride) {
        uint8_t *frame = record + WN_RECORD_LEN;
        seq += payload;
        /* A UDP checksum of 0 means that there is no checksum. Such a datagram is not coalesced. */
        if (!have_same_headers(previous, record, varying, WN_RECORD_LEN + view.payload_off) ||
            (is_tcp ? wn_get32(frame + view.l4_off + 4) != seq : wn_get16(frame + view.l4_off + 6) == 0) ||
            !wn_checksums_right(frame, &view))
            break;
        next[count] = next[-1];
        next[count].data = frame;
        next[count].buffer = all.buffer;
        next[count].is_predicted = next[count].is_verified = 1;
    }
    batch->n_frames += count;
    return count;
}
