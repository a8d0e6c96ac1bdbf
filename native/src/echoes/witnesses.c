/* witnesses.c - decides whether a detour is better than a lossy link. No I/O and no clock.
 *
 * The loss may be that of either end's uplink, or of the line between two sites. A detour then has the same loss and
 * more hops. So each end measures its links to some other neighbours, the witnesses, and names the clean ones in turn
 * in its requests on the lossy link. The link is left for a witness that both ends reach without loss.
 *
 * All hosts take the neighbours with the lowest tags, so that they have the same witnesses in a full mesh.
 *
 * Source of truth: docs/protocol/echoes.md#loss.
 */
#include "echoes.h"
#include "packets/bytes.h"
#include "tables/tables.h"

static uint32_t tag_of(const wn_forwarder *f) { return wn_get32(f->name + 2); }

static const wn_forwarder *witness_at(const wn_datapath *dp, uint32_t index)
{
    return &dp->forwarders[dp->echoes.witnesses[index]];
}

static bool is_clean(const wn_forwarder *f)
{
    const wn_link *sleeve = &f->liveness.links[WN_BY_SLEEVE];
    return sleeve->detector.state == WN_LINK_ALIVE && wn_loss_is_clean(&sleeve->loss);
}

void wn_witness_offer(wn_datapath *dp, uint16_t forwarder)
{
    wn_echoes *echoes = &dp->echoes;
    const wn_forwarder *f = &dp->forwarders[forwarder];
    if (wn_is_path(forwarder) || !f->liveness.links[WN_BY_SLEEVE].watched)
        return;
    uint32_t at = echoes->n_witnesses;
    echoes->n_witnesses += at < WN_WITNESSES;
    for (; at > 0 && tag_of(witness_at(dp, at - 1)) > tag_of(f); at--)
        if (at < WN_WITNESSES)
            echoes->witnesses[at] = echoes->witnesses[at - 1];
    if (at < WN_WITNESSES)
        echoes->witnesses[at] = forwarder;
}

uint32_t wn_witness_next(const wn_datapath *dp, wn_liveness *lossy)
{
    for (uint32_t i = 0; i < dp->echoes.n_witnesses; i++) {
        lossy->next_witness = (uint8_t)((lossy->next_witness + 1u) % dp->echoes.n_witnesses);
        if (is_clean(witness_at(dp, lossy->next_witness)))
            return tag_of(witness_at(dp, lossy->next_witness));
    }
    return 0;
}

/* In a partial mesh the ends may share no neighbour. It then has to do that neither's own uplink is at fault. */
bool wn_witness_agrees(const wn_datapath *dp, uint16_t forwarder, uint32_t tag)
{
    bool has_clean = false;
    /* for a connection, control knows whether there is another route */
    if (!tag || (wn_is_path(forwarder) && dp->tables->peers[dp->forwarders[forwarder].peer].via == WN_FORWARDER_NONE))
        return false;
    for (uint32_t i = 0; i < dp->echoes.n_witnesses; i++) {
        if (tag_of(witness_at(dp, i)) == tag)
            return is_clean(witness_at(dp, i));
        has_clean |= is_clean(witness_at(dp, i));
    }
    return has_clean;
}
