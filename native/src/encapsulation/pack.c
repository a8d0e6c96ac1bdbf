/* pack.c - packs records into datagrams, and datagrams into messages for sendmmsg.
 *
 * A record is a frame with its sleeve header; base/batch.h explains the terms.
 *
 * While wn_encap runs, the records for each neighbour are queued, in order, in a send slot (wn_slot). A change between
 * the DF and the non-DF channel begins a new slot. This keeps the order of a flow that uses both channels, as when its
 * fragments go without DF and its other packets with DF.
 *
 * At the end, each slot is packed. Small records share a datagram, up to the path's payload limit and up to
 * WN_AGGREGATE_MAX records. Datagrams of equal length share a message (UDP GSO). A record never waits for later records
 * to fill its datagram.
 *
 * Ref: docs/protocol/sleeve.md#several-frames-in-one-datagram.
 */
#include "crypto/session.h"
#include "stages.h"

/* Size up to which records share a datagram on a TCP stream. A stream accepts any length, but the receiver delivers the
 * first frame of a datagram only when the last frame has arrived. */
#define STREAM_AGGREGATE_BYTES 8192u

/* Return true if the batch has room for `recs` more records, `hdr_bytes` bytes of headers, and one more send slot. */
bool wn_pack_has_room(const wn_batch *batch, uint32_t recs, uint32_t hdr_bytes)
{
    return batch->n_recs + recs <= WN_RECS && batch->hdr_used + hdr_bytes <= WN_HDR_BYTES &&
           batch->n_slots < WN_SLOTS && batch->packed_bytes <= WN_SEAL_BYTES - WN_SEAL_RESERVE;
}

static uint32_t header_bytes(uint32_t len) { return (WN_NAME_LEN + WN_RECORD_LEN + len + 15u) & ~15u; }

/* Allocate memory for a record header and `len` bytes after it, preceded by 6 writable bytes for the sender's name.
 * Return a pointer to the record header. The caller has checked with wn_pack_has_room for len + 48 bytes. */
uint8_t *wn_pack_header(wn_batch *batch, uint32_t len)
{
    uint8_t *at = batch->hdr + batch->hdr_used + WN_NAME_LEN;
    batch->hdr_used += header_bytes(len);
    return at;
}

/* Return the neighbour's latest send slot if that is for the channel `df`. Otherwise begin a new slot. */
wn_slot *wn_pack_slot(wn_batch *batch, uint16_t forwarder, uint8_t df)
{
    for (uint32_t i = batch->n_slots; i-- > 0;)
        if (batch->slots[i].forwarder == forwarder) {
            if (batch->slots[i].df == df)
                return &batch->slots[i];
            break;
        }
    wn_slot *slot = &batch->slots[batch->n_slots++];
    *slot = (wn_slot){.forwarder = forwarder, .df = df, .first = -1, .last = -1};
    return slot;
}

/* Append the batch's next `count` records to a slot. They have `len` bytes each, and are already linked
 * to each other. */
static void append(wn_batch *batch, wn_slot *slot, uint32_t count, uint32_t len)
{
    *(slot->last < 0 ? &slot->first : &batch->recs[slot->last].next) = (int32_t)batch->n_recs;
    batch->n_recs += count;
    slot->last = (int32_t)batch->n_recs - 1;
    batch->recs[slot->last].next = -1;
    batch->packed_bytes += count * (len + WN_NAME_LEN + WN_SEAL_LEN);
}

void wn_pack_add(wn_batch *batch, wn_slot *slot, uint8_t *p1, uint32_t len1, const uint8_t *p2, uint32_t len2)
{
    batch->recs[batch->n_recs] = (wn_out_rec){.p1 = p1, .p2 = p2, .len1 = len1, .len2 = len2};
    append(batch, slot, 1, len1 + len2);
}

/* Add `count` records of equal length whose payloads are contiguous in memory, and return the first record. At p1, each
 * record has room for its record header and `header_len` more bytes, which the caller fills in. */
const wn_out_rec *wn_pack_add_uniform(wn_batch *batch, wn_slot *slot, uint32_t count, uint32_t header_len,
                                      const uint8_t *payload, uint32_t payload_len)
{
    wn_out_rec *const recs = batch->recs + batch->n_recs;
    uint8_t *header = batch->hdr + batch->hdr_used + WN_NAME_LEN;
    int32_t next = (int32_t)batch->n_recs;
    for (uint32_t i = 0; i < count; i++, header += header_bytes(header_len), payload += payload_len)
        recs[i] = (wn_out_rec){header, payload, WN_RECORD_LEN + header_len, payload_len, ++next};
    batch->hdr_used += count * header_bytes(header_len);
    append(batch, slot, count, WN_RECORD_LEN + header_len + payload_len);
    return recs;
}

/* The totals of a datagram or a message. */
typedef struct totals {
    uint32_t len;
    uint32_t n_iov;
    uint32_t frames;
    uint32_t datagrams;
} totals;

/* Make one datagram of at most `longest` bytes from the records at *at, store its iovecs at `iov`, and advance *at. The
 * first record is always included, even if it is longer. */
static inline totals put_datagram(const wn_out_rec *recs, int32_t *at, uint32_t longest, const uint8_t *sender,
                                  struct iovec *restrict iov)
{
    const wn_out_rec *rec = &recs[*at];
    totals made = {.len = WN_NAME_LEN + rec->len1 + rec->len2, .n_iov = 1, .frames = 1, .datagrams = 1};
    iov[0] = (struct iovec){memcpy(rec->p1 - WN_NAME_LEN, sender, WN_NAME_LEN), WN_NAME_LEN + rec->len1};
    for (;;) {
        if (rec->len2)
            iov[made.n_iov++] = (struct iovec){(void *)(uintptr_t)rec->p2, rec->len2};
        if ((*at = rec->next) < 0)
            return made;
        rec = &recs[*at];
        if (made.len + rec->len1 + rec->len2 > longest || made.frames == WN_AGGREGATE_MAX)
            return made;
        iov[made.n_iov++] = (struct iovec){rec->p1, rec->len1};
        made.len += rec->len1 + rec->len2;
        made.frames++;
    }
}

/* Return true if the datagram `next` may be added to the GSO batch `all`, whose datagrams have `gso_size` bytes.
 * Sealing makes each datagram `growth` bytes longer. */
static bool fits_gso_batch(totals all, uint32_t gso_size, totals next, uint32_t growth)
{
    return all.datagrams < WN_GSO_SEGMENTS && next.len <= gso_size &&
           all.len + next.len + (all.datagrams + 1u) * growth <= WN_PAYLOAD_MAX &&
           all.n_iov + next.n_iov <= WN_IOV_PER_MSG;
}

/* Make one message from the records at *first, and advance *first. All datagrams of the message except the last have
 * the same length. */
static void put_message(wn_batch *batch, const wn_slot *slot, int32_t *first, const wn_forwarder *to,
                        const uint8_t *sender)
{
    const uint32_t growth = to->session ? WN_SEAL_LEN : 0;
    const uint32_t max_payload = to->max_payload - growth;
    const uint32_t aggregate = to->stream_use == WN_STREAM_SENDS ? STREAM_AGGREGATE_BYTES : max_payload;
    const wn_out_rec *const recs = batch->recs;
    struct iovec *const iovs = batch->iovs + batch->n_iovs;
    int32_t at = *first;
    totals all = put_datagram(recs, &at, aggregate, sender, iovs);
    const uint32_t gso_size = all.len;
    for (bool is_open = gso_size <= max_payload; is_open && at >= 0;) {
        int32_t after = at;
        const totals next = put_datagram(recs, &after, aggregate, sender, iovs + all.n_iov);
        if (!fits_gso_batch(all, gso_size, next, growth))
            break; /* this datagram is built again for the next message */
        all = (totals){all.len + next.len, all.n_iov + next.n_iov, all.frames + next.frames, all.datagrams + 1};
        is_open = next.len == gso_size;
        at = after;
    }
    wn_msg *msg = &batch->msgs[batch->n_msgs++];
    *msg = (wn_msg){.iov = batch->n_iovs,
                    .n_iov = all.n_iov,
                    .len = all.len,
                    .gso_size = (uint16_t)gso_size,
                    .datagrams = (uint16_t)all.datagrams,
                    .frames = (uint16_t)all.frames,
                    .forwarder = slot->forwarder,
                    .df = slot->df,
                    .key = wn_session_generation(to->session)};
    wn_address_msg(msg, to);
    batch->n_iovs += all.n_iov;
    *first = at;
}

/* Pack all slots into messages. The caller holds the datapath's read lock. */
void wn_pack_finish(wn_datapath *dp, wn_batch *batch)
{
    const uint8_t *sender = dp->tables->peers[dp->tables->ourself].name;
    for (const wn_slot *slot = batch->slots; slot < batch->slots + batch->n_slots; slot++)
        for (int32_t at = slot->first; at >= 0;)
            put_message(batch, slot, &at, &dp->forwarders[slot->forwarder], sender);
    batch->n_slots = 0;
    batch->n_recs = 0;
}
