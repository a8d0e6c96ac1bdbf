/* snoop.c - learns from IGMP and MLD reports which MAC addresses on our bridge listen to which multicast groups.
 *
 * A listener's firewall may drop our queries, so a membership does not end just because no reports arrive. It ends only
 * if a round of queries goes unanswered after the listener has sent a leave, or after its MAC address has left the FDB.
 * Because queries may be dropped, reports are also read while the network is too small to need the result: we may not
 * be able to ask for them later.
 *
 * The table is set-associative, so a report costs the same however many memberships a container invents. If a
 * membership does not fit, the host asks its peers for the frames of all groups.
 */
#include <sys/eventfd.h>

#include "floods.h"

#define WAYS 16u

/* The listener whose report is being processed. `changed` is set if the report changes a membership. */
typedef struct reporter {
    wn_floods *floods;
    const uint8_t *mac;
    uint32_t now_s;
    bool changed;
} reporter;

void wn_floods_notify(wn_floods *floods)
{
    if (floods->fd >= 0 && !floods->notified)
        eventfd_write(floods->fd, 1);
    floods->notified = true;
}

void wn_floods_watch(wn_datapath *dp, int fd)
{
    pthread_mutex_lock(&dp->fdb_lock);
    dp->floods.fd = fd;
    dp->floods.notified = false;
    pthread_mutex_unlock(&dp->fdb_lock);
}

/* Return the entry of a membership. If there is none, return a free entry for it, or NULL if its set is full. */
static wn_member *find(wn_floods *floods, uint32_t group, const uint8_t *mac)
{
    wn_member *set =
        &floods->members[WAYS * wn_slot_of(mac, WN_MAC_LEN, &group, sizeof group, WN_MEMBERSHIPS_MAX / WAYS)];
    wn_member *unused = NULL;
    for (wn_member *member = set; member < set + WAYS; member++) {
        if (!member->in_use)
            unused = member;
        else if (member->of.group == group && memcmp(member->of.mac, mac, WN_MAC_LEN) == 0)
            return member;
    }
    return unused;
}

static void update_membership(void *context, uint32_t group, bool listens)
{
    reporter *listener = context;
    wn_member *member = find(listener->floods, group, listener->mac);
    if (!listens) {
        if (member && member->in_use && !member->of.left) {
            /* Keep the membership until the next queries. This listener's reports may have suppressed those of other
             * listeners, which the queries will reveal. */
            member->of.left = true;
            member->reported_s = listener->now_s;
            listener->changed = true;
        }
    } else if (member) {
        listener->changed |= !member->in_use || member->of.left;
        *member = (wn_member){.of.group = group, .reported_s = listener->now_s, .in_use = true};
        memcpy(member->of.mac, listener->mac, WN_MAC_LEN);
    } else {
        listener->changed |= !listener->floods->refused_s;
        listener->floods->refused_s = listener->now_s;
    }
}

bool wn_snoop(wn_datapath *dp, const wn_frame *frame, const wn_group_frame *seen, uint32_t now_s)
{
    wn_floods *floods = &dp->floods;
    reporter listener = {floods, frame->data + WN_MAC_LEN, now_s, false};
    if (seen->kind == WN_GROUP_ROUTER) {
        if (now_s >= floods->router_until_s)
            wn_floods_notify(floods);
        floods->router_until_s = now_s + WN_ROUTER_S;
    } else if (seen->report) {
        wn_report_groups(seen, update_membership, &listener);
    }
    if (listener.changed)
        wn_floods_notify(floods);
    return listener.changed;
}

void wn_snoop_add(wn_datapath *dp, const wn_membership *membership, uint32_t now_s)
{
    pthread_mutex_lock(&dp->fdb_lock);
    update_membership(&(reporter){&dp->floods, membership->mac, now_s, false}, membership->group, true);
    pthread_mutex_unlock(&dp->fdb_lock);
}

size_t wn_snoop_read(wn_datapath *dp, wn_membership *out, uint32_t *flags, uint32_t now_s)
{
    wn_floods *floods = &dp->floods;
    size_t n = 0;
    pthread_mutex_lock(&dp->fdb_lock);
    for (uint32_t i = 0; i < WN_MEMBERSHIPS_MAX; i++)
        if (floods->members[i].in_use)
            out[n++] = floods->members[i].of;
    *flags = (now_s < floods->router_until_s ? WN_SNOOP_ROUTER : 0u) | (floods->refused_s ? WN_SNOOP_OVERFLOW : 0u);
    floods->notified = false;
    pthread_mutex_unlock(&dp->fdb_lock);
    return n;
}

void wn_snoop_sweep(wn_datapath *dp, uint32_t queried_s, uint32_t now_s)
{
    wn_floods *floods = &dp->floods;
    wn_rdlock(&dp->lock);
    pthread_mutex_lock(&dp->fdb_lock);
    for (wn_member *member = floods->members; dp->tables && member < floods->members + WN_MEMBERSHIPS_MAX; member++)
        if (member->in_use && member->reported_s < queried_s &&
            (member->of.left || wn_fdb_lookup(dp->fdb, member->of.mac, now_s) != dp->tables->ourself))
            member->in_use = false;
    if (floods->refused_s < queried_s)
        floods->refused_s = 0;
    pthread_mutex_unlock(&dp->fdb_lock);
    wn_rdunlock(&dp->lock);
}
