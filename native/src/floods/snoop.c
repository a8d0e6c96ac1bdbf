/* snoop.c - learns from IGMP and MLD who listens to which group on our bridge.
 *
 * Silence alone does not end a membership, since a listener's firewall may drop queries. It ends when queries go
 * unanswered after the listener has left, or after its MAC address has left the FDB. For the same reason reports are
 * read even while nobody needs the result.
 *
 * The table is set-associative, so a report costs the same however many memberships a container invents. If one does
 * not fit, the host listens to all groups.
 */
#include <sys/eventfd.h>

#include "floods.h"

#define WAYS 16u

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

/* Return the entry of a membership, else a free one, else NULL. */
static wn_member *find(wn_floods *floods, uint32_t group, const uint8_t *mac)
{
    wn_member *set =
        &floods->members[WAYS * wn_slot_of(mac, WN_MAC_LEN, &group, sizeof group, WN_MEMBERSHIPS_MAX / WAYS)];
    wn_member *unused = NULL;
    for (wn_member *each = set; each < set + WAYS; each++) {
        if (!each->in_use)
            unused = each;
        else if (each->of.group == group && memcmp(each->of.mac, mac, WN_MAC_LEN) == 0)
            return each;
    }
    return unused;
}

static void note(void *context, uint32_t group, bool listens)
{
    reporter *by = context;
    wn_member *member = find(by->floods, group, by->mac);
    if (!listens) {
        if (member && member->in_use && !member->of.left) {
            /* it lasts until the next queries, which wake the listeners that this one has kept silent */
            member->of.left = true;
            member->reported_s = by->now_s;
            by->changed = true;
        }
    } else if (member) {
        by->changed |= !member->in_use || member->of.left;
        *member = (wn_member){.of.group = group, .reported_s = by->now_s, .in_use = true};
        memcpy(member->of.mac, by->mac, WN_MAC_LEN);
    } else {
        by->changed |= !by->floods->refused_s;
        by->floods->refused_s = by->now_s;
    }
}

bool wn_snoop(wn_datapath *dp, const wn_frame *frame, const wn_group_frame *seen, uint32_t now_s)
{
    wn_floods *floods = &dp->floods;
    reporter by = {floods, frame->data + WN_MAC_LEN, now_s, false};
    if (seen->kind == WN_GROUP_ROUTER) {
        if (now_s >= floods->router_until_s)
            wn_floods_notify(floods);
        floods->router_until_s = now_s + WN_ROUTER_S;
    } else if (seen->report) {
        wn_report_groups(seen, note, &by);
    }
    if (by.changed)
        wn_floods_notify(floods);
    return by.changed;
}

void wn_snoop_add(wn_datapath *dp, const wn_membership *membership, uint32_t now_s)
{
    pthread_mutex_lock(&dp->fdb_lock);
    note(&(reporter){&dp->floods, membership->mac, now_s, false}, membership->group, true);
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
    for (wn_member *each = floods->members; dp->tables && each < floods->members + WN_MEMBERSHIPS_MAX; each++)
        if (each->in_use && each->reported_s < queried_s &&
            (each->of.left || wn_fdb_lookup(dp->fdb, each->of.mac, now_s) != dp->tables->ourself))
            each->in_use = false;
    if (floods->refused_s < queried_s)
        floods->refused_s = 0;
    pthread_mutex_unlock(&dp->fdb_lock);
    wn_rdunlock(&dp->lock);
}
