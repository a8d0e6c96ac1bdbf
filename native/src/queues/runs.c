/* runs.c - groups the frames of a batch into runs by flow, and later loads the runs of a job into another batch.
 *
 * queues.h explains the terms run and job.
 *
 * A queued frame must not keep a whole batch in use. So the frame is copied, unless its run fills much of a buffer that
 * the batch has borrowed from the pool; the run then keeps that buffer. A run ends where coalesce.c would end a
 * super-frame. So a pause between two runs causes no extra write to the port.
 */
#include "encapsulation/prediction.h"
#include "encapsulation/stages.h"
#include "packets/bytes.h"
#include "queues.h"

#include <sys/param.h>

#define RUN_FRAMES_MAX 256u
#define IP_MAX 65535u
/* Fixed cost of each frame, in bytes. Short frames take more time than their length suggests. */
#define FRAME_COST 128u
/* PSH ends a run only if the run has at least this many bytes. TCP sets PSH at the end of a super-frame, but short
 * segments may all have PSH, and one run for them is cheaper. */
#define PUSH_BYTES 8192u
#define ECN_MASK 3u

typedef struct flow_id {
    uint32_t hash;
    wn_fragment fragment;
} flow_id;

static uint64_t mix(uint64_t hash, uint64_t word)
{
    hash = (hash ^ word) * 0x9e3779b97f4a7c15ull;
    return hash ^ hash >> 32;
}

static uint32_t finish(uint64_t hash) { return (uint32_t)mix(hash, 0); }

/* Describe the fragment in a frame. Assume that an IPv6 fragment header is the last extension header, as usual. */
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

/* Identify a frame's flow by addresses, protocol and ports, or by the MAC addresses if it is not IP. Only the first
 * fragment of a datagram has the ports; fragments.c assigns the later fragments to the same flow. */
static flow_id flow_id_of(const wn_frame *frame, const wn_view *view, uint64_t seed)
{
    const uint64_t direction = frame->echo ? (uint64_t)frame->from + 2 : frame->from != WN_FORWARDER_NONE;
    uint64_t hash =
        mix(seed, frame->is_copy ? (uint64_t)frame->to << 48 | (uint64_t)frame->dst_peer << 32 | 1u << 31 : direction);
    if (frame->len < WN_ETH_LEN)
        return (flow_id){.hash = finish(hash)};
    if (!view->ip_version)
        return (flow_id){.hash = finish(mix(mix(hash, wn_load_u64(frame->data)), wn_get32(frame->data + 8)))};
    const uint8_t *ip = frame->data + view->l3_off, *l4 = frame->data + view->l4_off;
    if (view->ip_version == 4)
        hash = mix(hash, wn_load_u64(ip + 12));
    for (uint32_t at = 8; view->ip_version == 6 && at < 40; at += 8)
        hash = mix(hash, wn_load_u64(ip + at));
    const bool is_later = (view->flags & WN_VIEW_LATER) != 0;
    /* Ignore the ports of deferred copies (wn_batch.copies). A neighbour's first copy may be a later fragment, which
     * has no ports, and whose first fragment was sent without being queued. */
    const bool has_ports = (view->l4_proto == IPPROTO_TCP || view->l4_proto == IPPROTO_UDP) && !is_later &&
                           !frame->is_copy && view->l4_off + 4 <= view->l3_off + view->ip_len;
    flow_id found = {.hash = finish(mix(hash, (uint64_t)view->l4_proto << 32 | (has_ports ? wn_get32(l4) : 0)))};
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

void wn_lend_buffers(wn_queues *queues, wn_batch *batch, uint32_t n_buffers)
{
    n_buffers = MIN(n_buffers, WN_BUFFERS);
    if (n_buffers > batch->n_buffers)
        batch->n_buffers += wn_pool_allocate_many(&queues->pool, WN_DGRAM_SLOT, batch->buffers + batch->n_buffers,
                                                  n_buffers - batch->n_buffers);
}

void wn_reclaim_buffers(wn_queues *queues, wn_batch *batch)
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

static bool is_forwarded(const wn_frame *frame)
{
    return frame->drop == WN_DROP_NONE && (frame->headroom || frame->deliver || frame->relay || frame->flood);
}

/* The frames that have been collected for the next run. */
typedef struct run_builder {
    const wn_frame *frames[RUN_FRAMES_MAX];
    uint32_t n_frames;
    uint32_t bytes;  /* memory that the run needs if all frames are copied */
    uint32_t ip_len; /* IP length of the super-frame that the frames may become */
    flow_id flow;
    bool is_tcp;
    bool is_ack;
    bool is_ect;
    bool is_complete;
} run_builder;

static uint32_t payload_of(const wn_frame *frame, const wn_view *view) { return frame->len - view->payload_off; }

static bool continues(const run_builder *builder, const wn_frame *frame, const wn_view *view, flow_id flow)
{
    const wn_fragment *so_far = &builder->flow.fragment;
    return !builder->is_complete && flow.hash == builder->flow.hash && flow.fragment.part == so_far->part &&
           flow.fragment.datagram == so_far->datagram && flow.fragment.offset == so_far->end &&
           frame->headroom == builder->frames[0]->headroom && builder->ip_len + payload_of(frame, view) <= IP_MAX &&
           builder->bytes + sizeof *frame + room_for(frame) <= WN_BLOCK_MAX;
}

static void add(run_builder *builder, const wn_frame *frame, const wn_view *view, flow_id flow)
{
    if (builder->n_frames == 0) {
        builder->bytes = sizeof(wn_run);
        builder->ip_len = view->payload_off - view->l3_off;
        builder->flow = flow;
        builder->is_tcp = view->l4_proto == IPPROTO_TCP;
        builder->is_ack = frame->echo || (builder->is_tcp && view->payload_off == view->l3_off + view->ip_len);
        builder->is_ect = ecn_of(frame, view) != 0;
    }
    builder->flow.fragment.end = flow.fragment.end;
    builder->flow.fragment.is_last = flow.fragment.is_last;
    builder->frames[builder->n_frames++] = frame;
    builder->bytes += (uint32_t)sizeof *frame + room_for(frame);
    builder->ip_len += payload_of(frame, view);
    const bool is_pushed =
        (view->flags & WN_VIEW_L4) && view->l4_proto == IPPROTO_TCP && (frame->data[view->l4_off + 13] & WN_TCP_PSH);
    builder->is_complete = builder->n_frames == RUN_FRAMES_MAX || (is_pushed && builder->ip_len >= PUSH_BYTES);
}

/* Add the predicted frames (encapsulation/prediction.h) that follow the builder's last frame, as many as fit, and
 * return their number. `view` is the view of that last frame. */
static uint32_t add_predicted(run_builder *builder, const wn_frame *end, const wn_view *view)
{
    const wn_frame *last = builder->frames[builder->n_frames - 1];
    const uint32_t payload = payload_of(last, view), bytes = (uint32_t)sizeof *last + room_for(last);
    uint32_t count = wn_predicted_after(last, end, RUN_FRAMES_MAX - builder->n_frames);
    if (count == 0)
        return 0;
    count = MIN(count, MIN((IP_MAX - builder->ip_len) / payload, (WN_BLOCK_MAX - builder->bytes) / bytes));
    for (uint32_t i = 0; i < count; i++)
        builder->frames[builder->n_frames + i] = last + 1 + i;
    builder->n_frames += count;
    builder->bytes += count * bytes;
    builder->ip_len += count * payload;
    builder->is_complete = builder->n_frames == RUN_FRAMES_MAX;
    return count;
}

/* Give a run a reference to each lent buffer that it keeps, and return the number of bytes that need no copy. For each
 * such buffer, set the bit with the number wn_frame.buffer in *kept. */
static uint32_t keep_buffers(const run_builder *builder, const wn_batch *batch, wn_run *run, uint32_t *kept)
{
    uint32_t kept_bytes = 0, n_kept = 0;
    for (uint32_t i = 0; i < builder->n_frames && n_kept < WN_RUN_BUFFERS;) {
        const uint8_t buffer = builder->frames[i]->buffer;
        uint32_t bytes = 0;
        for (; i < builder->n_frames && builder->frames[i]->buffer == buffer; i++)
            bytes += room_for(builder->frames[i]);
        if (buffer && bytes >= WN_KEEP_BYTES) {
            wn_pool_ref(run->buffers[n_kept++] = batch->buffers[buffer - 1]);
            *kept |= 1u << buffer;
            kept_bytes += bytes;
        }
    }
    return kept_bytes;
}

/* Make a run of the builder's frames, append it to a list at `end`, and return the new end of the list. */
static wn_run **emit(wn_queues *queues, const wn_batch *batch, const run_builder *builder, wn_run **end)
{
    wn_run head = {.hash = builder->flow.hash,
                   .fragment = builder->flow.fragment,
                   .n_frames = (uint16_t)builder->n_frames,
                   .forwarder = WN_FORWARDER_NONE,
                   .is_received = !builder->frames[0]->headroom,
                   .is_tcp = builder->is_tcp,
                   .is_ack = builder->is_ack,
                   .is_ect = builder->is_ect};
    uint32_t kept = 0, cost = 0;
    wn_run *run = wn_pool_allocate(&queues->pool, builder->bytes - keep_buffers(builder, batch, &head, &kept));
    if (!run) {
        release_buffers(queues, &head);
        wn_count(queues->dp, WN_C_DROP_QUEUE_FULL, builder->n_frames);
        return end;
    }
    *run = head;
    uint8_t *at = (uint8_t *)(run->frames + builder->n_frames);
    for (uint32_t i = 0; i < builder->n_frames; i++) {
        wn_frame *frame = &run->frames[i];
        *frame = *builder->frames[i];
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
    run_builder builder;
    builder.n_frames = 0;
    for (wn_frame *frame = frames; frame < frames + n_frames; frame++) {
        wn_view view;
        if (!is_forwarded(frame))
            continue;
        wn_frame_parse(frame->data, frame->len, &view);
        const flow_id flow = flow_id_of(frame, &view, queues->seed);
        if (builder.n_frames && !continues(&builder, frame, &view, flow)) {
            end = emit(queues, batch, &builder, end);
            builder.n_frames = 0;
        }
        /* A frame that continues a run will probably be coalesced, which needs its checksums verified. Verify them now,
         * while the frame is still in the CPU cache. */
        if (builder.n_frames && frame->deliver && !frame->is_verified && wn_can_coalesce(frame, &view))
            frame->is_verified = wn_checksums_right(frame->data, &view);
        frame->is_predicted = 0; /* a predicted frame gets here only if it begins a new run */
        add(&builder, frame, &view, flow);
        frame += add_predicted(&builder, frames + n_frames, &view);
    }
    if (builder.n_frames)
        emit(queues, batch, &builder, end);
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

void wn_runs_mark_gaps(wn_run *runs)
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
