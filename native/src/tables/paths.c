/* paths.c - chooses between a direct path and a relay for each frame, and records how the paths are used.
 *
 * A direct path sends UDP to a peer with which we have no connection (docs/protocol/paths.md). Python opens and closes
 * the paths. For that, it needs to know which peers lack a path, and which paths have forwarded frames. This file
 * records both in shared state, so the workers never have to pass a batch to Python.
 */
#include <sys/eventfd.h>

#include "tables.h"

_Static_assert(WN_FORWARDERS_MAX == WN_NEIGHBOURS_MAX + WN_PEERS_MAX, "each peer may have a path");

void wn_path_want(wn_datapath *dp, uint16_t peer, uint32_t now_s)
{
    wn_wanted *wanted = &dp->wanted;
    if (wanted->fd < 0 || peer == dp->tables->ourself ||
        now_s < __atomic_load_n(&wanted->after_s[peer], __ATOMIC_RELAXED))
        return;
    __atomic_store_n(&wanted->after_s[peer], now_s + 1, __ATOMIC_RELAXED);
    __atomic_fetch_or(&wanted->peers[peer / 64], 1ull << peer % 64, __ATOMIC_RELEASE);
    eventfd_write(wanted->fd, 1);
}

/* Return true if a direct path is up, and the echoes have found it neither silent nor lossy enough to bypass. */
static bool is_usable(const wn_forwarder *f)
{
    return f->path.up && !__atomic_load_n(&f->liveness.links[WN_BY_SLEEVE].given_up, __ATOMIC_RELAXED);
}

uint16_t wn_present_hop(const wn_datapath *dp, uint16_t peer)
{
    const uint16_t own = wn_forwarder_of(dp, peer);
    return wn_is_path(own) && is_usable(&dp->forwarders[own]) ? own : dp->tables->peers[peer].via;
}

/* Mark a bypassed path as used. Otherwise a lossy path would close as idle, reopen, and forget that it is lossy. */
void wn_path_bypassed(wn_datapath *dp, uint16_t own)
{
    if (wn_is_path(own) && dp->forwarders[own].path.up && !is_usable(&dp->forwarders[own]))
        wn_path_used(&dp->forwarders[own], WN_PATH_SENT);
}

uint16_t wn_first_hop(wn_datapath *dp, uint16_t peer, uint32_t frame_len, uint32_t now_s)
{
    const uint16_t own = wn_forwarder_of(dp, peer);
    if (own == WN_FORWARDER_NONE)
        wn_path_want(dp, peer, now_s);
    if (!wn_is_path(own) || !is_usable(&dp->forwarders[own])) {
        wn_path_bypassed(dp, own);
        return dp->tables->peers[peer].via;
    }
    wn_path_used(&dp->forwarders[own], frame_len > WN_LONG_FRAME_LEN ? WN_PATH_SENT | WN_PATH_LARGE : WN_PATH_SENT);
    return own;
}

const wn_forwarder *wn_path_by_vni(const wn_datapath *dp, const wn_addr *addr, uint32_t vni)
{
    for (uint16_t peer = 0; vni && dp->tables && peer < dp->tables->n_peers; peer++) {
        /* A connection that has replaced a direct path accepts the path's VNI for a while; see wn_forwarder_succeed. */
        const uint16_t successor = dp->tables->peers[peer].forwarder;
        const wn_forwarder *f = &dp->forwarders[successor == WN_FORWARDER_NONE ? wn_path_of(peer) : successor];
        if (f->path.vni == vni && wn_is_address_of(f, addr))
            return f;
    }
    return NULL;
}

void wn_paths_watch(wn_datapath *dp, int fd)
{
    wn_wrlock(&dp->lock);
    dp->wanted.fd = fd;
    wn_wrunlock(&dp->lock);
}

size_t wn_paths_take_wanted(wn_datapath *dp, uint16_t *out)
{
    size_t n = 0;
    for (uint32_t word = 0; word < WN_PEERS_MAX / 64; word++)
        for (uint64_t bits = __atomic_exchange_n(&dp->wanted.peers[word], 0, __ATOMIC_ACQUIRE); bits; bits &= bits - 1)
            out[n++] = (uint16_t)(word * 64 + (uint32_t)__builtin_ctzll(bits));
    return n;
}

int wn_path_postpone(wn_datapath *dp, uint16_t peer, uint32_t until_s)
{
    if (peer >= WN_PEERS_MAX)
        return WN_ERR_RANGE;
    __atomic_store_n(&dp->wanted.after_s[peer], until_s, __ATOMIC_RELAXED);
    return WN_OK;
}

int wn_path_set(wn_datapath *dp, uint16_t peer, int up, uint32_t vni)
{
    if (peer >= WN_PEERS_MAX)
        return WN_ERR_RANGE;
    wn_wrlock(&dp->lock);
    wn_forwarder *f = &dp->forwarders[wn_path_of(peer)];
    const bool in_use = f->in_use;
    f->path.up = in_use && up;
    f->path.vni = in_use ? vni : 0;
    wn_wrunlock(&dp->lock);
    return in_use ? WN_OK : WN_ERR_RANGE;
}

/* Return the WN_PATH_ bits for the frames that the kernel has forwarded on a path since the last call. */
static uint8_t use_in_kernel(const wn_fast *fast, uint16_t peer, wn_path *path)
{
    wn_fast_counts now;
    if (!fast || !path->vni || wn_fast_get_counts(fast, peer, &now) != WN_OK)
        return 0;
    const uint64_t frames = now.tx_frames - path->kernel_tx_frames;
    const bool large = now.tx_bytes - path->kernel_tx_bytes > frames * WN_LONG_FRAME_LEN;
    const bool received = now.rx_frames != path->kernel_rx_frames;
    path->kernel_tx_frames = now.tx_frames;
    path->kernel_tx_bytes = now.tx_bytes;
    path->kernel_rx_frames = now.rx_frames;
    return (uint8_t)((frames ? WN_PATH_SENT : 0) | (large ? WN_PATH_LARGE : 0) | (received ? WN_PATH_RECEIVED : 0));
}

size_t wn_paths_poll(wn_datapath *dp, wn_path_use *out)
{
    size_t n = 0;
    wn_rdlock(&dp->lock);
    for (uint16_t peer = 0; dp->tables && peer < dp->tables->n_peers; peer++) {
        wn_forwarder *f = &dp->forwarders[wn_path_of(peer)];
        if (!f->in_use)
            continue;
        const uint8_t by_router = __atomic_exchange_n(&f->path.use, 0, __ATOMIC_RELAXED);
        const uint8_t use = by_router | use_in_kernel(wn_fdb_fast(dp->fdb), peer, &f->path);
        if (use)
            out[n++] = (wn_path_use){peer, use};
    }
    wn_rdunlock(&dp->lock);
    return n;
}
