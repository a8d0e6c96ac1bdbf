/* steps.c - the two steps of a worker: reading a source, and forwarding a job.
 *
 * Both steps run without the workers' lock, and use the same stages as the Python pipelines (router/pipeline/).
 * workers.c explains sources, and queues/queues.h explains runs, jobs and links.
 */
#include <errno.h>
#include <poll.h>

#include "io/sockets.h"
#include "tables/tables.h"
#include "workers.h"

/* Target size of one read. This much data stays in the CPU cache, and lets several workers share one socket. */
#define READ_BYTES (512u * 1024u)
#define READ_MIN 4u
#define READ_MAX 256u
/* If a port is read again within this time, a whole batch is read. Otherwise only one frame is read, because a second
 * read would delay that frame by a system call. */
#define BATCH_READ_NS 100000u
/* A read is a UDP burst if it drains the port, has at least UDP_BURST_FRAMES frames, and ends with a UDP frame shorter
 * than UDP_BURST_LEN; see wait_for_work in workers.c. */
#define UDP_BURST_FRAMES 8u
#define UDP_BURST_LEN 400u
/* Load shedding. A socket that is still half full after OVERLOAD_NS of reading gets more datagrams than the workers can
 * decrypt. Flows are unknown before decryption, so datagrams longer than SHORT_LEN are discarded until the socket is
 * empty. While the overload lasts, shedding resumes whenever the socket has not been empty for BACKLOG_NS. Heartbeats,
 * requests and acknowledgements are short, so they pass. */
#define OVERLOAD_NS 100000000u
#define BACKLOG_NS 5000000u
#define SHORT_LEN 512u
/* For this long after shedding, IP datagrams may lack fragments. Shedding starts and stops many times a second. */
#define GAPS_AFTER_SHEDDING_NS 1000000000u
/* Once this many frames have been read from a port that never became empty, IP datagrams may lack fragments. A TAP
 * queues 1,000 frames, so after an overflow we read 1,000 frames before we reach the gap. This limit is lower, because
 * the datagram that has the gap begins a little before it. */
#define GAPS_AFTER_FRAMES 900u

static uint32_t seconds(uint64_t now_ns) { return (uint32_t)(now_ns / 1000000000u); }

static bool is_udp_burst(const wn_batch *batch)
{
    wn_view view;
    if (batch->n_frames < UDP_BURST_FRAMES || !batch->is_drained)
        return false;
    const wn_frame *last = &batch->frames[batch->n_frames - 1];
    return last->len < UDP_BURST_LEN && wn_frame_parse(last->data, last->len, &view) == WN_OK &&
           view.l4_proto == IPPROTO_UDP;
}

static int read_port(wn_worker *self, const wn_reader *from, uint64_t pause_ns)
{
    wn_datapath *dp = self->workers->dp;
    const int kind = from->number == WN_SOURCE_PORT ? self->workers->settings.kind : WN_PORT_TAP;
    const uint32_t max_frames = pause_ns < BATCH_READ_NS || from->backlog_ns ? from->max_frames : 1;
    if (kind == WN_PORT_TAP && from->long_reads)
        wn_lend_buffers(self->workers->queues, self->batch, max_frames);
    int got = wn_port_read(dp, self->batch, from->fd, kind, max_frames);
    if (got < 0) /* retry, since a packet socket reports once that its interface was down */
        got = wn_port_read(dp, self->batch, from->fd, kind, max_frames);
    self->saw_udp_burst = is_udp_burst(self->batch);
    return got;
}

static int read_socket(wn_worker *self, wn_reader *from, uint64_t now_ns)
{
    if (now_ns < from->shed_until_ns ? from->backlog_ns > BACKLOG_NS
                                     : from->backlog_ns > OVERLOAD_NS && wn_udp_is_half_full(from->fd)) {
        from->shed_until_ns = now_ns + OVERLOAD_NS;
        return wn_udp_recv_short(self->workers->dp, self->batch, from->fd, SHORT_LEN);
    }
    if (from->long_reads)
        wn_lend_buffers(self->workers->queues, self->batch, from->max_frames);
    return wn_udp_recv(self->workers->dp, self->batch, from->fd, from->max_frames);
}

static int read_streams(wn_worker *self, const wn_reader *from)
{
    const int got = wn_streams_recv(self->workers->dp, self->batch);
    self->batch->is_drained = poll(&(struct pollfd){.fd = from->fd, .events = POLLIN}, 1, 0) == 0;
    return got;
}

int wn_step_read(wn_worker *self, wn_reader *from, uint64_t now_ns)
{
    const wn_batch *batch = self->batch;
    const uint64_t pause_ns = now_ns - from->last_ns;
    const int got = from->number < WN_FAMILIES          ? read_socket(self, from, now_ns)
                    : from->number == WN_SOURCE_STREAMS ? read_streams(self, from)
                                                        : read_port(self, from, pause_ns);
    from->last_ns = now_ns;
    /* Count only part of a long pause. It means that the process was stopped or throttled, not that it is busy. */
    from->backlog_ns = batch->is_drained ? 0 : from->backlog_ns + (pause_ns < BACKLOG_NS ? pause_ns : BACKLOG_NS);
    from->backlog_frames += batch->n_frames;
    self->may_have_gaps = from->backlog_frames >= GAPS_AFTER_FRAMES ||
                          (from->shed_until_ns && now_ns < from->shed_until_ns + GAPS_AFTER_SHEDDING_NS);
    from->backlog_frames = batch->is_drained ? 0 : from->backlog_frames;
    if (got <= 0)
        return got;
    uint32_t bytes = 0, longest = 0;
    /* a read returns frames or datagrams, not both */
    for (uint32_t i = 0; i < batch->n_frames + batch->n_dgrams; i++) {
        const uint32_t len = batch->n_frames ? batch->frames[i].len : batch->dgrams[i].len;
        bytes += len;
        longest = len > longest ? len : longest;
    }
    from->long_reads = (uint8_t)(from->long_reads << 1 | (longest >= WN_KEEP_BYTES));
    uint32_t max_frames = READ_BYTES / (bytes / (uint32_t)got + 1);
    if (bytes / (uint32_t)got >= WN_KEEP_BYTES && max_frames > WN_BUFFERS)
        max_frames = WN_BUFFERS;
    if (got == 1 && batch->is_drained) /* offer few receive slots, since each one delays a lone datagram */
        max_frames = READ_MIN;
    from->max_frames = max_frames < READ_MIN ? READ_MIN : max_frames > READ_MAX ? READ_MAX : max_frames;
    wn_count(self->workers->dp, WN_C_DIRECT_BATCHES, 1);
    return (int)bytes;
}

/* Append runs to a list, and return the new end of the list. */
static wn_run **append(wn_run **end, wn_run *runs)
{
    for (*end = runs; *end;)
        end = &(*end)->next;
    return end;
}

static wn_run *decapsulate(wn_workers *workers, wn_batch *batch, uint32_t now_s)
{
    wn_run *runs = NULL, **end = &runs;
    wn_rdlock(&workers->dp->step_lock);
    wn_open(workers->dp, batch);
    for (int got = WN_MORE; got & WN_MORE;) {
        got = wn_decap(workers->dp, batch, now_s);
        wn_events_add(workers, batch);
        end = append(end, wn_runs_copy(workers->queues, batch));
    }
    wn_rdunlock(&workers->dp->step_lock);
    return runs;
}

wn_run *wn_step_classify(wn_worker *self, uint64_t now_ns)
{
    wn_batch *batch = self->batch;
    wn_run *runs = batch->n_dgrams ? decapsulate(self->workers, batch, seconds(now_ns))
                                   : wn_runs_copy(self->workers->queues, batch);
    if (self->may_have_gaps)
        wn_runs_mark_gaps(runs);
    return runs;
}

/* Encapsulate and send the frames of a batch. Append the runs of deferred copies at `end`, and return the new end. */
static wn_run **transmit(wn_workers *workers, wn_batch *batch, wn_run **end, uint32_t now_s)
{
    wn_datapath *dp = workers->dp;
    for (int got = WN_MORE; got & WN_MORE;) {
        got = wn_encap(dp, batch, now_s);
        if (batch->n_injects)
            wn_port_write(dp, batch, workers->settings.port_fd);
        if (batch->n_copies)
            end = append(end, wn_runs_of_copies(workers->queues, batch));
        if (!batch->n_msgs)
            continue;
        wn_seal(dp, batch);
        /* If the shared socket is full and no per-peer socket can be opened, drop the message. Waiting would delay
         * all other neighbours. */
        while (wn_udp_send(dp, batch, &workers->settings.sockets) != WN_OK)
            wn_count(dp, WN_C_DROP_PEER_BUSY, batch->msgs[batch->next_msg++].frames);
        wn_events_add(workers, batch);
    }
    return end;
}

/* Record the neighbour and the link to which each run was sent. A flow with several receivers gets no link, so it never
 * waits for one. Instead, a copy of each frame waits for each link (wn_batch.copies). */
static void record_forwarders(wn_datapath *dp, wn_run *job, const wn_batch *batch, bool received)
{
    wn_rdlock(&dp->lock);
    for (wn_run *run = job; run; run = run->next) {
        const wn_frame *frame = &batch->frames[run->loaded_at];
        if (run->is_received != received || frame->to == WN_FORWARDER_NONE)
            continue;
        const wn_forwarder *to = &dp->forwarders[frame->to];
        const bool has_link = wn_has_own_link(to);
        if (has_link && !frame->is_copy && (frame->flood || frame->n_targets))
            continue;
        run->forwarder = frame->to;
        run->link = has_link ? (uint16_t)(frame->to + 1) : 0;
        run->family = (uint8_t)wn_addr_family(&to->addr);
    }
    wn_rdunlock(&dp->lock);
}

wn_run *wn_step_forward(wn_worker *self, wn_run *job, uint64_t now_ns)
{
    wn_workers *workers = self->workers;
    wn_datapath *dp = workers->dp;
    wn_batch *batch = self->batch;
    wn_run *copies = NULL, **end = &copies;
    for (int received = 1; received >= 0; received--) {
        if (!wn_runs_load(job, batch, received) || (!received && !wn_lookup(dp, batch, seconds(now_ns))))
            continue;
        if (received && wn_coalesce(dp, batch, workers->settings.gso_types))
            wn_port_write(dp, batch, workers->settings.port_fd);
        end = transmit(workers, batch, end, seconds(now_ns));
        if (batch->n_msgs)
            record_forwarders(dp, job, batch, received);
    }
    return copies;
}
