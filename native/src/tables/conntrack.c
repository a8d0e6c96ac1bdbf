/* conntrack.c - searches a netlink dump of the conntrack table for addresses and ports; see weft_conntrack.h.
 *
 * Ref: Linux net/netfilter/nf_conntrack_netlink.c, ctnetlink_fill_info(). */
#include <linux/netfilter/nfnetlink_conntrack.h>
#include <linux/netlink.h>
#include <stdbool.h>
#include <stdlib.h>

#include "packets/bytes.h"
#include "weft_native.h"

#define HEADER_LEN sizeof(struct nlmsghdr)
#define ATTRIBUTES_AT (HEADER_LEN + sizeof(struct nfgenmsg))

typedef struct span {
    const uint8_t *at;
    size_t len;
} span;

static size_t padded(size_t len) { return (len + 3) & ~(size_t)3; }

/* Return the value of a netlink attribute in a list of attributes; an empty span if the attribute is missing. */
static span value_of(span list, unsigned type)
{
    for (size_t at = 0; at + 4 <= list.len;) {
        const size_t len = wn_load_u16(list.at + at);
        if (len < 4 || len > list.len - at)
            break;
        if ((wn_load_u16(list.at + at + 2) & 0x3fffu) == type)
            return (span){list.at + at + 4, len - 4};
        at += padded(len);
    }
    return (span){list.at, 0};
}

static void copy(uint8_t *to, size_t room, span value)
{
    if (value.len <= room)
        memcpy(to, value.at, value.len);
}

static void make_key(uint8_t *key, span value)
{
    key[0] = (uint8_t)value.len;
    copy(key + 1, WN_CT_KEY_LEN - 1, value);
}

static span source_of(span tuple)
{
    const span addresses = value_of(tuple, CTA_TUPLE_IP), ipv4 = value_of(addresses, CTA_IP_V4_SRC);
    return ipv4.len ? ipv4 : value_of(addresses, CTA_IP_V6_SRC);
}

static int compare_keys(const void *one, const void *other) { return memcmp(one, other, WN_CT_KEY_LEN); }

static bool has_key(const wn_ct_search *search, const uint8_t *key)
{
    return bsearch(key, search->keys, search->key_count, WN_CT_KEY_LEN, compare_keys) != NULL;
}

/* Return the slot in the hash table of ignored flows that belongs to the flow that was found last. */
static wn_ct_flow *slot_of_found(const wn_ct_search *search)
{
    uint32_t hash = 2166136261u; /* FNV-1a */
    for (size_t i = 0; i < sizeof search->found; i++)
        hash = (hash ^ ((const uint8_t *)&search->found)[i]) * 16777619u;
    return &search->ignored[hash % WN_CT_IGNORED_MAX];
}

/* Return true if a conntrack entry matches one of the keys and is not ignored. Store a matching flow in `found`. */
static bool is_wanted(wn_ct_search *search, span entry)
{
    const span original = value_of(entry, CTA_TUPLE_ORIG), reply = value_of(entry, CTA_TUPLE_REPLY);
    wn_ct_flow flow = {.protocol = 0};
    uint8_t port[WN_CT_KEY_LEN] = {0};
    make_key(flow.client, source_of(original));
    make_key(flow.server, source_of(reply));
    make_key(port, value_of(value_of(original, CTA_TUPLE_PROTO), CTA_PROTO_DST_PORT));
    if (!has_key(search, flow.client) && !has_key(search, flow.server) && !has_key(search, port))
        return false;
    const span transport = value_of(reply, CTA_TUPLE_PROTO), mark = value_of(entry, CTA_MARK);
    copy(&flow.protocol, sizeof flow.protocol, value_of(transport, CTA_PROTO_NUM));
    copy(flow.port, sizeof flow.port, value_of(transport, CTA_PROTO_SRC_PORT));
    search->found = flow;
    if (!search->ignored || (mark.len == 4 && wn_get32(mark.at) == search->mark))
        return true;
    return memcmp(slot_of_found(search), &flow, sizeof flow) != 0;
}

size_t wn_ct_find(wn_ct_search *search, const uint8_t *datagram, size_t len, size_t at)
{
    while (at < len && len - at >= HEADER_LEN) {
        const uint8_t *message = datagram + at;
        const size_t size = wn_load_u32(message);
        if (size < HEADER_LEN || size > len - at)
            break;
        if (wn_load_u16(message + offsetof(struct nlmsghdr, nlmsg_type)) < NLMSG_MIN_TYPE)
            return at;
        if (size > ATTRIBUTES_AT && is_wanted(search, (span){message + ATTRIBUTES_AT, size - ATTRIBUTES_AT}))
            return at;
        at += padded(size);
    }
    return len;
}

void wn_ct_ignore(wn_ct_search *search)
{
    if (search->ignored)
        *slot_of_found(search) = search->found;
}
