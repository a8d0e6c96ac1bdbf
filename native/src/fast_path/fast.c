/* fast.c - creates, fills and reads the BPF maps and programs of the fast path.
 *
 * The programs themselves are in native/bpf/fast.bpf.c. It is harmless if the kernel refuses a map entry: the programs
 * then pass the affected frames to the router, which forwards them itself.
 */
#include <endian.h>
#include <errno.h>
#include <linux/bpf.h>
#include <stdlib.h>
#include <sys/mman.h>

#include "bpf_calls.h"
#include "fast.h"
#include "fast_bpf.h"
#include "fast_maps.h"

/* The capacity of the kernel's copy of the FDB. The router forwards the frames of addresses that do not fit. */
#define MACS_MAX 65536u
#define COUNTS_BYTES (WN_PEERS_MAX * sizeof(struct wn_fast_count))
enum { OUT, IN, OUT_STUB, IN_STUB, GUARD, PROBE, PROGRAMS };

static const wn_bpf_map layouts[WN_FAST_MAPS] = {
    [WN_MAP_MACS] = {BPF_MAP_TYPE_HASH, sizeof(struct wn_fast_key), sizeof(struct wn_fast_mac), MACS_MAX,
                     BPF_F_NO_PREALLOC},
    [WN_MAP_PEERS] = {BPF_MAP_TYPE_ARRAY, 4, sizeof(struct wn_fast_peer), WN_PEERS_MAX, 0},
    [WN_MAP_COUNTS] = {BPF_MAP_TYPE_ARRAY, 4, sizeof(struct wn_fast_count), WN_PEERS_MAX, BPF_F_MMAPABLE},
    [WN_MAP_SETTINGS] = {BPF_MAP_TYPE_ARRAY, 4, sizeof(struct wn_fast_settings), 1, 0},
    [WN_MAP_PROGRAMS] = {BPF_MAP_TYPE_PROG_ARRAY, 4, 4, 2, 0},
    [WN_MAP_GUARDED] = {BPF_MAP_TYPE_HASH, 4, 4, WN_NEIGHBOURS_MAX, BPF_F_NO_PREALLOC},
    [WN_MAP_ECHOES] = {BPF_MAP_TYPE_HASH, 8, 4, WN_PEERS_MAX, BPF_F_NO_PREALLOC},
    [WN_MAP_METERS] = {BPF_MAP_TYPE_ARRAY, 4, sizeof(struct wn_fast_meter), 1u << WN_FAST_METER_BITS, 0},
};

static const wn_bpf_program sources[PROGRAMS] = {
    [OUT] = WN_BPF_PROGRAM(out),         [IN] = WN_BPF_PROGRAM(in),       [OUT_STUB] = WN_BPF_PROGRAM(out_stub),
    [IN_STUB] = WN_BPF_PROGRAM(in_stub), [GUARD] = WN_BPF_PROGRAM(guard), [PROBE] = WN_BPF_PROGRAM(probe)};

static int map_counts(wn_fast *fast)
{
    void *counts = mmap(NULL, COUNTS_BYTES, PROT_READ, MAP_SHARED, fast->maps[WN_MAP_COUNTS], 0);
    if (counts == MAP_FAILED)
        return errno;
    fast->counts = counts;
    return 0;
}

wn_fast *wn_fast_new(int *step, int *err)
{
    wn_fast *fast = calloc(1, sizeof *fast);
    *step = WN_FAST_STEP_MEMORY;
    *err = ENOMEM;
    if (!fast)
        return NULL;
    memset(fast->programs, 0xff, sizeof fast->programs);
    *step = WN_FAST_STEP_MAP;
    *err = wn_bpf_make_maps(layouts, fast->maps, WN_FAST_MAPS);
    if (!*err)
        *err = map_counts(fast);
    if (!*err) {
        *step = WN_FAST_STEP_PROGRAM;
        *err = wn_bpf_load(sources, fast->maps, fast->programs, PROGRAMS);
    }
    if (*err) {
        wn_fast_free(fast);
        return NULL;
    }
    return fast;
}

void wn_fast_free(wn_fast *fast)
{
    if (!fast)
        return;
    if (fast->counts)
        munmap(fast->counts, COUNTS_BYTES);
    wn_bpf_close(fast->programs, PROGRAMS);
    wn_bpf_close(fast->maps, WN_FAST_MAPS);
    free(fast);
}

int wn_fast_hook(const wn_fast *fast, int hook)
{
    static const int programs[] = {
        [WN_FAST_HOOK_OUT] = OUT_STUB, [WN_FAST_HOOK_IN] = IN_STUB, [WN_FAST_HOOK_GUARD] = GUARD};
    return fast->programs[programs[hook]];
}

int wn_fast_binds(const wn_fast *fast) { return wn_bpf_probe(fast->programs[PROBE]); }

static struct wn_ip ip_of(const wn_addr *addr)
{
    struct wn_ip ip;
    _Static_assert(sizeof ip == sizeof *addr, "both have the same form");
    memcpy(&ip, addr, sizeof ip);
    return ip;
}

int wn_fast_start(wn_fast *fast, uint16_t ourself, uint32_t vxlan, uint32_t port, uint32_t upcall, uint32_t port_mtu,
                  const wn_addr *host)
{
    const uint32_t first = 0;
    const struct wn_fast_settings settings = {ourself, vxlan, port, upcall, port_mtu, ip_of(host)};
    fast->port = port;
    if (wn_bpf_put(fast->maps[WN_MAP_SETTINGS], &first, &settings) != WN_OK)
        return WN_ERR_SYSCALL;
    for (uint32_t slot = WN_FAST_OUT; slot <= WN_FAST_IN; slot++)
        if (wn_bpf_put(fast->maps[WN_MAP_PROGRAMS], &slot, &fast->programs[slot == WN_FAST_OUT ? OUT : IN]) != WN_OK)
            return WN_ERR_SYSCALL;
    return WN_OK;
}

void wn_fast_stop(wn_fast *fast)
{
    for (uint32_t slot = WN_FAST_OUT; slot <= WN_FAST_IN; slot++)
        wn_bpf_delete(fast->maps[WN_MAP_PROGRAMS], &slot);
}

int wn_fast_set_peer(wn_fast *fast, uint16_t peer, const wn_addr *addr, const wn_addr *source, uint32_t vni_in,
                     uint32_t vni_out, uint32_t mtu, int sealed, int packed)
{
    if (peer >= WN_PEERS_MAX || vni_in >= WN_VNIS || vni_out >= WN_VNIS)
        return WN_ERR_RANGE;
    const uint32_t key = peer;
    const struct wn_fast_peer value = {.remote = ip_of(addr),
                                       .local = ip_of(source),
                                       .vni_out = vni_out,
                                       .vni_in = vni_in,
                                       .mtu = mtu,
                                       .sealed = sealed != 0,
                                       .packed = packed != 0};
    return wn_bpf_put(fast->maps[WN_MAP_PEERS], &key, &value);
}

int wn_fast_guard(wn_fast *fast, const wn_addr *addr, uint16_t port)
{
    const uint32_t key = wn_addr_ipv4(addr), value = htons(port);
    if (wn_addr_family(addr) != WN_IPV4)
        return port ? WN_ERR_RANGE : WN_OK;
    if (port)
        return wn_bpf_put(fast->maps[WN_MAP_GUARDED], &key, &value);
    wn_bpf_delete(fast->maps[WN_MAP_GUARDED], &key);
    return WN_OK;
}

void wn_fast_set_echoes(wn_fast *fast, uint64_t uid, uint16_t peer)
{
    const uint64_t key = htobe64(uid);
    const uint32_t value = peer;
    if (peer < WN_PEERS_MAX)
        wn_bpf_put(fast->maps[WN_MAP_ECHOES], &key, &value);
    else
        wn_bpf_delete(fast->maps[WN_MAP_ECHOES], &key);
}

int wn_fast_get_counts(const wn_fast *fast, uint16_t peer, wn_fast_counts *out)
{
    const uint32_t key = peer;
    struct wn_fast_count sum = {0};
    int got = wn_bpf_get(fast->maps[WN_MAP_COUNTS], &key, &sum);
    *out = (wn_fast_counts){sum.tx_frames, sum.tx_bytes, sum.rx_frames, sum.rx_bytes};
    return got;
}

int wn_fast_set_short_id(wn_fast *fast, uint16_t short_id, const uint8_t *name)
{
    if (short_id >= WN_SHORT_IDS)
        return WN_ERR_RANGE;
    fast->owners[short_id].known = name != NULL;
    if (name)
        memcpy(fast->owners[short_id].name, name, WN_NAME_LEN);
    return WN_OK;
}

static struct wn_fast_key key_of(const uint8_t mac[WN_MAC_LEN])
{
    struct wn_fast_key key = {{0}};
    memcpy(key.mac, mac, WN_MAC_LEN);
    return key;
}

void wn_fast_learn(const wn_fast *fast, const uint8_t mac[WN_MAC_LEN], uint16_t peer)
{
    const struct wn_fast_key key = key_of(mac);
    const struct wn_fast_mac value = {.peer = peer};
    if (wn_bpf_put(fast->maps[WN_MAP_MACS], &key, &value) != WN_OK)
        wn_bpf_delete(fast->maps[WN_MAP_MACS], &key); /* Do not leave an outdated entry behind. */
}

void wn_fast_forget(const wn_fast *fast, const uint8_t mac[WN_MAC_LEN])
{
    const struct wn_fast_key key = key_of(mac);
    wn_bpf_delete(fast->maps[WN_MAP_MACS], &key);
}

uint32_t wn_fast_seen(const wn_fast *fast, const uint8_t mac[WN_MAC_LEN])
{
    const struct wn_fast_key key = key_of(mac);
    struct wn_fast_mac value = {0};
    return wn_bpf_get(fast->maps[WN_MAP_MACS], &key, &value) == WN_OK ? value.seen_s : 0;
}

/* Return true if `tables` has a peer at this index, and `other` has no peer or a different peer there. */
static bool only_in(const wn_tables *tables, const wn_tables *other, uint16_t peer)
{
    return tables->peers[peer].known && (!other || peer >= other->n_peers || !other->peers[peer].known ||
                                         memcmp(other->peers[peer].name, tables->peers[peer].name, WN_NAME_LEN) != 0);
}

static struct wn_fast_key key_of_name(const wn_peer *peer)
{
    struct wn_fast_key key = key_of(peer->name);
    key.mac[WN_NAME_LEN] = WN_FAST_NAME;
    return key;
}

void wn_fast_set_names(const wn_fast *fast, const wn_tables *old, const wn_tables *tables)
{
    for (uint16_t i = 0; fast && old && i < old->n_peers; i++)
        if (only_in(old, tables, i)) {
            const struct wn_fast_key key = key_of_name(&old->peers[i]);
            wn_bpf_delete(fast->maps[WN_MAP_MACS], &key);
        }
    for (uint16_t i = 0; fast && tables && i < tables->n_peers; i++)
        if (only_in(tables, old, i)) {
            const struct wn_fast_key key = key_of_name(&tables->peers[i]);
            wn_bpf_put(fast->maps[WN_MAP_MACS], &key, &(struct wn_fast_mac){.peer = i});
        }
}
