/* port.c - reads and writes frames with virtio headers at the bridge port, which is a TAP or a packet socket.
 *
 * A TAP returns one frame per read, and a packet socket returns many per recvmmsg. The packet socket delivers VLAN tags
 * separately (PACKET_AUXDATA), and this file puts them back into the frames.
 */
#define _GNU_SOURCE 1
#include <errno.h>
#include <linux/if_packet.h>
#include <unistd.h>

#include "encapsulation/stages.h"
#include "packets/bytes.h"
#include "sockets.h"

#define PACKET_BURST 16u
/* Maximum number of receive errors that one call of read_packet skips. */
#define PACKET_ERRORS_MAX 1024u
#define VLAN_LEN 4u

/* Length of the largest super-frame with all its headers. The kernel never delivers more in one read. */
#define READ_MAX (WN_FRAME_MAX + 64u)

_Static_assert(WN_HEADROOM + READ_MAX <= WN_DGRAM_SLOT, "a lent buffer takes any frame");

static uint8_t *next_slot(const wn_batch *batch, uint32_t used) { return batch->arena + used + WN_HEADROOM; }

static uint32_t used_after(uint32_t used, uint32_t len) { return (used + WN_HEADROOM + len + 63u) & ~63u; }

static bool room_for(const wn_batch *batch, uint32_t used)
{
    return used < WN_CAPTURE_BUDGET && used + WN_HEADROOM + READ_MAX <= WN_ICMP_AT && batch->n_frames < WN_FRAMES / 2;
}

static int read_tap(wn_batch *batch, int fd, uint32_t max_frames)
{
    while (batch->n_frames < max_frames && room_for(batch, batch->arena_used)) {
        const bool is_lent = batch->n_frames < batch->n_buffers;
        uint8_t *frame = is_lent ? batch->buffers[batch->n_frames] + WN_HEADROOM : next_slot(batch, batch->arena_used);
        ssize_t got = read(fd, frame - WN_VNET_LEN, WN_VNET_LEN + READ_MAX);
        if (got < 0 && errno == EINTR)
            continue;
        batch->is_drained = got < 0 && (errno == EAGAIN || errno == EWOULDBLOCK);
        if (batch->is_drained)
            break;
        if (got < 0) {
            batch->err = errno;
            return batch->n_frames ? (int)batch->n_frames : WN_ERR_SYSCALL;
        }
        if (got < (ssize_t)WN_VNET_LEN)
            continue;
        wn_frame *to = wn_batch_add_frame(batch);
        to->data = frame;
        to->len = (uint32_t)got - WN_VNET_LEN;
        to->headroom = 1;
        to->buffer = is_lent ? (uint8_t)batch->n_frames : 0;
        memcpy(&to->vnet, frame - WN_VNET_LEN, WN_VNET_LEN);
        if (!is_lent)
            batch->arena_used = used_after(batch->arena_used, to->len);
    }
    return (int)batch->n_frames;
}

/* Restore the 802.1Q tag that the kernel removed on reception. The frame grows into its headroom. */
static void restore_tag(wn_frame *frame, struct msghdr *msg)
{
    for (struct cmsghdr *c = CMSG_FIRSTHDR(msg); c; c = CMSG_NXTHDR(msg, c)) {
        struct tpacket_auxdata aux;
        if (c->cmsg_level != SOL_PACKET || c->cmsg_type != PACKET_AUXDATA || c->cmsg_len < CMSG_LEN(sizeof aux))
            continue;
        memcpy(&aux, CMSG_DATA(c), sizeof aux);
        if (!(aux.tp_status & TP_STATUS_VLAN_VALID) || frame->len < WN_ETH_LEN)
            return;
        uint16_t tpid = aux.tp_status & TP_STATUS_VLAN_TPID_VALID ? aux.tp_vlan_tpid : 0x8100;
        frame->data -= VLAN_LEN;
        memmove(frame->data, frame->data + VLAN_LEN, 2 * WN_MAC_LEN);
        wn_put16(frame->data + 2 * WN_MAC_LEN, tpid);
        wn_put16(frame->data + 2 * WN_MAC_LEN + 2, aux.tp_vlan_tci);
        frame->len += VLAN_LEN;
        if (frame->vnet.flags & WN_VNET_NEEDS_CSUM)
            frame->vnet.csum_start = (uint16_t)(frame->vnet.csum_start + VLAN_LEN);
        return;
    }
}

/* Return true if an error means that the interface is gone or down. Any other error means that the kernel dropped one
 * frame, because a virtio header cannot describe it. */
static bool is_port_lost(int err)
{
    return err == ENETDOWN || err == ENODEV || err == ENXIO || err == EBADF || err == ENOTSOCK;
}

static int read_packet(wn_datapath *dp, wn_batch *batch, int fd)
{
    uint32_t errors = 0;
    struct mmsghdr msgs[PACKET_BURST];
    struct iovec iovs[PACKET_BURST];
    _Alignas(struct cmsghdr) uint8_t control[PACKET_BURST][CMSG_SPACE(sizeof(struct tpacket_auxdata))];
    while (room_for(batch, batch->arena_used)) {
        uint32_t n = 0;
        uint32_t used = batch->arena_used;
        for (; n < PACKET_BURST && room_for(batch, used); n++) {
            iovs[n] = (struct iovec){next_slot(batch, used) - WN_VNET_LEN, WN_VNET_LEN + READ_MAX};
            msgs[n].msg_hdr = (struct msghdr){
                .msg_iov = &iovs[n], .msg_iovlen = 1, .msg_control = control[n], .msg_controllen = sizeof control[n]};
            used = used_after(used, READ_MAX);
        }
        int got = recvmmsg(fd, msgs, n, MSG_DONTWAIT, NULL);
        if (got < 0 && errno == EINTR)
            continue;
        batch->is_drained = got < 0 && (errno == EAGAIN || errno == EWOULDBLOCK);
        if (batch->is_drained)
            break;
        if (got < 0 && !is_port_lost(errno) && errors < PACKET_ERRORS_MAX) {
            errors++;
            wn_count(dp, WN_C_DROP_BAD_OFFLOAD, 1);
            continue;
        }
        if (got < 0) {
            batch->err = errno;
            return batch->n_frames ? (int)batch->n_frames : WN_ERR_SYSCALL;
        }
        for (int i = 0; i < got; i++) {
            uint8_t *start = iovs[i].iov_base;
            if (msgs[i].msg_len < WN_VNET_LEN)
                continue;
            wn_frame *to = wn_batch_add_frame(batch);
            to->data = start + WN_VNET_LEN;
            to->len = msgs[i].msg_len - WN_VNET_LEN;
            to->headroom = 1;
            memcpy(&to->vnet, start, WN_VNET_LEN);
            restore_tag(to, &msgs[i].msg_hdr);
            batch->arena_used = used_after((uint32_t)(start - batch->arena), WN_VNET_LEN + to->len);
        }
        if ((uint32_t)got < n)
            break;
    }
    return (int)batch->n_frames;
}

/* `max_frames` applies only to a TAP, since a packet socket delivers many frames in one system call. */
int wn_port_read(wn_datapath *dp, wn_batch *batch, int fd, int kind, uint32_t max_frames)
{
    wn_batch_reset(batch);
    return kind == WN_PORT_PACKET ? read_packet(dp, batch, fd) : read_tap(batch, fd, max_frames);
}

static ssize_t write_iov(int fd, const struct iovec *iov, uint32_t n_iov)
{
    ssize_t written = 0;
    do
        written = writev(fd, iov, (int)n_iov);
    while (written < 0 && errno == EINTR);
    return written;
}

static int drop_reason_of(int err)
{
    if (err == EAGAIN || err == ENOBUFS || err == ENOMEM)
        return WN_C_DROP_PORT_BUSY;
    if (err == EMSGSIZE)
        return WN_C_DROP_FRAME_TOO_LONG;
    return err == EINVAL ? WN_C_DROP_PORT_REFUSED : WN_C_DROP_PORT_DOWN;
}

typedef struct write_totals {
    uint64_t frames;
    uint64_t bytes;
} write_totals;

/* Write the frames of a refused super-frame one by one, and return true if the kernel accepts any. In that case, start
 * the back-off for this GSO type. */
static bool write_uncoalesced(wn_datapath *dp, wn_batch *batch, const wn_inject *inject, int fd, write_totals *done)
{
    wn_vnet plain = {0};
    int err = errno;
    int gso_type = wn_gso_type_index(&inject->vnet);
    uint64_t before = done->frames;
    wn_uncoalesce(&batch->frames[inject->first], &inject->vnet);
    for (int32_t at = inject->first; at >= 0; at = batch->frames[at].next) {
        const wn_frame *frame = &batch->frames[at];
        struct iovec iov[2] = {{&plain, WN_VNET_LEN}, {frame->data, frame->len}};
        if (write_iov(fd, iov, 2) >= 0) {
            done->frames++;
            done->bytes += frame->len;
        } else {
            batch->err = errno;
            wn_count(dp, drop_reason_of(errno), 1);
        }
    }
    if (done->frames == before)
        return false;
    wn_count(dp, WN_C_REFUSED_JOINS, 1);
    wn_offload_backoff_start(&dp->coalesce_backoff[gso_type], err);
    return true;
}

int wn_port_write(wn_datapath *dp, wn_batch *batch, int fd)
{
    write_totals done = {0};
    int written = 0;
    for (uint32_t i = 0; i < batch->n_injects; i++) {
        const wn_inject *inject = &batch->injects[i];
        if (write_iov(fd, batch->iovs + inject->iov, inject->n_iov) >= 0) {
            written++;
            done.frames += inject->frames;
            done.bytes += inject->len;
            if (inject->first >= 0)
                wn_offload_backoff_reset(&dp->coalesce_backoff[wn_gso_type_index(&inject->vnet)]);
            continue;
        }
        batch->err = errno;
        int reason = drop_reason_of(errno);
        if (inject->first >= 0 && reason != WN_C_DROP_PORT_BUSY && reason != WN_C_DROP_PORT_DOWN)
            written += write_uncoalesced(dp, batch, inject, fd, &done);
        else
            wn_count(dp, reason, inject->frames);
    }
    wn_count(dp, WN_C_DELIVERED_FRAMES, done.frames);
    wn_count(dp, WN_C_DELIVERED_BYTES, done.bytes);
    batch->n_injects = 0;
    return written;
}
