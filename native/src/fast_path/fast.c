/* fast.c - creates, fills and reads the BPF maps and programs of the fast path, by bpf(2) without a library.
 *
 * The programs themselves are in native/bpf/fast.bpf.c. If the kernel refuses a map entry, the router forwards the
 * frames concerned itself.
 */
#include <errno.h>
#include <linux/bpf.h>
#include <stdlib.h>
#include <sys/resource.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "fast.h"
#include "fast_bpf.h"
#include "fast_maps.h"

/* Fewer than the FDB has: the router forwards frames to the addresses that do not fit. */
#define MACS_MAX 65536u
enum { OUT, IN, OUT_STUB, IN_STUB, GUARD, PROBE, PROGRAMS };

static const struct {
    uint32_t type, key, value, entries, flags;
} layouts[WN_MAPS] = {
    [WN_MAP_MACS] = {BPF_MAP_TYPE_HASH, sizeof(struct wn_fast_key), sizeof(struct wn_fast_mac), MACS_MAX,
                     BPF_F_NO_PREALLOC},
    [WN_MAP_PEERS] = {BPF_MAP_TYPE_ARRAY, 4, sizeof(struct wn_fast_peer), WN_PEERS_MAX, 0},
    [WN_MAP_COUNTS] = {BPF_MAP_TYPE_ARRAY, 4, sizeof(struct wn_fast_count), WN_PEERS_MAX, 0},
    [WN_MAP_SETTINGS] = {BPF_MAP_TYPE_ARRAY, 4, sizeof(struct wn_fast_settings), 1, 0},
    [WN_MAP_PROGRAMS] = {BPF_MAP_TYPE_PROG_ARRAY, 4, 4, 2, 0},
    [WN_MAP_GUARDED] = {BPF_MAP_TYPE_HASH, 4, 4, WN_FORWARDERS_MAX, BPF_F_NO_PREALLOC},
};

#define CODE(name) {name##_code, sizeof name##_code / 8, name##_maps, sizeof name##_maps / sizeof *name##_maps}
static const struct {
    const uint64_t *code;
    size_t length;
    const wn_bpf_use *maps;
    size_t n_maps;
} sources[PROGRAMS] = {[OUT] = CODE(out),         [IN] = CODE(in),       [OUT_STUB] = CODE(out_stub),
                       [IN_STUB] = CODE(in_stub), [GUARD] = CODE(guard), [PROBE] = CODE(probe)};

static int bpf(int command, union bpf_attr *attr) { return (int)syscall(SYS_bpf, command, attr, sizeof *attr); }

static uint64_t address(const void *of) { return (uint64_t)(uintptr_t)of; }

static int make_map(int which)
{
    union bpf_attr attr = {.map_type = layouts[which].type,
                           .key_size = layouts[which].key,
                           .value_size = layouts[which].value,
                           .max_entries = layouts[which].entries,
                           .map_flags = layouts[which].flags};
    int fd = bpf(BPF_MAP_CREATE, &attr);
    if (fd < 0 && errno == EPERM) { /* before Linux 5.11 maps count as locked memory */
        const struct rlimit all = {RLIM_INFINITY, RLIM_INFINITY};
        if (setrlimit(RLIMIT_MEMLOCK, &all) == 0)
            fd = bpf(BPF_MAP_CREATE, &attr);
        else
            errno = EPERM;
    }
    return fd;
}

static int load(const wn_fast *fast, int which)
{
    size_t bytes = sources[which].length * sizeof(uint64_t);
    struct bpf_insn *code = malloc(bytes);
    if (!code) {
        errno = ENOMEM;
        return -1;
    }
    memcpy(code, sources[which].code, bytes);
    for (size_t i = 0; i < sources[which].n_maps; i++) {
        struct bpf_insn *at = &code[sources[which].maps[i].at];
        at->src_reg = BPF_PSEUDO_MAP_FD;
        at->imm = fast->maps[sources[which].maps[i].map];
    }
    /* the programs call no function that is reserved for the GPL */
    union bpf_attr attr = {.prog_type = BPF_PROG_TYPE_SCHED_CLS,
                           .insns = address(code),
                           .insn_cnt = (uint32_t)sources[which].length,
                           .license = address("none")};
    int fd = bpf(BPF_PROG_LOAD, &attr);
    int err = errno;
    free(code);
    errno = err;
    return fd;
}

wn_fast *wn_fast_new(int *step, int *err)
{
    wn_fast *fast = calloc(1, sizeof *fast);
    *step = WN_FAST_STEP_MEMORY;
    *err = ENOMEM;
    if (!fast)
        return NULL;
    memset(fast->maps, 0xff, sizeof fast->maps);
    memset(fast->programs, 0xff, sizeof fast->programs);
    *step = WN_FAST_STEP_MAP;
    for (int i = 0; i < WN_MAPS; i++) {
        if ((fast->maps[i] = make_map(i)) < 0) {
            *err = errno;
            wn_fast_free(fast);
            return NULL;
        }
    }
    *step = WN_FAST_STEP_PROGRAM;
    for (int i = 0; i < PROGRAMS; i++) {
        if ((fast->programs[i] = load(fast, i)) < 0) {
            *err = errno;
            wn_fast_free(fast);
            return NULL;
        }
    }
    *step = *err = 0;
    return fast;
}

void wn_fast_free(wn_fast *fast)
{
    if (!fast)
        return;
    for (int i = 0; i < PROGRAMS; i++)
        if (fast->programs[i] >= 0)
            close(fast->programs[i]);
    for (int i = 0; i < WN_MAPS; i++)
        if (fast->maps[i] >= 0)
            close(fast->maps[i]);
    free(fast);
}

int wn_fast_hook(const wn_fast *fast, int place)
{
    static const int programs[] = {[WN_FAST_HOOK_OUT] = OUT_STUB, [WN_FAST_HOOK_IN] = IN_STUB, [WN_FAST_HOOK_GUARD] = GUARD};
    return fast->programs[programs[place]];
}

int wn_fast_binds(const wn_fast *fast)
{
    static const uint8_t frame[64];
    union bpf_attr attr;
    memset(&attr, 0, sizeof attr);
    attr.test.prog_fd = (uint32_t)fast->programs[PROBE];
    attr.test.data_in = address(frame);
    attr.test.data_size_in = sizeof frame;
    return bpf(BPF_PROG_TEST_RUN, &attr) == 0 && attr.test.retval == 0;
}

static int put(const wn_fast *fast, int map, const void *key, const void *value)
{
    union bpf_attr attr = {.map_fd = (uint32_t)fast->maps[map], .key = address(key), .value = address(value)};
    return bpf(BPF_MAP_UPDATE_ELEM, &attr) < 0 ? WN_ERR_SYSCALL : WN_OK;
}

static int get(const wn_fast *fast, int map, const void *key, void *value)
{
    union bpf_attr attr = {.map_fd = (uint32_t)fast->maps[map], .key = address(key), .value = address(value)};
    return bpf(BPF_MAP_LOOKUP_ELEM, &attr) < 0 ? WN_ERR_SYSCALL : WN_OK;
}

static int drop(const wn_fast *fast, int map, const void *key)
{
    union bpf_attr attr = {.map_fd = (uint32_t)fast->maps[map], .key = address(key)};
    return bpf(BPF_MAP_DELETE_ELEM, &attr) < 0 ? WN_ERR_SYSCALL : WN_OK;
}

int wn_fast_start(wn_fast *fast, uint16_t ourself, uint32_t vxlan, uint32_t port, uint32_t upcall, uint32_t port_mtu,
                  uint32_t host)
{
    const uint32_t first = 0;
    const struct wn_fast_settings settings = {ourself, vxlan, port, upcall, port_mtu, ntohl(host)};
    if (put(fast, WN_MAP_SETTINGS, &first, &settings) != WN_OK)
        return WN_ERR_SYSCALL;
    for (uint32_t place = WN_FAST_OUT; place <= WN_FAST_IN; place++)
        if (put(fast, WN_MAP_PROGRAMS, &place, &fast->programs[place == WN_FAST_OUT ? OUT : IN]) != WN_OK)
            return WN_ERR_SYSCALL;
    return WN_OK;
}

void wn_fast_stop(wn_fast *fast)
{
    for (uint32_t place = WN_FAST_OUT; place <= WN_FAST_IN; place++)
        drop(fast, WN_MAP_PROGRAMS, &place);
}

int wn_fast_set_peer(wn_fast *fast, uint16_t peer, uint32_t addr, uint32_t source, uint16_t ours, uint16_t theirs,
                     uint32_t mtu, int sealed)
{
    if (peer >= WN_PEERS_MAX || ours >= WN_SHORT_IDS || theirs >= WN_SHORT_IDS)
        return WN_ERR_RANGE;
    const uint32_t key = peer;
    const struct wn_fast_peer value = {.remote = ntohl(addr),
                                       .local = ntohl(source),
                                       .vni_out = ((uint32_t)theirs << 12) | ours,
                                       .vni_in = ((uint32_t)ours << 12) | theirs,
                                       .mtu = mtu,
                                       .sealed = sealed != 0};
    return put(fast, WN_MAP_PEERS, &key, &value);
}

int wn_fast_guard(wn_fast *fast, uint32_t addr, uint16_t port)
{
    const uint32_t value = htons(port);
    if (port)
        return put(fast, WN_MAP_GUARDED, &addr, &value);
    drop(fast, WN_MAP_GUARDED, &addr);
    return WN_OK;
}

int wn_fast_get_counts(const wn_fast *fast, uint16_t peer, wn_fast_counts *out)
{
    const uint32_t key = peer;
    struct wn_fast_count sum = {0};
    int got = get(fast, WN_MAP_COUNTS, &key, &sum);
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
    if (put(fast, WN_MAP_MACS, &key, &value) != WN_OK)
        drop(fast, WN_MAP_MACS, &key); /* an old entry would now be wrong */
}

void wn_fast_forget(const wn_fast *fast, const uint8_t mac[WN_MAC_LEN])
{
    const struct wn_fast_key key = key_of(mac);
    drop(fast, WN_MAP_MACS, &key);
}

uint32_t wn_fast_seen(const wn_fast *fast, const uint8_t mac[WN_MAC_LEN])
{
    const struct wn_fast_key key = key_of(mac);
    struct wn_fast_mac value = {0};
    return get(fast, WN_MAP_MACS, &key, &value) == WN_OK ? value.seen_s : 0;
}
