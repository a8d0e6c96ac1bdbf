/* steer.c - chooses the hosts that get a captured broadcast or multicast frame. floods.h explains the terms.
 *
 * On entry, the frame is marked for flooding. That mark is removed only if all hosts that need the frame are known, or
 * if the rate limit for floods is exceeded. Ref: docs/protocol/floods.md#captured-frames.
 */
#include "floods.h"

/* A request counts as a retry within this many seconds. Hosts retry after a second, and our clock has whole seconds. */
#define RETRY_S 3u
/* The token buckets that limit floods can save up the tokens of this many seconds. */
#define BURST_S 16u

static void keep_here(wn_frame *frame, uint16_t counter)
{
    frame->flood = 0;
    frame->drop = counter;
}

/* Send a frame only to its targets. With `as_directed`, they all accept directed frames, so make it directed. */
static void set_targets(wn_frame *frame, const wn_targets *targets, bool as_directed)
{
    if (!targets->n) {
        keep_here(frame, WN_C_CONTAINED_FRAMES);
        return;
    }
    frame->flood = 0;
    frame->n_targets = targets->n;
    if (as_directed)
        memcpy(frame->data, wn_directed_mac, WN_MAC_LEN);
}

/* Refill a token bucket at `per_s` tokens a second, and return true if it has a token. */
static bool has_token(wn_budget *budget, uint32_t per_s, uint32_t now_s)
{
    if (now_s > budget->at_s) {
        const uint64_t earned = (uint64_t)(now_s - budget->at_s) * per_s;
        budget->spent = earned < budget->spent ? budget->spent - (uint32_t)earned : 0;
        budget->at_s = now_s;
    }
    return budget->spent < (uint64_t)per_s * BURST_S;
}

/* Take a token for one flood; return false if there is none. A single sender may use at most half of the rate. */
static bool may_flood(wn_floods *floods, const uint8_t *mac, uint32_t now_s)
{
    const uint32_t per_s = floods->settings.floods_per_s;
    wn_budget *own = &floods->sender_budgets[wn_slot_of(mac, WN_MAC_LEN, NULL, 0, WN_SENDER_SLOTS)];
    if (!per_s)
        return true;
    if (!has_token(own, per_s - per_s / 2, now_s) || !has_token(&floods->budget, per_s, now_s))
        return false;
    own->spent++;
    floods->budget.spent++;
    return true;
}

/* Record a request, and return true if the same sender has asked for the same address within RETRY_S. Different
 * requests may collide in the hash table, which only causes an unnecessary flood. */
static bool is_retry(wn_floods *floods, const uint8_t *mac, const wn_addr *target, uint32_t now_s)
{
    uint32_t *until_s = &floods->retry_until_s[wn_slot_of(mac, WN_MAC_LEN, target, sizeof *target, WN_REQUEST_SLOTS)];
    const bool repeated = now_s <= *until_s;
    *until_s = now_s + RETRY_S;
    return repeated;
}

static void steer_request(wn_datapath *dp, wn_frame *frame, wn_addr addr, wn_targets *targets, uint32_t now_s)
{
    const uint8_t *mac = frame->data + WN_MAC_LEN;
    const bool repeated = is_retry(&dp->floods, mac, &addr, now_s);
    const bool in_ring = wn_to_ring(dp, &addr);
    bool known = wn_receivers_add(dp, targets, WN_RECEIVER_ADDRESS, &addr);
    if (!known && in_ring) {
        const uint16_t owner = wn_ring_owner(dp, &addr);
        known = owner != WN_PEER_NONE;
        wn_targets_add(dp, targets, owner);
    }
    wn_targets_add(dp, targets, wn_sighted_at(dp, &addr));
    wn_receivers_add(dp, targets, WN_RECEIVER_LAN, NULL);
    bool as_directed = true;
    for (uint8_t i = 0; i < targets->n; i++)
        as_directed = as_directed && wn_takes_directed(dp, targets->peers[i]);
    if ((!known || repeated || !as_directed || targets->too_many) && may_flood(&dp->floods, mac, now_s))
        wn_count(dp, WN_C_FLOODED_REQUESTS, 1);
    else if (known || targets->n)
        set_targets(frame, targets, as_directed);
    else
        keep_here(frame, WN_C_DROP_FLOOD_LIMIT);
}

void wn_steer(wn_datapath *dp, wn_batch *batch, wn_frame *frame, uint32_t now_s)
{
    if (wn_is_directed(frame->data)) { /* Control sends such frames only to keep their source MAC in our FDB. */
        keep_here(frame, WN_C_CONTAINED_FRAMES);
        return;
    }
    if (!dp->floods.settings.enabled)
        return;
    wn_group_frame seen;
    wn_classify(frame->data, frame->len, &seen);
    wn_sighting_note(dp, frame, &seen.sender);
    /* Flood the first frame of a moved or new MAC address, since other routers may have it at another host. */
    if (seen.is_request && !frame->has_new_source)
        steer_request(dp, frame, seen.target, &(wn_targets){.peers = wn_targets_of(batch, frame)}, now_s);
}
