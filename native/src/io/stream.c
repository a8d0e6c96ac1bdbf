/* stream.c - sends and receives a neighbour's datagrams over a TCP stream, each with a two-byte length prefix.
 *
 * No call blocks, because a stalled stream must not delay other neighbours. Bytes that the socket does not accept wait
 * in the stream's buffer, as datagrams do in a per-peer socket. The workers keep both of these queues short, and leave
 * the backlog in their flow queues (workers/send_limits.c).
 *
 * All streams are in one epoll set, which is read like a UDP socket, by one thread at a time. That thread also flushes
 * the buffers of the streams that have become writable. A stream is not freed while the datapath's read lock is held.
 *
 * Ref: docs/protocol/paths.md#frames-over-tcp.
 */
#define _GNU_SOURCE 1
#include <errno.h>
#include <linux/sockios.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <sys/ioctl.h>
#include <unistd.h>

#include "packets/bytes.h"
#include "sockets.h"

#define PREFIX_LEN 2u
#define FRAMED_MAX (PREFIX_LEN + WN_FRAME_MAX)
/* The buffer has extra room for special frames. Otherwise a full stream would lose its probes and be declared dead. */
#define QUEUE_BYTES (WN_STREAM_QUEUE_BYTES + 256u * 1024u)
#define STREAMS_PER_BATCH 8
#define READ_BYTES (256u * 1024u)
#define SHARE_BYTES (WN_ICMP_AT / STREAMS_PER_BATCH)

_Static_assert(FRAMED_MAX + READ_BYTES <= SHARE_BYTES, "a read fits in a stream's share of the arena");

struct wn_stream {
    int fd;
    int epoll;
    uint16_t forwarder;
    int err;              /* atomic; the errno with which the stream has ended; 0: it is open */
    pthread_mutex_t lock; /* protects the fields for sending, from here down to `queue` */
    bool wants_epollout;
    uint32_t first; /* the offset in `queue` of the next byte to write */
    uint32_t queued;
    uint8_t queue[QUEUE_BYTES];
    uint32_t partial_len; /* bytes received so far of an incomplete datagram, including its prefix */
    uint8_t partial[FRAMED_MAX];
};

static int error_of(const wn_stream *stream) { return __atomic_load_n(&stream->err, __ATOMIC_RELAXED); }

static bool would_block(void) { return errno == EAGAIN || errno == EINTR; }

static void end_stream(const wn_datapath *dp, wn_stream *stream, int err)
{
    int none = 0;
    if (!__atomic_compare_exchange_n(&stream->err, &none, err, false, __ATOMIC_RELAXED, __ATOMIC_RELAXED))
        return;
    epoll_ctl(stream->epoll, EPOLL_CTL_DEL, stream->fd, NULL);
    eventfd_write(dp->streams.ended_fd, 1);
}

/* ---- sending ---------------------------------------------------------------------------------- */

/* Write as much of the queue as the kernel accepts. The caller holds the stream's lock. */
static void flush(const wn_datapath *dp, wn_stream *stream)
{
    if (stream->queued == 0)
        return;
    const ssize_t sent = send(stream->fd, stream->queue + stream->first, stream->queued, MSG_DONTWAIT | MSG_NOSIGNAL);
    if (sent < 0 && !would_block()) {
        end_stream(dp, stream, errno);
        return;
    }
    if (sent > 0) {
        stream->queued -= (uint32_t)sent;
        stream->first = stream->queued ? stream->first + (uint32_t)sent : 0;
    }
    if (stream->wants_epollout != (stream->queued > 0)) {
        stream->wants_epollout = stream->queued > 0;
        struct epoll_event event = {.events = stream->wants_epollout ? EPOLLIN | EPOLLOUT : EPOLLIN,
                                    .data.u32 = stream->forwarder};
        epoll_ctl(stream->epoll, EPOLL_CTL_MOD, stream->fd, &event);
    }
}

static uint32_t framed_len(const wn_msg *msg) { return msg->len + msg->datagrams * PREFIX_LEN; }

/* Append the datagrams of a message to the queue. The caller has checked that they fit. */
static void enqueue(wn_stream *stream, const wn_batch *batch, const wn_msg *msg)
{
    const struct iovec *iov = batch->iovs + msg->iov;
    /* Move the backlog to the start of the buffer if the message needs the room, or if the backlog is no longer than
     * the bytes already sent. This keeps the cost of moving linear, and keeps a short backlog in the first pages. */
    if (stream->first >= stream->queued || stream->first + stream->queued + framed_len(msg) > QUEUE_BYTES) {
        memmove(stream->queue, stream->queue + stream->first, stream->queued);
        stream->first = 0;
    }
    uint8_t *to = stream->queue + stream->first + stream->queued;
    size_t off = 0;
    for (size_t left = msg->len; left > 0;) {
        size_t len = msg->datagrams > 1 && msg->gso_size < left ? msg->gso_size : left;
        left -= len;
        wn_put16(to, (uint16_t)len);
        to += PREFIX_LEN;
        while (len > 0) {
            const size_t chunk = iov->iov_len - off < len ? iov->iov_len - off : len;
            memcpy(to, (const uint8_t *)iov->iov_base + off, chunk);
            to += chunk;
            len -= chunk;
            off += chunk;
            if (off == iov->iov_len) {
                iov++;
                off = 0;
            }
        }
    }
    stream->queued += framed_len(msg);
}

int wn_stream_send(wn_datapath *dp, const wn_batch *batch, const wn_msg *msg)
{
    int drop = WN_C_DROP_SEND_ERROR;
    wn_rdlock(&dp->lock);
    const wn_forwarder *to = &dp->forwarders[msg->forwarder];
    wn_stream *stream = to->stream;
    /* The forwarder may have been reassigned to another neighbour while the batch was waiting. */
    if (stream && to->stream_number == msg->stream && !error_of(stream)) {
        pthread_mutex_lock(&stream->lock);
        drop = WN_C_DROP_PEER_BUSY;
        if (stream->queued + framed_len(msg) <= (msg->special ? QUEUE_BYTES : WN_STREAM_QUEUE_BYTES)) {
            enqueue(stream, batch, msg);
            flush(dp, stream);
            drop = WN_DROP_NONE;
        }
        pthread_mutex_unlock(&stream->lock);
    }
    wn_rdunlock(&dp->lock);
    return drop;
}

uint32_t wn_stream_waiting(wn_stream *stream)
{
    int unsent = 0;
    pthread_mutex_lock(&stream->lock);
    (void)ioctl(stream->fd, SIOCOUTQNSD, &unsent);
    const uint32_t waiting = error_of(stream) ? 0 : stream->queued + (uint32_t)unsent;
    pthread_mutex_unlock(&stream->lock);
    return waiting;
}

/* ---- receiving -------------------------------------------------------------------------------- */

/* Add up to `max_datagrams` datagrams from `data` to the batch, and save an incomplete datagram at the end for the next
 * call. Return the number of bytes consumed, or WN_ERR_RANGE if a datagram does not name the neighbour as sender. */
static int split(const wn_forwarder *from, wn_batch *batch, uint8_t *data, uint32_t len, uint32_t max_datagrams)
{
    wn_stream *stream = from->stream;
    uint32_t at = 0;
    stream->partial_len = 0;
    for (; max_datagrams > 0; max_datagrams--) {
        const uint32_t left = len - at;
        if (left < PREFIX_LEN || left - PREFIX_LEN < wn_get16(data + at)) {
            memcpy(stream->partial, data + at, left);
            stream->partial_len = left;
            return (int)len;
        }
        const wn_dgram dgram = {.data = data + at + PREFIX_LEN, .len = wn_get16(data + at), .by_stream = true};
        if (dgram.len < WN_NAME_LEN || memcmp(dgram.data, from->name, WN_NAME_LEN) != 0)
            return WN_ERR_RANGE;
        batch->dgrams[batch->n_dgrams++] = dgram;
        at += PREFIX_LEN + dgram.len;
    }
    return (int)at;
}

/* Receive datagrams from one stream. The socket may have more datagrams than fit in the batch. So peek at the bytes
 * first, and then consume only those that were used; epoll reports the remainder again. With MSG_TRUNC, TCP discards
 * the bytes without copying them a second time. */
static void receive(const wn_datapath *dp, const wn_forwarder *from, wn_batch *batch, uint8_t *into,
                    uint32_t max_datagrams)
{
    wn_stream *stream = from->stream;
    const uint32_t saved_len = stream->partial_len;
    const ssize_t got = recv(stream->fd, into + saved_len, READ_BYTES, MSG_DONTWAIT | MSG_PEEK);
    if (got <= 0) {
        if (got == 0 || !would_block())
            end_stream(dp, stream, got == 0 ? ECONNRESET : errno);
        return;
    }
    memcpy(into, stream->partial, saved_len);
    const int taken = split(from, batch, into, saved_len + (uint32_t)got, max_datagrams) - (int)saved_len;
    if (taken <= 0 || recv(stream->fd, into + saved_len, (size_t)taken, MSG_DONTWAIT | MSG_TRUNC) != taken)
        end_stream(dp, stream, EPROTO);
}

int wn_streams_recv(wn_datapath *dp, wn_batch *batch)
{
    struct epoll_event ready[STREAMS_PER_BATCH];
    wn_batch_reset(batch);
    wn_rdlock(&dp->lock);
    const int n = epoll_wait(dp->streams.epoll, ready, STREAMS_PER_BATCH, 0);
    for (int i = 0; i < n; i++) {
        const wn_forwarder *from = &dp->forwarders[ready[i].data.u32];
        if (ready[i].events & EPOLLOUT) {
            pthread_mutex_lock(&from->stream->lock);
            flush(dp, from->stream);
            pthread_mutex_unlock(&from->stream->lock);
        }
        if (ready[i].events != EPOLLOUT)
            receive(dp, from, batch, batch->arena + (size_t)i * SHARE_BYTES, WN_DGRAMS / (uint32_t)n);
    }
    wn_rdunlock(&dp->lock);
    return (int)batch->n_dgrams;
}

/* ---- opening and closing ---------------------------------------------------------------------- */

int wn_streams_fd(wn_datapath *dp)
{
    if (dp->streams.epoll < 0)
        dp->streams.epoll = epoll_create1(EPOLL_CLOEXEC);
    return dp->streams.epoll;
}

void wn_streams_watch(wn_datapath *dp, int fd)
{
    wn_wrlock(&dp->lock);
    dp->streams.ended_fd = fd;
    wn_wrunlock(&dp->lock);
}

void wn_stream_free(wn_forwarder *owner)
{
    if (!owner->stream)
        return;
    /* Closing alone would leave the socket in the epoll set while the control process still has a descriptor of it. */
    epoll_ctl(owner->stream->epoll, EPOLL_CTL_DEL, owner->stream->fd, NULL);
    close(owner->stream->fd);
    pthread_mutex_destroy(&owner->stream->lock);
    free(owner->stream);
    owner->stream = NULL;
    owner->stream_use = WN_STREAM_UNUSED;
}

int wn_stream_open(wn_datapath *dp, uint16_t forwarder, int fd)
{
    struct epoll_event readable = {.events = EPOLLIN, .data.u32 = forwarder};
    wn_stream *stream = calloc(1, sizeof *stream);
    int result = WN_OK;
    wn_wrlock(&dp->lock);
    if (forwarder >= WN_NEIGHBOURS_MAX || !dp->forwarders[forwarder].in_use) {
        result = WN_ERR_RANGE;
    } else if (!stream || epoll_ctl(wn_streams_fd(dp), EPOLL_CTL_ADD, fd, &readable) != 0) {
        result = WN_ERR_SYSCALL;
    } else {
        wn_forwarder *owner = &dp->forwarders[forwarder];
        stream->fd = fd;
        stream->epoll = dp->streams.epoll;
        stream->forwarder = forwarder;
        pthread_mutex_init(&stream->lock, NULL);
        wn_stream_free(owner);
        owner->stream = stream;
        owner->stream_use = WN_STREAM_RECEIVES;
        owner->stream_number = dp->streams.last_number = dp->streams.last_number % UINT32_MAX + 1;
    }
    wn_wrunlock(&dp->lock);
    if (result != WN_OK) {
        free(stream);
        close(fd);
    }
    return result;
}

void wn_stream_use(wn_datapath *dp, uint16_t forwarder, uint8_t use)
{
    wn_wrlock(&dp->lock);
    if (forwarder < WN_NEIGHBOURS_MAX && dp->forwarders[forwarder].stream)
        dp->forwarders[forwarder].stream_use = use;
    wn_wrunlock(&dp->lock);
}

void wn_stream_close(wn_datapath *dp, uint16_t forwarder)
{
    wn_wrlock(&dp->lock);
    if (forwarder < WN_NEIGHBOURS_MAX)
        wn_stream_free(&dp->forwarders[forwarder]);
    wn_wrunlock(&dp->lock);
}

int wn_stream_error(wn_datapath *dp, uint16_t forwarder)
{
    wn_rdlock(&dp->lock);
    const wn_stream *stream = forwarder < WN_NEIGHBOURS_MAX ? dp->forwarders[forwarder].stream : NULL;
    const int err = stream ? error_of(stream) : ENOTCONN;
    wn_rdunlock(&dp->lock);
    return err;
}
