/* links.c - lets Python choose the links that are watched by echoes, and read their status; see weft_echoes.h. */
#include "echoes.h"
#include "fast_path/fast.h"
#include "fast_path/fast_maps.h"
#include "tables/tables.h"

void wn_echoes_set_clock(wn_datapath *dp, uint64_t now_us) { dp->echoes.clock_us = now_us; }

static bool is_link(uint16_t forwarder, int overlay)
{
    return forwarder < WN_FORWARDERS_MAX && overlay >= 0 && overlay < WN_OVERLAYS;
}

int wn_link_unwatch(wn_datapath *dp, uint16_t forwarder, int overlay)
{
    if (!is_link(forwarder, overlay))
        return WN_ERR_RANGE;
    wn_liveness *live = &dp->forwarders[forwarder].liveness;
    wn_link *link = &live->links[overlay];
    link->watched = link->is_left = false;
    link->responded_ms = 0;
    link->loss = (wn_loss){0};
    link->detector = (wn_detector){.silences = link->detector.silences};
    __atomic_store_n(&link->given_up, false, __ATOMIC_RELAXED);
    if (overlay == WN_BY_SLEEVE) {
        live->n_samples = 0;
        live->is_idle = false;
        __atomic_store_n(&live->responses, 0, __ATOMIC_RELAXED);
    }
    return WN_OK;
}

int wn_link_watch(wn_datapath *dp, uint16_t forwarder, int overlay, uint64_t uid)
{
    if (wn_link_unwatch(dp, forwarder, overlay) != WN_OK || !dp->forwarders[forwarder].in_use)
        return WN_ERR_RANGE;
    wn_forwarder *f = &dp->forwarders[forwarder];
    __atomic_store_n(&f->liveness.uid, uid, __ATOMIC_RELAXED);
    __atomic_store_n(&f->liveness.links[overlay].signs, 0, __ATOMIC_RELAXED);
    f->liveness.links[overlay].watched = true;
    /* A new link does not start as idle, since it may be about to get frames. */
    f->liveness.used_ms = dp->echoes.used_ms = wn_echoes_clock_us(dp) / 1000;
    dp->echoes.watched[forwarder / 64] |= 1ull << forwarder % 64;
    if (overlay == WN_BY_VXLAN) /* The kernel's counters include earlier links with the same peer index. */
        wn_skip_kernel_counts(wn_fdb_fast(dp->fdb), f);
    return WN_OK;
}

int wn_link_hold(wn_datapath *dp, uint16_t forwarder, uint32_t hold_ms)
{
    if (forwarder >= WN_NEIGHBOURS_MAX || !dp->forwarders[forwarder].liveness.links[WN_BY_SLEEVE].watched)
        return WN_ERR_RANGE;
    wn_link *link = &dp->forwarders[forwarder].liveness.links[WN_BY_SLEEVE];
    link->is_left = false;
    link->loss = (wn_loss){0};
    link->detector = (wn_detector){.state = WN_LINK_HELD,
                                   .silences = link->detector.silences,
                                   .flaps = 1,
                                   .held_until_ms = wn_echoes_clock_us(dp) / 1000 + hold_ms};
    __atomic_store_n(&link->given_up, true, __ATOMIC_RELAXED);
    return WN_OK;
}

int wn_link_set_transit(wn_datapath *dp, uint16_t forwarder, int is_transit)
{
    if (forwarder >= WN_FORWARDERS_MAX)
        return WN_ERR_RANGE;
    dp->forwarders[forwarder].liveness.is_transit = is_transit != 0;
    return WN_OK;
}

int wn_link_suspect(wn_datapath *dp, uint16_t forwarder)
{
    if (forwarder >= WN_FORWARDERS_MAX)
        return WN_ERR_RANGE;
    for (int overlay = 0; overlay < WN_OVERLAYS; overlay++)
        wn_link_note(&dp->forwarders[forwarder].liveness.links[overlay], WN_SIGN_SUSPECT);
    return WN_OK;
}

int wn_link_get_status(const wn_datapath *dp, uint16_t forwarder, int overlay, wn_link_status *out)
{
    if (!is_link(forwarder, overlay))
        return WN_ERR_RANGE;
    const wn_liveness *live = &dp->forwarders[forwarder].liveness;
    const wn_link *link = &live->links[overlay];
    const wn_detector *d = &link->detector;
    const bool is_down = d->state == WN_LINK_SILENT && !link->loss.is_lossy;
    const uint64_t quiet_ms = wn_echoes_clock_us(dp) / 1000 - link->responded_ms;
    *out = (wn_link_status){.state = wn_link_state(link),
                            .silences = d->silences,
                            .flaps = d->flaps,
                            .rtt_us = wn_median_rtt_us(live),
                            .loss_permille = is_down ? 1000 : wn_loss_permille(&link->loss),
                            .quiet_ms = link->responded_ms && quiet_ms <= INT32_MAX ? (int32_t)quiet_ms : -1,
                            .is_lossy = link->loss.is_lossy,
                            .is_left = wn_link_state(link) != d->state,
                            .is_idle = live->is_idle};
    return WN_OK;
}

int wn_link_take_long(wn_datapath *dp, uint16_t forwarder)
{
    if (forwarder >= WN_FORWARDERS_MAX || !dp->forwarders[forwarder].in_use)
        return 0;
    const wn_fast *fast = wn_fdb_fast(dp->fdb);
    wn_forwarder *f = &dp->forwarders[forwarder];
    if (!wn_has_sent_long(fast, f))
        return 0;
    __atomic_store_n(&f->liveness.has_sent_long, false, __ATOMIC_RELAXED);
    f->liveness.taken_kernel_frames = fast ? fast->counts[f->peer].tx_frames : 0;
    f->liveness.is_long_reported = false;
    return 1;
}
