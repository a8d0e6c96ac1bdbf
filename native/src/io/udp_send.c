/* udp_send.c - sends a batch's messages, many per system call. A message is one datagram, or a UDP GSO batch of
 * equally long datagrams.
 *
 * The kernel may refuse a GSO batch (UDP_SEGMENT) although it accepts the single datagrams. The possible causes are
 * IPsec on the path, an interface without checksum offload, an old kernel, and a change of the path MTU. The datagrams
 * are then sent one by one, and GSO stays off for this neighbour during a back-off (base/offload_backoff.c).
 */
#define _GNU_SOURCE 1
#include <errno.h>
#include <netinet/udp.h>

#include "sockets.h"

#ifndef UDP_SEGMENT
#define UDP_SEGMENT 103
#endif
#define BURST 64u

/* Count `frames` frames of a refused message as dropped, and add an event unless the error was `reported` already. */
static void drop_refused(wn_datapath *dp, wn_batch *batch, const wn_msg *msg, int err, uint16_t frames, bool reported)
{
    bool is_too_long = err == EMSGSIZE;
    wn_event event = {.kind = is_too_long ? WN_EVENT_PATH_MTU : WN_EVENT_SEND_ERROR,
                      .forwarder = msg->forwarder,
                      .addr = wn_endpoint_addr(&msg->to),
                      .port = wn_endpoint_port(&msg->to),
                      .frame_len = msg->gso_size,
                      .err = err};
    wn_count(dp, is_too_long ? WN_C_DROP_PATH_MTU : WN_C_DROP_SEND_ERROR, frames);
    if (!reported)
        wn_batch_add_event(batch, &event);
}

static void count_sent(wn_datapath *dp, const wn_msg *msgs, uint32_t n)
{
    uint64_t datagrams = 0;
    uint64_t frames = 0;
    uint64_t bytes = 0;
    for (uint32_t i = 0; i < n; i++) {
        wn_forwarder *to = &dp->forwarders[msgs[i].forwarder];
        wn_add64(&to->tx_frames, msgs[i].frames);
        wn_add64(&to->tx_datagrams, msgs[i].datagrams);
        wn_add64(&to->tx_bytes, msgs[i].len);
        datagrams += msgs[i].datagrams;
        frames += msgs[i].frames;
        bytes += msgs[i].len;
    }
    wn_count(dp, WN_C_SENT_DATAGRAMS, datagrams);
    wn_count(dp, WN_C_SENT_FRAMES, frames);
    wn_count(dp, WN_C_SENT_BYTES, bytes);
}

static int send_all(int fd, struct mmsghdr *out, uint32_t n)
{
    int sent = 0;
    do
        sent = sendmmsg(fd, out, n, MSG_DONTWAIT);
    while (sent < 0 && errno == EINTR);
    return sent;
}

/* Room for the cmsgs of a message: its source address, and either its TTL or its GSO size. */
typedef struct ancillary {
    _Alignas(struct cmsghdr) uint8_t bytes[CMSG_SPACE(sizeof(struct in6_pktinfo)) + CMSG_SPACE(sizeof(int))];
} ancillary;

static void add_cmsg(struct msghdr *msg, ancillary *control, int level, int type, const void *value, size_t len)
{
    struct cmsghdr *c = (struct cmsghdr *)(void *)(control->bytes + msg->msg_controllen);
    c->cmsg_level = level;
    c->cmsg_type = type;
    c->cmsg_len = (socklen_t)CMSG_LEN(len);
    memcpy(CMSG_DATA(c), value, len);
    msg->msg_control = control->bytes;
    msg->msg_controllen += (socklen_t)CMSG_SPACE(len);
}

/* Add the cmsg for the source address. A neighbour that dialled one of our addresses must get its datagrams from that
 * address, because firewalls and NAT on the path may block any other. */
static void add_source(const wn_msg *msg, struct msghdr *to, ancillary *control)
{
    if (!wn_addr_is_set(&msg->from))
        return;
    if (wn_endpoint_family(&msg->to) == WN_IPV4) {
        struct in_pktinfo info = {.ipi_spec_dst.s_addr = wn_addr_ipv4(&msg->from)};
        add_cmsg(to, control, IPPROTO_IP, IP_PKTINFO, &info, sizeof info);
    } else {
        struct in6_pktinfo info = {0};
        memcpy(&info.ipi6_addr, &msg->from, sizeof msg->from);
        add_cmsg(to, control, IPPROTO_IPV6, IPV6_PKTINFO, &info, sizeof info);
    }
}

static void add_ttl(const wn_msg *msg, struct msghdr *to, ancillary *control)
{
    const int ttl = msg->ttl;
    if (wn_endpoint_family(&msg->to) == WN_IPV4)
        add_cmsg(to, control, IPPROTO_IP, IP_TTL, &ttl, sizeof ttl);
    else
        add_cmsg(to, control, IPPROTO_IPV6, IPV6_HOPLIMIT, &ttl, sizeof ttl);
}

/* If `err` suggests that the host has lost the message's source address, unset that address and return true. The caller
 * then sends the message again, and the kernel chooses the source. */
static bool retry_without_source(wn_msg *msg, int err)
{
    if (!wn_addr_is_set(&msg->from) || msg->from_only || (err != EINVAL && err != ENETUNREACH && err != EADDRNOTAVAIL))
        return false;
    msg->from = (wn_addr){{0}};
    return true;
}

/* Send msgs[0..n) on one socket. Return the number of messages sent before an error; -1 if the first one failed. */
static int send_messages(const wn_batch *batch, wn_msg *msgs, uint32_t n, int fd)
{
    struct mmsghdr out[BURST];
    ancillary control[BURST];
    for (uint32_t i = 0; i < n; i++) {
        wn_msg *msg = &msgs[i];
        out[i].msg_hdr = (struct msghdr){.msg_name = &msg->to,
                                         .msg_namelen = wn_endpoint_len(&msg->to),
                                         .msg_iov = batch->iovs + msg->iov,
                                         .msg_iovlen = (uint16_t)msg->n_iov};
        add_source(msg, &out[i].msg_hdr, &control[i]);
        if (msg->datagrams > 1)
            add_cmsg(&out[i].msg_hdr, &control[i], IPPROTO_UDP, UDP_SEGMENT, &msg->gso_size, sizeof msg->gso_size);
        else if (msg->ttl)
            add_ttl(msg, &out[i].msg_hdr, &control[i]);
    }
    return send_all(fd, out, n);
}

/* ---- GSO batches, datagram by datagram ------------------------------------------------------------- */

static uint32_t first_len(const wn_msg *msg) { return msg->len < msg->gso_size ? msg->len : msg->gso_size; }

/* Estimate the number of frames in the first datagram of a GSO batch. The message records only the total. */
static uint16_t first_frames(const wn_msg *msg) { return (uint16_t)(msg->frames / msg->datagrams); }

/* Prepare up to BURST datagrams of a GSO batch as separate messages in `out`, and return their number. Sealed datagrams
 * all lie in one iovec, which is split into `pieces`. Unencrypted datagrams begin and end at iovec boundaries. */
static uint32_t split_gso_batch(const wn_batch *batch, wn_msg *msg, struct mmsghdr *out, struct iovec *pieces,
                                ancillary *control)
{
    struct iovec *iov = batch->iovs + msg->iov;
    size_t off = 0;
    uint32_t left = msg->len;
    uint32_t n = 0;
    for (; n < BURST && left > 0; n++) {
        size_t len = left < msg->gso_size ? left : msg->gso_size;
        struct msghdr *to = &out[n].msg_hdr;
        *to = (struct msghdr){.msg_name = &msg->to, .msg_namelen = wn_endpoint_len(&msg->to)};
        add_source(msg, to, &control[n]);
        left -= (uint32_t)len;
        if (iov->iov_len - off >= len) {
            pieces[n] = (struct iovec){(uint8_t *)iov->iov_base + off, len};
            to->msg_iov = &pieces[n];
            to->msg_iovlen = 1;
            off += len;
            if (off == iov->iov_len) {
                iov++;
                off = 0;
            }
            continue;
        }
        to->msg_iov = iov;
        for (; len > 0; iov++, to->msg_iovlen++)
            len -= iov->iov_len < len ? iov->iov_len : len;
    }
    return n;
}

/* Remove the first datagram from a GSO batch. */
static void pop_datagram(const wn_batch *batch, wn_msg *msg)
{
    size_t len = first_len(msg);
    msg->frames = (uint16_t)(msg->frames - first_frames(msg));
    msg->len -= (uint32_t)len;
    msg->datagrams--;
    while (len > 0) {
        struct iovec *iov = batch->iovs + msg->iov;
        size_t chunk = iov->iov_len < len ? iov->iov_len : len;
        iov->iov_base = (uint8_t *)iov->iov_base + chunk;
        iov->iov_len -= chunk;
        len -= chunk;
        if (iov->iov_len == 0) {
            msg->iov++;
            msg->n_iov--;
        }
    }
}

/* Send the datagrams of a GSO batch one by one, until none is left (WN_OK), the socket would block
 * (WN_ERR_AGAIN), or the kernel refuses one (WN_ERR_SYSCALL). Remove the sent datagrams from the message, and add
 * their number to *n_sent. */
static int send_without_gso(wn_datapath *dp, wn_batch *batch, wn_msg *msg, int fd, uint32_t *n_sent)
{
    struct mmsghdr out[BURST];
    struct iovec pieces[BURST];
    ancillary control[BURST];
    while (msg->datagrams > 0) {
        int sent = send_all(fd, out, split_gso_batch(batch, msg, out, pieces, control));
        if (sent < 0)
            return errno == EAGAIN || errno == EWOULDBLOCK ? WN_ERR_AGAIN : WN_ERR_SYSCALL;
        wn_msg part = *msg;
        for (int i = 0; i < sent; i++)
            pop_datagram(batch, msg);
        part.len -= msg->len;
        part.frames = (uint16_t)(part.frames - msg->frames);
        part.datagrams = (uint16_t)(part.datagrams - msg->datagrams);
        count_sent(dp, &part, 1);
        *n_sent += (uint32_t)sent;
    }
    return WN_OK;
}

/* ---- the batch -------------------------------------------------------------------------------- */

/* Return true if a message for an encrypted neighbour has not been sealed, because the caller skipped wn_seal. */
static bool unsealed(const wn_msg *msg) { return msg->key && !msg->sealed; }

static wn_offload_backoff *backoff_of(wn_datapath *dp, const wn_msg *msg)
{
    return &dp->forwarders[msg->forwarder].gso_backoff;
}

static bool must_avoid_gso(wn_datapath *dp, const wn_msg *msg)
{
    return msg->datagrams > 1 && !wn_offload_backoff_expired(backoff_of(dp, msg));
}

/* Return the number of messages, from the next one on, that one sendmmsg on `fd` can send. */
static uint32_t count_sendable(wn_datapath *dp, const wn_batch *batch, int fd, const wn_sockets *sockets)
{
    const wn_msg *first = &batch->msgs[batch->next_msg];
    uint32_t n = 1;
    while (n < BURST && batch->next_msg + n < batch->n_msgs && !unsealed(&first[n]) && !must_avoid_gso(dp, &first[n]) &&
           !first[n].stream && wn_send_fd(dp, &first[n], sockets) == fd)
        n++;
    return n;
}

static void record_sent(wn_datapath *dp, const wn_msg *msgs, uint32_t n)
{
    count_sent(dp, msgs, n);
    for (uint32_t i = 0; i < n; i++)
        if (msgs[i].datagrams > 1)
            wn_offload_backoff_reset(backoff_of(dp, &msgs[i]));
}

/* Return true for the errors with which the kernel refuses a GSO batch whose datagrams are too long. */
static bool too_long(int err) { return err == EMSGSIZE || err == EINVAL; }

/* Handle a message that the kernel refused with `err`, or that must go without GSO during a back-off (`err` is 0). Send
 * its datagrams one by one where that can help, and drop the others. Return WN_ERR_AGAIN if the socket would block. */
static int send_refused(wn_datapath *dp, wn_batch *batch, wn_msg *msg, int fd, int err)
{
    const int reason = err;
    uint32_t n_sent = 0;
    bool gso = msg->datagrams > 1;
    bool is_backoff_started = err == 0;
    bool reported = false;
    while (gso || err == ECONNABORTED) {
        /* ECONNABORTED was pending on the socket and is unrelated to the message, so the message is retried. */
        int done = send_without_gso(dp, batch, msg, fd, &n_sent);
        int send_err = done == WN_ERR_SYSCALL ? errno : 0;
        if (retry_without_source(msg, send_err))
            continue;
        if (n_sent > 0 && gso && !is_backoff_started && !(reported && too_long(reason))) {
            is_backoff_started = true;
            wn_count(dp, WN_C_REFUSED_SEGMENTS, 1);
            wn_event event = {.kind = WN_EVENT_SEGMENTS,
                              .forwarder = msg->forwarder,
                              .addr = wn_endpoint_addr(&msg->to),
                              .port = wn_endpoint_port(&msg->to),
                              .frame_len = msg->gso_size,
                              .err = reason};
            if (wn_offload_backoff_start(backoff_of(dp, msg), reason))
                wn_batch_add_event(batch, &event);
        }
        if (done == WN_OK || done == WN_ERR_AGAIN)
            return done;
        err = send_err;
        if (send_err != EMSGSIZE)
            break;
        /* Drop only this datagram, since a later one may be shorter. */
        drop_refused(dp, batch, msg, send_err, first_frames(msg), reported);
        reported = true;
        pop_datagram(batch, msg);
    }
    if (msg->datagrams > 0)
        drop_refused(dp, batch, msg, err, msg->frames, reported);
    return WN_OK;
}

/* Handle a full socket: assign per-peer sockets to the neighbour, or drop the message. Return true if sending can
 * continue, and false if the caller has to wait for the socket. */
static bool handle_full_socket(wn_datapath *dp, wn_batch *batch, const wn_msg *msg, const wn_sockets *sockets)
{
    switch (wn_peer_socket_assign(dp, msg->forwarder, wn_endpoint_family(&msg->to), sockets)) {
    case WN_PEER_SOCKET_ASSIGNED:
        return true;
    case WN_PEER_SOCKET_FULL:
        wn_count(dp, WN_C_DROP_PEER_BUSY, msg->frames);
        batch->next_msg++;
        return true;
    default:
        return false;
    }
}

int wn_udp_send(wn_datapath *dp, wn_batch *batch, const wn_sockets *sockets)
{
    while (batch->next_msg < batch->n_msgs) {
        wn_msg *first = &batch->msgs[batch->next_msg];
        int fd = wn_send_fd(dp, first, sockets);
        int err = 0;
        if (unsealed(first)) {
            wn_count(dp, WN_C_DROP_KEY_CHANGED, first->frames);
            batch->next_msg++;
            continue;
        }
        if (first->stream) {
            const int drop = wn_stream_send(dp, batch, first);
            if (drop == WN_DROP_NONE)
                count_sent(dp, first, 1);
            else
                wn_count(dp, drop, first->frames);
            batch->next_msg++;
            continue;
        }
        if (fd < 0) {
            drop_refused(dp, batch, first, EAFNOSUPPORT, first->frames, false);
            batch->next_msg++;
            continue;
        }
        if (!must_avoid_gso(dp, first)) {
            int sent = send_messages(batch, first, count_sendable(dp, batch, fd, sockets), fd);
            if (sent >= 0) {
                record_sent(dp, first, (uint32_t)sent);
                batch->next_msg += (uint32_t)sent;
                continue;
            }
            err = errno;
            if (first->datagrams < 2 && retry_without_source(first, err))
                continue;
        }
        batch->err = err;
        if (err == EAGAIN || err == EWOULDBLOCK || send_refused(dp, batch, first, fd, err) == WN_ERR_AGAIN) {
            if (handle_full_socket(dp, batch, first, sockets))
                continue;
            batch->err = EAGAIN;
            return WN_ERR_AGAIN;
        }
        batch->next_msg++;
    }
    return WN_OK;
}
