/* decap.c - splits received datagrams into frames. resolve.c then finds the destination of each frame.
 *
 * Frames stay in the memory where they were received. The kernel may coalesce datagrams of equal length into one
 * receive slot (UDP GRO); each of these datagrams has its own sender name. If a datagram is damaged, the records before
 * the damage are still used.
 *
 * Ref: docs/protocol/sleeve.md#received-frames,
 * docs/protocol/sleeve.md#received-datagrams, docs/protocol/sleeve.md#special-frames.
 */
#include "echoes/echoes.h"
#include "packets/bytes.h"
#include "ping.h"
#include "prediction.h"
#include "stages.h"
#include "tables/tables.h"

#include <sys/param.h>

#define UNKNOWN_SPECIALS_PER_SECOND 1000
/* Rate limit for special frames from neighbours: the frames that routers address to each other, such as heartbeats. It
 * is enough for the heartbeats of a direct path to every peer. */
#define SPECIALS_PER_SECOND 8000
#define RESPONSES_MAX (2 * WN_DGRAMS)
#define PATH_MESSAGE_LEN 26u
#define BODY_AT 22u /* offset of the body of a special frame, after the zeros and the UID */

typedef struct name_cache {
    const wn_tables *tables;
    const uint8_t *name;
    uint16_t peer;
} name_cache;

/* Return the index of the peer with a name. Search the table only if the name differs from that of
 * the previous call. */
static uint16_t find_peer(name_cache *cache, const uint8_t *name)
{
    if (!cache->name || memcmp(cache->name, name, WN_NAME_LEN) != 0) {
        cache->peer = wn_tables_find(cache->tables, name);
        cache->name = name;
    }
    return cache->peer;
}

/* An echo request that has been turned into its response, in place. */
typedef struct response {
    uint8_t *data;
    uint16_t forwarder;
} response;

typedef struct decoder {
    wn_datapath *dp;
    wn_batch *batch;
    const wn_tables *tables;
    name_cache senders, sources, destinations;
    uint16_t forwarder; /* the forwarder of the current datagram's sender */
    uint16_t sender;
    bool is_sender_verified; /* the current datagram is authenticated, or came from the sender's address or stream */
    uint32_t now_s;
    struct {
        uint16_t forwarder;
        uint32_t first_frame;
        uint64_t bytes, datagrams;
    } uncounted; /* totals for one forwarder, which are added in one go because all workers share its counters */
    response *responses;
    uint32_t n_responses;
} decoder;

static void count_drop(decoder *d, int reason) { wn_count(d->dp, reason, 1); }

static bool starts_with_14_zeros(const uint8_t *frame, uint32_t len)
{
    static const uint8_t zeros[WN_ETH_LEN];
    return len >= WN_ETH_LEN && memcmp(frame, zeros, WN_ETH_LEN) == 0;
}

/* Special frames are rate-limited, because Python handles each one and any host can forge them. Real peers repeat
 * their special frames, so a drop is never final. Frames from `known` addresses have a separate budget, which unknown
 * hosts cannot exhaust. */
bool wn_special_allowed(wn_datapath *dp, bool known, uint32_t now_s)
{
    if (__atomic_exchange_n(&dp->special_epoch_s[known], now_s, __ATOMIC_RELAXED) != now_s)
        __atomic_store_n(&dp->special_budget[known], known ? SPECIALS_PER_SECOND : UNKNOWN_SPECIALS_PER_SECOND,
                         __ATOMIC_RELAXED);
    return __atomic_fetch_sub(&dp->special_budget[known], 1, __ATOMIC_RELAXED) > 0;
}

/* Handle an echo. Of consecutive requests from one sender, only the first and the last get a response. These two show
 * the sender its longest and its current delay. Skipping the others leaves room in the batch for other senders. */
static void handle_echo(decoder *d, uint8_t *frame)
{
    if (!wn_echo_take(d->dp, d->forwarder, frame))
        return;
    const response *end = d->responses + d->n_responses;
    if (d->n_responses >= 2 && end[-1].forwarder == d->forwarder && end[-2].forwarder == d->forwarder)
        d->n_responses--;
    if (d->n_responses < RESPONSES_MAX)
        d->responses[d->n_responses++] = (response){frame, d->forwarder};
}

/* Return the free room in the frame table, less the room reserved for echo responses. Without that reservation, heavy
 * traffic from one peer would make us appear silent to all others. */
static uint32_t frames_left(const decoder *d) { return WN_FRAMES - d->batch->n_frames - d->n_responses; }

/* Add the echo responses to the batch. This is done last, so that they are not counted as received frames. */
static void add_responses(const decoder *d)
{
    for (uint32_t i = 0; i < d->n_responses; i++) {
        wn_frame *frame = wn_batch_add_frame(d->batch);
        frame->data = d->responses[i].data;
        frame->len = WN_ECHO_LEN;
        frame->from = d->responses[i].forwarder;
        frame->src_peer = d->tables->ourself;
        frame->dst_peer = d->dp->forwarders[frame->from].peer;
        frame->relay = frame->echo = 1;
    }
}

static void handle_special(decoder *d, const wn_dgram *dgram, const wn_record *record, uint16_t src, uint16_t dst)
{
    if (src != d->sender || dst != d->tables->ourself) {
        count_drop(d, WN_C_DROP_STRAY_SPECIAL);
        return;
    }
    if (wn_is_echo(record->frame, record->frame_len)) {
        handle_echo(d, (uint8_t *)(uintptr_t)record->frame);
        return;
    }
    int all_zero = 0;
    wn_event event = {.kind = WN_EVENT_SPECIAL,
                      .by_stream = dgram->by_stream,
                      .forwarder = d->forwarder,
                      .addr = dgram->addr,
                      .port = dgram->port,
                      .frame_len = record->frame_len};
    event.special = (uint8_t)wn_sleeve_special(record->frame, record->frame_len, &all_zero);
    event.all_zero = all_zero != 0;
    const bool is_path_message = wn_is_path(d->forwarder) && record->frame_len >= PATH_MESSAGE_LEN;
    const bool is_renewal =
        record->frame_len == BODY_AT + sizeof event.renewal && record->frame[BODY_AT] >= WN_RENEWAL_KIND_MIN;
    if (is_renewal)
        memcpy(event.renewal, record->frame + BODY_AT, sizeof event.renewal);
    if (is_path_message || is_renewal || event.special == WN_SPECIAL_HEARTBEAT)
        event.uid = wn_get64(record->frame + 14);
    if (is_path_message)
        event.body = wn_get32(record->frame + BODY_AT);
    if (!wn_special_allowed(d->dp, d->is_sender_verified, d->now_s)) {
        count_drop(d, WN_C_DROP_SPECIAL_FLOOD);
        return;
    }
    wn_count(d->dp, WN_C_SPECIAL_FRAMES, 1);
    wn_batch_add_event(d->batch, &event);
}

static bool is_heartbeat(const decoder *d, const wn_record *record)
{
    const uint32_t len = wn_is_path(d->forwarder) ? PATH_MESSAGE_LEN : WN_HEARTBEAT_LEN;
    return record->frame_len == len && starts_with_14_zeros(record->frame, record->frame_len);
}

static void handle_record(decoder *d, const wn_dgram *dgram, const wn_record *record)
{
    /* From a wrong address, accept only heartbeats. A neighbour that has moved proves its identity by the UID in a
     * heartbeat, which Python checks. */
    if (!d->is_sender_verified && !is_heartbeat(d, record)) {
        wn_forwarder *named = &d->dp->forwarders[d->forwarder];
        pthread_mutex_lock(&d->dp->fdb_lock);
        named->wrong_addr = dgram->addr;
        named->wrong_addr_s = d->now_s;
        pthread_mutex_unlock(&d->dp->fdb_lock);
        count_drop(d, WN_C_DROP_WRONG_ADDRESS);
        return;
    }
    uint16_t src = find_peer(&d->sources, record->src);
    uint16_t dst = find_peer(&d->destinations, record->dst);
    if (src == WN_PEER_NONE || dst == WN_PEER_NONE) {
        count_drop(d, WN_C_DROP_UNKNOWN_PEER);
        return;
    }
    if (starts_with_14_zeros(record->frame, record->frame_len)) {
        handle_special(d, dgram, record, src, dst);
        return;
    }
    if (src == d->tables->ourself && (dst == src || !d->tables->peers[dst].has_u_turn)) {
        count_drop(d, WN_C_DROP_OWN_SOURCE);
        return;
    }
    if (record->frame_len < WN_ETH_LEN) {
        count_drop(d, WN_C_DROP_SHORT_FRAME);
        return;
    }
    if (wn_is_path(d->forwarder)) {
        if (src != d->sender || dst != d->tables->ourself) { /* a direct path never relays frames */
            count_drop(d, WN_C_DROP_NO_ROUTE);
            return;
        }
        if (!wn_is_ping(record->frame) || !wn_ping_is_passive(record->frame, record->frame_len))
            wn_path_used(&d->dp->forwarders[d->forwarder], WN_PATH_RECEIVED);
    }
    wn_frame *frame = wn_batch_add_frame(d->batch);
    frame->data = (uint8_t *)(uintptr_t)record->frame;
    frame->len = record->frame_len;
    frame->buffer = dgram->buffer;
    frame->src_peer = src;
    frame->dst_peer = dst;
    frame->from = d->forwarder;
    if (wn_is_ping(frame->data))
        wn_ping_enters(d->dp, frame, dgram);
    if (dst != d->tables->ourself) {
        frame->relay = 1;
        return;
    }
    frame->deliver = 1;
    /* If a peer has a direct link to us but sends unicast through a relay, it has given that link up. So probe it. */
    if (src != d->sender && !(frame->data[0] & 1)) {
        const uint16_t own = wn_forwarder_of(d->dp, src);
        wn_link_suspect(d->dp, own);
        wn_path_bypassed(d->dp, own);
    }
}

/* Add the accumulated totals to the counters of their forwarder, and start new totals for the current forwarder. */
static void flush_counts(decoder *d)
{
    const uint32_t frames = d->batch->n_frames - d->uncounted.first_frame;
    if (frames || d->uncounted.datagrams) {
        wn_forwarder *from = &d->dp->forwarders[d->uncounted.forwarder];
        wn_add64(&from->rx_frames, frames);
        wn_add64(&from->rx_datagrams, d->uncounted.datagrams);
        wn_add64(&from->rx_bytes, d->uncounted.bytes);
    }
    memset(&d->uncounted, 0, sizeof d->uncounted);
    d->uncounted.forwarder = d->forwarder;
    d->uncounted.first_frame = d->batch->n_frames;
}

/* Look up the sender of the datagram at `data`, and make it the current sender. Return false to drop the datagram. */
static bool accept_sender(decoder *d, const wn_dgram *dgram, const uint8_t *data, uint32_t len, uint8_t state)
{
    if (len < WN_NAME_LEN) {
        count_drop(d, WN_C_DROP_SHORT_DATAGRAM);
        return false;
    }
    d->sender = find_peer(&d->senders, data);
    d->forwarder = wn_forwarder_of(d->dp, d->sender);
    if (d->forwarder == WN_FORWARDER_NONE) {
        /* The peer may still use a direct path to the router that ran before this one, so ask for a new path. */
        if (d->sender != WN_PEER_NONE)
            wn_path_want(d->dp, d->sender, d->now_s);
        count_drop(d, WN_C_DROP_UNKNOWN_SENDER);
        return false;
    }
    const wn_forwarder *from = &d->dp->forwarders[d->forwarder];
    const bool by_esp =
        state == WN_OPEN_BY_ESP && wn_addr_is_set(&dgram->addr) && wn_addr_equal(&dgram->addr, &from->vxlan_addr);
    if (from->session && state != WN_OPEN_DONE && !by_esp) {
        count_drop(d, WN_C_DROP_PLAIN_ON_ENCRYPTED);
        return false;
    }
    d->is_sender_verified = from->session || wn_is_address_of(from, &dgram->addr) ||
                            (dgram->by_stream && from->stream_use != WN_STREAM_UNUSED);
    if (d->uncounted.forwarder != d->forwarder)
        flush_counts(d);
    return true;
}

/* Add frames for the leading `records` of the current sender, as long as each is the next segment of the frame before
 * it (prediction.h). Return their number. */
static uint32_t take_predicted(decoder *d, wn_records records)
{
    const wn_batch *batch = d->batch;
    records.count = MIN(records.count, frames_left(d));
    if (!records.count || !batch->n_frames || batch->frames[batch->n_frames - 1].from != d->forwarder ||
        !d->is_sender_verified)
        return 0;
    return wn_take_predicted(d->batch, &records);
}

/* Parse the records of one datagram of the current sender, from offset *off on. If the frame table becomes full, return
 * false and set *off to the offset at which to continue. */
static bool parse_datagram(decoder *d, const wn_dgram *dgram, uint8_t *data, uint32_t len, uint32_t *off)
{
    if (*off == 0 && d->is_sender_verified) {
        d->uncounted.datagrams++;
        d->uncounted.bytes += len;
    }
    for (uint32_t at = *off ? *off : WN_NAME_LEN; at < len;) {
        wn_record record;
        if (!frames_left(d)) {
            *off = at;
            return false;
        }
        const int got = wn_sleeve_next(data + at, len - at, &record);
        if (got != 1) {
            count_drop(d, got == WN_ERR_TRUNCATED ? WN_C_DROP_TRUNCATED_RECORD : WN_C_DROP_TRAILING_BYTES);
            break;
        }
        handle_record(d, dgram, &record);
        at += record.next;
        const wn_records remaining = {data + at, record.next, record.next, (len - at) / record.next, dgram->buffer};
        at += take_predicted(d, remaining) * record.next;
    }
    return true;
}

/* Return the index of the first datagram after `first` in a receive slot that differs from `first` in length, WN_OPEN_
 * state or sender. `name` points at the sender name of `first`. */
static uint32_t end_of_uniform(const wn_batch *batch, const wn_dgram *dgram, uint32_t first, const uint8_t *name)
{
    const uint32_t whole = dgram->gso_size ? dgram->len / dgram->gso_size : 0;
    const uint8_t state = wn_open_state(batch, batch->decap_dgram, first);
    uint32_t end = first + 1;
    for (const uint8_t *other = name + dgram->gso_size; end < whole; end++, other += dgram->gso_size)
        if (wn_open_state(batch, batch->decap_dgram, end) != state || memcmp(name, other, WN_NAME_LEN) != 0)
            break;
    return end;
}

/* Parse all datagrams of one receive slot. Return false if the frame table becomes full. */
static bool parse_receive_slot(decoder *d, const wn_dgram *dgram)
{
    wn_batch *batch = d->batch;
    const uint32_t step = dgram->gso_size ? dgram->gso_size : dgram->len;
    /* The high 16 bits of decap_off count the finished datagrams, and the low 16 bits are an offset in the next one. */
    uint32_t done = batch->decap_off >> 16;
    uint32_t within = batch->decap_off & 0xffffu;
    uint32_t accepted = 0; /* the datagrams below this index are from the current sender, and equally long */
    for (uint32_t taken; done == 0 || (step && done * step < dgram->len); done += taken, within = 0) {
        const uint8_t state = wn_open_state(batch, batch->decap_dgram, done);
        const uint32_t skip = state == WN_OPEN_DONE ? WN_SEAL_LEN : 0;
        const uint32_t len = MIN(dgram->len - done * step, step) - skip;
        uint8_t *data = dgram->data + done * step + skip;
        taken = 1;
        if (done >= accepted) {
            if (state == WN_OPEN_DROPPED || !accept_sender(d, dgram, data, len, state))
                continue;
            accepted = end_of_uniform(batch, dgram, done, data);
        }
        /* Try to predict a series of datagrams with one record each, as the segments of a super-frame arrive. */
        const wn_records one_per_datagram = {data + WN_NAME_LEN, len - WN_NAME_LEN, step, accepted - done,
                                             dgram->buffer};
        const uint32_t predicted = within ? 0 : take_predicted(d, one_per_datagram);
        if (predicted) {
            d->uncounted.datagrams += predicted;
            d->uncounted.bytes += predicted * len;
            taken = predicted;
        } else if (!parse_datagram(d, dgram, data, len, &within)) {
            batch->decap_off = (done << 16) | within;
            return false;
        }
    }
    batch->decap_off = 0;
    return true;
}

int wn_decap(wn_datapath *dp, wn_batch *batch, uint32_t now_s)
{
    int more = 0;
    bool first = batch->decap_dgram == 0 && batch->decap_off == 0;
    batch->n_frames = 0;
    batch->n_events = 0;
    batch->n_injects = 0;
    batch->n_iovs = 0;
    batch->icmp_used = 0;
    batch->encap_frame = batch->encap_hop = 0;
    if (first) {
        uint64_t datagrams = 0;
        uint64_t bytes = 0;
        for (uint32_t i = 0; i < batch->n_dgrams; i++) {
            const wn_dgram *dgram = &batch->dgrams[i];
            datagrams += dgram->gso_size ? (dgram->len + dgram->gso_size - 1) / dgram->gso_size : 1;
            bytes += dgram->len;
        }
        wn_count(dp, WN_C_RECEIVED_DATAGRAMS, datagrams);
        wn_count(dp, WN_C_RECEIVED_BYTES, bytes);
    }
    wn_rdlock(&dp->lock);
    if (!dp->tables) {
        wn_count(dp, WN_C_DROP_UNKNOWN_SENDER, batch->n_dgrams);
        batch->decap_dgram = batch->n_dgrams;
        wn_rdunlock(&dp->lock);
        return 0;
    }
    response responses[RESPONSES_MAX];
    decoder d = {.dp = dp,
                 .responses = responses,
                 .batch = batch,
                 .tables = dp->tables,
                 .senders = {.tables = dp->tables},
                 .sources = {.tables = dp->tables},
                 .destinations = {.tables = dp->tables},
                 .now_s = now_s};
    for (; batch->decap_dgram < batch->n_dgrams; batch->decap_dgram++) {
        if (!parse_receive_slot(&d, &batch->dgrams[batch->decap_dgram])) {
            more = WN_MORE;
            break;
        }
    }
    flush_counts(&d);
    wn_count(dp, WN_C_RECEIVED_FRAMES, batch->n_frames);
    add_responses(&d);
    wn_resolve(dp, batch, now_s);
    wn_rdunlock(&dp->lock);
    return (int)batch->n_frames | more;
}
