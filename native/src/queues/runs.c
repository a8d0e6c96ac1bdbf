/* runs.c - puts the frames of a batch into runs, by flow, and into another batch when their turn comes.
 *
 * A frame that waits must not hold a whole batch. So it is copied, unless it fills much of a buffer that the batch has
 * borrowed from the pool. A run ends where coalesce.c would end a super-frame, so that a pause between two runs costs
 * no further write.
 */
#include "encapsulation/prediction.h"
#include "encapsulation/stages.h"
#include "packets/bytes.h"
#include "queues.h"

#include <sys/param.h>

#define RUN_FRAMES_MAX 256u
#define IP_MAX 65535u
/* Short frames cost more time than their bytes say. */
#define FRAME_COST 128u
/* TCP sets PSH at the end of a super-frame. Short segments may all have it, and are better off in one run. */
#define PUSH_BYTES 8192u
#define ECN_MASK 3u

typedef struct identity {
    uint32_t hash;
    wn_fragment fragment;
} identity;

static uint64_t mix(uint64_t hash, uint64_t word)
{
    hash = (hash ^ word) * 0x9e3779b97f4a7c15ull;
    return hash ^ hash >> 32;
}

static uint32_t finish(uint64_t hash) { return (uint32_t)mix(hash, 0); }

/* In IPv6 the fragment header is the last extension header, as a rule. */
static wn_fragment fragment_of(const uint8_t *ip, const uint8_t *l4, const wn_view *view, uint64_t hash)
{
    const bool is_ip4 = view->ip_version == 4;
    const uint16_t field = wn_get16(is_ip4 ? ip + 6 : l4 - 6);
    const uint32_t offset = is_ip4 ? (field & 0x1fffu) * 8u : field & 0xfff8u;
    return (wn_fragment){.datagram = finish(mix(hash, is_ip4 ? wn_get16(ip + 4) : wn_get32(l4 - 4))),
                         .offset = offset,
                         .end = offset + view->l3_off + view->ip_len - view->l4_off,
                         .part = view->flags & WN_VIEW_LATER ? WN_RUN_LATER_FRAGMENT : WN_RUN_FIRST_FRAGMENT,
                         .is_last = !(field & (is_ip4 ? 0x2000u : 1u))};
}

/* Identify a flow by addresses, protocol and ports, or without IP by its MAC addresses. Only the first fragment of a
 * datagram has the ports; fragments.c gives the others its flow. */
static identity identify(const wn_frame *frame, const wn_view *view, uint64_t seed)
{
    const uint64_t direction = frame->echo ? (uint64_t)frame->from + 2 : frame->from != WN_FORWARDER_NONE;
    uint64_t hash =
        mix(seed, frame->is_copy ? (uint64_t)frame->to << 48 | (uint64_t)frame->dst_peer << 32 | 1u << 31 : direction);
    if (frame->len < WN_ETH_LEN)
        return (identity){.hash = finish(hash)};
    if (!view->ip_version)
        return (identity){.hash = finish(mix(mix(hash, wn_load_u64(frame->data)), wn_get32(frame->data + 8)))};
    const uint8_t *ip = frame->data + view->l3_off, *l4 = frame->data + view->l4_off;
    if (view->ip_version == 4)
        hash = mix(hash, wn_load_u64(ip + 12));
    for (uint32_t at = 8; view->ip_version == 6 && at < 40; at += 8)
        hash = mix(hash, wn_load_u64(ip + at));
    const bool is_later = (view->flags & WN_VIEW_LATER) != 0;
    /* a neighbour's first copy may be a later fragment, whose first one was sent at once */
    const bool has_ports = (view->l4_proto == IPPROTO_TCP || view->l4_proto == IPPROTO_UDP) && !is_later &&
                           !frame->is_copy && view->l4_off + 4 <= view->l3_off + view->ip_len;
    identity found = {.hash = finish(mix(hash, (uint64_t)view->l4_proto << 32 | (has_ports ? wn_get32(l4) : 0)))};
    if (view->flags & WN_VIEW_FRAGMENT)
        found.fragment = fragment_of(ip, l4, view, hash);
    return found;
}

static uint8_t ecn_of(const wn_frame *frame, const wn_view *view)
{
    if (!view->ip_version)
        return 0;
    const uint8_t second = frame->data[view->l3_off + 1];
    return (uint8_t)((view->ip_version == 6 ? second >> 4 : second) & ECN_MASK);
}

static void mark_congestion(const wn_frame *frame)
{
    wn_view view;
    wn_frame_parse(frame->data, frame->len, &view);
    uint8_t *ip = frame->data + view.l3_off;
    if (view.ip_version == 6) {
        ip[1] |= ECN_MASK << 4;
        return;
    }
    const uint16_t before = wn_get16(ip);
    ip[1] |= ECN_MASK;
    wn_put16(ip + 10, wn_csum_update16(wn_get16(ip + 10), before, wn_get16(ip))); /* a wrong checksum stays wrong */
}

/* ---- memory ------------------------------------------------------------------------------------------------- */

void wn_runs_lend(wn_queues *queues, wn_batch *batch, uint32_t n_buffers)
{
    n_buffers = MIN(n_buffers, WN_BUFFERS);
    if (n_buffers > batch->n_buffers)
        batch->n_buffers += wn_pool_allocate_many(&queues->pool, WN_DGRAM_SLOT, batch->buffers + batch->n_buffers,
                                                  n_buffers - batch->n_buffers);
}

void wn_runs_take_back(wn_queues *queues, wn_batch *batch)
{
    wn_pool_release_many(&queues->pool, batch->buffers, batch->n_buffers);
    batch->n_buffers = 0;
}

static void release_buffers(wn_queues *queues, const wn_run *run)
{
    uint32_t count = 0;
    while (count < WN_RUN_BUFFERS && run->buffers[count])
        count++;
    wn_pool_release_many(&queues->pool, run->buffers, count);
}

void wn_run_free(wn_queues *queues, wn_run *run)
{
    release_buffers(queues, run);
    wn_pool_release(&queues->pool, run);
}

/* ---- from a batch ------------------------------------------------------------------------------------------- */

static uint32_t room_for(const wn_frame *frame) { return (frame->headroom ? WN_HEADROOM : 0) + frame->len; }

static bool goes_on(const wn_frame *frame)
{
    return frame->drop == WN_DROP_NONE && (frame->headroom || frame->deliver || frame->relay || frame->flood);
}

/* The frames that are to form the next run. */
typedef struct draft {
    const wn_frame *frames[RUN_FRAMES_MAX];
    uint32_t n_frames;
    uint32_t bytes;  /* of memory */
    uint32_t ip_len; /* of the super-frame that they may become */
    identity flow;
    bool is_tcp;
    bool is_ack;
    bool is_ect;
    bool is_complete;
} draft;

static uint32_t payload_of(const wn_frame *frame, const wn_view *view) { return frame->len - view->payload_off; }

static bool continues(const draft *d, const wn_frame *frame, const wn_view *view, identity flow)
{
    const wn_fragment *so_far = &d->flow.fragment;
    return !d->is_complete && flow.hash == d->flow.hash && flow.fragment.part == so_far->part &&
           flow.fragment.datagram == so_far->datagram && flow.fragment.offset == so_far->end &&
           frame->headroom == d->frames[0]->headroom && d->ip_len + payload_of(frame, view) <= IP_MAX &&
           d->bytes + sizeof *frame + room_for(frame) <= WN_BLOCK_MAX;
}

static void add(draft *d, const wn_frame *frame, const wn_view *view, identity flow)
{
    if (d->n_frames == 0) {
        d->bytes = sizeof(wn_run);
        d->ip_len = view->payload_off - view->l3_off;
        d->flow = flow;
        d->is_tcp = view->l4_proto == IPPROTO_TCP;
        d->is_ack = frame->echo || (d->is_tcp && view->payload_off == view->l3_off + view->ip_len);
        d->is_ect = ecn_of(frame, view) != 0;
    }
    d->flow.fragment.end = flow.fragment.end;
    d->flow.fragment.is_last = flow.fragment.is_last;
    d->frames[d->n_frames++] = frame;
    d->bytes += (uint32_t)sizeof *frame + room_for(frame);
    d->ip_len += payload_of(frame, view);
    const bool is_pushed =
        (view->flags & WN_VIEW_L4) && view->l4_proto == IPPROTO_TCP && (frame->data[view->l4_off + 13] & WN_TCP_PSH);
    d->is_complete = d->n_frames == RUN_FRAMES_MAX || (is_pushed && d->ip_len >= PUSH_BYTES);
}

/* Add the predicted frames after a draft's last one, which has this view, as far as it has room; return their number.
 */
static uint32_t add_predicted(draft *d, const wn_frame *end, const wn_view *view)
{
    const wn_frame *last = d->frames[d->n_frames - 1];
    const uint32_t payload = payload_of(last, view), bytes = (uint32_t)sizeof *last + room_for(last);
    uint32_t count = wn_predicted_after(last, end, RUN_FRAMES_MAX - d->n_frames);
    if (count == 0)
        return 0;
    count = MIN(count, MIN((IP_MAX - d->ip_len) / payload, (WN_BLOCK_MAX - d->bytes) / bytes));
    for (uint32_t i = 0; i < count; i++)
        d->frames[d->n_frames + i] = last + 1 + i;
    d->n_frames += count;
    d->bytes += count * bytes;
    d->ip_len += count * payload;
    d->is_complete = d->n_frames == RUN_FRAMES_MAX;
    return count;
}

/* Give a run the buffers that it keeps; return the bytes that need no copy. `kept` gets a bit for the wn_frame.buffer
 * of each. */
static uint32_t keep_buffers(const draft *d, const wn_batch *batch, wn_run *run, uint32_t *kept)
{
    uint32_t kept_bytes = 0, n_kept = 0;
    for (uint32_t i = 0; i < d->n_frames && n_kept < WN_RUN_BUFFERS;) {
        const uint8_t buffer = d->frames[i]->buffer;
        uint32_t bytes = 0;
        for (; i < d->n_frames && d->frames[i]->buffer == buffer; i++)
            bytes += room_for(d->frames[i]);
        if (buffer && bytes >= WN_KEEP_BYTES) {
            wn_pool_share(run->buffers[n_kept++] = batch->buffers[buffer - 1]);
            *kept |= 1u << buffer;
            kept_bytes += bytes;
        }
    }
    return kept_bytes;
}

/* Make the run of a draft, append it at `end`, and return the new end. */
static wn_run **emit(wn_queues *queues, const wn_batch *batch, const draft *d, wn_run **end)
{
    wn_run head = {.hash = d->flow.hash,
                   .fragment = d->flow.fragment,
                   .n_frames = (uint16_t)d->n_frames,
                   .forwarder = WN_FORWARDER_NONE,
                   .is_received = !d->frames[0]->headroom,
                   .is_tcp = d->is_tcp,
                   .is_ack = d->is_ack,
                   .is_ect = d->is_ect};
    uint32_t kept = 0, cost = 0;
    wn_run *run = wn_pool_allocate(&queues->pool, d->bytes - keep_buffers(d, batch, &head, &kept));
    if (!run) {
        release_buffers(queues, &head);
        wn_count(queues->dp, WN_C_DROP_QUEUE_FULL, d->n_frames);
        return end;
    }
    *run = head;
    uint8_t *at = (uint8_t *)(run->frames + d->n_frames);
    for (uint32_t i = 0; i < d->n_frames; i++) {
        wn_frame *frame = &run->frames[i];
        *frame = *d->frames[i];
        cost += frame->len + FRAME_COST;
        if (!(kept >> frame->buffer & 1)) {
            at += room_for(frame);
            frame->data = memcpy(at - frame->len, frame->data, frame->len);
        }
    }
    run->cost = cost;
    *end = run;
    return &run->next;
}

static wn_run *runs_of(wn_queues *queues, const wn_batch *batch, wn_frame *frames, uint32_t n_frames)
{
    wn_run *runs = NULL, **end = &runs;
    draft d;
    d.n_frames = 0;
    for (wn_frame *frame = frames; frame < frames + n_frames; frame++) {
        wn_view view;
        if (!goes_on(frame))
            continue;
        wn_frame_parse(frame->data, frame->len, &view);
        const identity flow = identify(frame, &view, queues->seed);
        if (d.n_frames && !continues(&d, frame, &view, flow)) {
            end = emit(queues, batch, &d, end);
            d.n_frames = 0;
        }
        /* A frame that continues a run is likely to be coalesced. It is in the cache now, and not when its turn comes.
         */
        if (d.n_frames && frame->deliver && !frame->is_verified && wn_can_coalesce(frame, &view))
            frame->is_verified = wn_checksums_right(frame->data, &view);
        frame->is_predicted = 0; /* if it was, it begins a run */
        add(&d, frame, &view, flow);
        frame += add_predicted(&d, frames + n_frames, &view);
    }
    if (d.n_frames)
        emit(queues, batch, &d, end);
    return runs;
}

wn_run *wn_runs_copy(wn_queues *queues, const wn_batch *batch)
{
    return runs_of(queues, batch, batch->frames, batch->n_frames);
}

wn_run *wn_runs_of_copies(wn_queues *queues, const wn_batch *batch)
{
    return runs_of(queues, batch, batch->copies, batch->n_copies);
}

void wn_runs_suspect(wn_run *runs)
{
    for (wn_run *run = runs; run; run = run->next)
        run->may_have_gaps = true;
}

/* ---- into a batch ------------------------------------------------------------------------------------------- */

int wn_runs_load(wn_run *job, wn_batch *batch, int received)
{
    wn_batch_reset(batch);
    for (wn_run *run = job; run; run = run->next) {
        if (run->is_received != (received != 0))
            continue;
        if (run->is_marked)
            mark_congestion(&run->frames[0]);
        if ((run->is_marked || run->first) && run->n_frames > 1)
            run->frames[1].is_predicted = 0;
        const uint32_t n_frames = (uint32_t)(run->n_frames - run->first);
        run->loaded_at = (uint16_t)batch->n_frames;
        memcpy(batch->frames + batch->n_frames, run->frames + run->first, n_frames * sizeof(wn_frame));
        batch->n_frames += n_frames;
    }
    return (int)batch->n_frames;
}

void wn_runs_set_link(wn_run *job, uint16_t link)
{
    for (wn_run *run = job; run; run = run->next)
        run->link = link < WN_LINKS ? link : 0;
}
