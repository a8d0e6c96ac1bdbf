/* witnesses.c - decides whether a detour through another peer would be better than a lossy link.
 *
 * The loss may occur on the uplink of either end, or on the line between two sites. A detour would then have the same
 * loss, and more hops. To rule that out, each end measures its links to some other neighbours, called witnesses. In its
 * echo requests on the lossy link, it names its clean witnesses in turn: those that it reaches with little loss. Frames
 * leave the lossy link if some witness is clean for both ends. wn_witness_agrees has a weaker rule for a partial mesh.
 *
 * A witness is named by its tag, the last four bytes of its peer name. Every host chooses the neighbours with the
 * lowest tags, so in a full mesh all hosts have the same witnesses.
 *
 * Sans-IO. Ref: docs/protocol/echoes.md#loss.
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

/* In a partial mesh, the peer's witness may not be one of ours. Any clean witness of ours is then enough, since it
 * shows at least that the loss is not on our own uplink. */
bool wn_witness_agrees(const wn_datapath *dp, uint16_t forwarder, uint32_t tag)
{
    bool has_clean = false;
    /* A direct path needs a route to fall back on. For a connection, control checks whether there is another route. */
    if (!tag || (wn_is_path(forwarder) && dp->tables->peers[dp->forwarders[forwarder].peer].via == WN_FORWARDER_NONE))
        return false;
    for (uint32_t i = 0; i < dp->echoes.n_witnesses; i++) {
        if (tag_of(witness_at(dp, i)) == tag)
            return is_clean(witness_at(dp, i));
        has_clean |= is_clean(witness_at(dp, i));
    }
    return has_clean;
}
