/* upcalls.c - reads upcalls: the frames and heartbeats that the fast path's BPF programs pass up to the router.
 *
 * The VNI of a VXLAN datagram holds the short IDs (12-bit numbers) of the frame's source and destination peers. On a
 * direct path, the VNI identifies the path, and thus both peers. A sleeve record holds the peers' names instead. This
 * file converts each frame to a sleeve datagram with one record, so that the pipeline treats VXLAN and sleeve alike.
 */
#include <errno.h>
#include <stddef.h>
#include <unistd.h>

#include "encapsulation/stages.h"
#include "fast_path/fast.h"
#include "fast_path/fast_maps.h"
#include "packets/bytes.h"
#include "tables/tables.h"

#define HEADER (WN_NAME_LEN + WN_RECORD_LEN)
#define UPCALL sizeof(struct wn_fast_upcall)
#define HEARTBEAT_MIN 24u

_Static_assert(UPCALL <= HEADER, "the sleeve's headers take the place of the upcall's");
_Static_assert(offsetof(struct wn_fast_upcall, vni) == WN_FAST_TAG_AT, "a VLAN tag comes before the VNI");

/* A parsed upcall. */
typedef struct {
    uint8_t *frame;
    uint32_t len;
    wn_addr from;
    uint32_t vni;
    bool by_esp;
} upcall_t;

/* Find the neighbour that sent us a frame of the peer `source` from `addr`. That is the peer itself if it is a
 * neighbour at this address. Otherwise it is another neighbour at this address, which relays the frame. If no neighbour
 * has the address, return the peer's own forwarder, if any, so that wn_decap drops the frame for its wrong address.
 * `source` is NULL if the owner of the short ID is unknown. */
static const wn_forwarder *find_sender(const wn_datapath *dp, const uint8_t *source, const wn_addr *addr)
{
    uint16_t peer = source ? wn_tables_find(dp->tables, source) : (uint16_t)WN_PEER_NONE;
    const wn_forwarder *named = NULL;
    if (peer != WN_PEER_NONE && dp->tables->peers[peer].forwarder != WN_FORWARDER_NONE)
        named = &dp->forwarders[dp->tables->peers[peer].forwarder];
    if (named && wn_is_address_of(named, addr))
        return named;
    for (uint32_t i = 0; i < WN_NEIGHBOURS_MAX; i++)
        if (dp->forwarders[i].in_use && wn_is_address_of(&dp->forwarders[i], addr))
            return &dp->forwarders[i];
    return named;
}

/* Parse the header of an upcall of `len` bytes, and restore the frame after it to the form in which it was sent. Return
 * false if the packet is not an upcall, such as the host's own neighbour discovery. */
static bool parse_upcall(uint8_t *data, size_t len, upcall_t *out)
{
    struct wn_fast_upcall head;
    if (len < UPCALL)
        return false;
    memcpy(&head, data, UPCALL);
    const size_t head_len = UPCALL + (head.flags & WN_FAST_IPV6 ? sizeof(struct wn_ip) : 0);
    const size_t tag_len = head.flags & WN_FAST_TAGGED ? WN_FAST_TAG_LEN : 0;
    if (head.magic != WN_FAST_MAGIC || len < head_len + WN_ETH_LEN + tag_len || len > head_len + 0xffff)
        return false;
    if (tag_len) {
        uint8_t tag[WN_FAST_TAG_LEN];
        memcpy(tag, data + WN_FAST_TAG_AT, sizeof tag);
        memmove(data + WN_FAST_TAG_AT, data + WN_FAST_TAG_AT + sizeof tag, head_len);
        memcpy(data + head_len + WN_FAST_TAG_AT, tag, sizeof tag);
        memcpy(&head, data, UPCALL);
    }
    *out = (upcall_t){.frame = data + head_len,
                      .len = (uint32_t)(len - head_len),
                      .from = wn_addr_of_ipv4(htonl(head.remote)),
                      .vni = head.vni,
                      .by_esp = (head.flags & WN_FAST_BY_ESP) != 0};
    if (head.flags & WN_FAST_IPV6)
        memcpy(&out->from, data + UPCALL, sizeof out->from);
    return true;
}

static void add_heartbeat_event(wn_datapath *dp, wn_batch *batch, const upcall_t *upcall, uint32_t now_s)
{
    const uint8_t *frame = upcall->frame;
    const uint32_t len = upcall->len;
    if (len < HEARTBEAT_MIN || wn_get16(frame + 22) != (len & 0xffffu))
        return; /* truncated in transit */
    const wn_forwarder *path = wn_path_by_vni(dp, &upcall->from, upcall->vni);
    if (!wn_special_allowed(dp, path || find_sender(dp, NULL, &upcall->from), now_s)) {
        wn_count(dp, WN_C_DROP_SPECIAL_FLOOD, 1);
        return;
    }
    wn_event event = {.kind = WN_EVENT_VXLAN_HEARTBEAT,
                      .forwarder = path ? wn_path_of(path->peer) : WN_FORWARDER_NONE,
                      .addr = upcall->from,
                      .frame_len = len,
                      .err = (int32_t)upcall->vni,
                      .by_esp = upcall->by_esp,
                      .uid = ((uint64_t)wn_get32(frame + 14) << 32) | wn_get32(frame + 18)};
    wn_batch_add_event(batch, &event);
}

/* Turn an upcall into a sleeve datagram, in place. Return false if its sender or its destination is unknown. */
static bool convert_to_datagram(const wn_datapath *dp, const wn_fast *fast, const upcall_t *upcall)
{
    uint8_t *datagram = upcall->frame - HEADER;
    const wn_forwarder *path = wn_path_by_vni(dp, &upcall->from, upcall->vni);
    if (path) {
        const uint8_t *ourself = dp->tables->peers[dp->tables->ourself].name;
        memcpy(datagram, path->name, WN_NAME_LEN);
        wn_sleeve_put_record(datagram + WN_NAME_LEN, path->name, ourself, (uint16_t)upcall->len);
        return true;
    }
    uint32_t to = upcall->vni >> 12;
    uint32_t from = upcall->vni & (WN_SHORT_IDS - 1);
    if (!dp->tables || to >= WN_SHORT_IDS || !fast->owners[to].known)
        return false;
    const uint8_t *source = fast->owners[from].known ? fast->owners[from].name : NULL;
    const wn_forwarder *sender = find_sender(dp, source, &upcall->from);
    if (!sender)
        return false;
    /* If we have not learned the owner of the short ID yet, it is most likely the neighbour that sent the frame. */
    if (!source)
        source = sender->name;
    memcpy(datagram, sender->name, WN_NAME_LEN);
    wn_sleeve_put_record(datagram + WN_NAME_LEN, source, fast->owners[to].name, (uint16_t)upcall->len);
    return true;
}

int wn_fast_read(wn_datapath *dp, wn_fast *fast, wn_batch *batch, int fd, uint32_t now_s)
{
    static const uint8_t zeros[WN_ETH_LEN];
    uint32_t reads = 0;
    wn_batch_reset(batch);
    wn_rdlock(&dp->lock);
    while (batch->n_dgrams < WN_DGRAMS && reads++ < WN_DGRAMS) {
        uint8_t *data = batch->arena + (size_t)batch->n_dgrams * WN_DGRAM_SLOT + HEADER - UPCALL;
        ssize_t got = read(fd, data, WN_DGRAM_SLOT - HEADER);
        if (got < 0 && errno == EINTR)
            continue;
        if (got < 0 && errno != EAGAIN && errno != EWOULDBLOCK)
            batch->err = errno;
        if (got < 0)
            break;
        upcall_t upcall;
        if (!parse_upcall(data, (size_t)got, &upcall))
            continue;
        if (memcmp(upcall.frame, zeros, WN_ETH_LEN) == 0)
            add_heartbeat_event(dp, batch, &upcall, now_s);
        else if (convert_to_datagram(dp, fast, &upcall))
            batch->dgrams[batch->n_dgrams++] = (wn_dgram){.data = upcall.frame - HEADER,
                                                          .len = HEADER + upcall.len,
                                                          .addr = upcall.from,
                                                          .by_esp = upcall.by_esp};
        else
            wn_count(dp, WN_C_DROP_UNKNOWN_SENDER, 1);
    }
    wn_rdunlock(&dp->lock);
    if (batch->err && !batch->n_dgrams && !batch->n_events)
        return WN_ERR_SYSCALL;
    return (int)(batch->n_dgrams + batch->n_events);
}
