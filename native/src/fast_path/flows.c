/* flows.c - creates, fills and reads the BPF maps and programs of the flow cache.
 *
 * The programs themselves are in native/bpf/flows.bpf.c. They report the flows that are worth caching through a BPF
 * ring buffer. Ref: Linux Documentation/bpf/ringbuf.rst.
 */
#include <errno.h>
#include <linux/bpf.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/random.h>
#include <time.h>
#include <unistd.h>

#include "bpf_calls.h"
#include "fast.h"
#include "flows_bpf.h"
#include "flows_maps.h"

/* The size of the ring buffer, which must be a multiple of the page size on every architecture. */
#define RING_LEN 131072u
/* The maximum number of ports of a Linux bridge. */
#define PORTS_MAX 1024u
#define OWN_FLOWS_MAPS (WN_FLOWS_MAPS - WN_FAST_MAPS)
#define OWN(map) [(map) - WN_FAST_MAPS]
/* The indices in wn_flows.programs: first the program of each hook, then the stub of each hook, then the probe. Only
 * the stub is attached to a hook, and it tail-calls the program. The probe tests whether the kernel can encapsulate. */
enum { STUBS = WN_HOOKS, PROBE = 2 * WN_HOOKS, PROGRAMS };

_Static_assert(sizeof(struct wn_flow_key) == WN_FLOW_KEY_LEN, "the key of weft_flows.h");
_Static_assert(sizeof(struct wn_flow_report) == WN_FLOW_REPORT_LEN, "the report of weft_flows.h");

struct wn_flows {
    int maps[WN_FLOWS_MAPS]; /* the first WN_FAST_MAPS descriptors are borrowed from the fast path */
    int programs[PROGRAMS];
    size_t page;
    unsigned long *consumer;
    const unsigned long *producer; /* the producer's page, followed by two mappings of the ring's data */
    uint64_t packets;              /* packets that were still counted in a flow when it was removed or made dormant */
};

static const wn_bpf_map layouts[OWN_FLOWS_MAPS] = {
    OWN(WN_MAP_FLOWS) = {BPF_MAP_TYPE_HASH, WN_FLOW_KEY_LEN, sizeof(struct wn_flow), 2 * WN_FLOWS_MAX,
                         BPF_F_NO_PREALLOC},
    OWN(WN_MAP_CANDIDATES) = {BPF_MAP_TYPE_ARRAY, 4, sizeof(struct wn_flow_candidate), WN_CANDIDATES, 0},
    OWN(WN_MAP_REPORTS) = {BPF_MAP_TYPE_RINGBUF, 0, 0, RING_LEN, 0},
    OWN(WN_MAP_PORTS) = {BPF_MAP_TYPE_HASH, 4, sizeof(struct wn_flow_port), PORTS_MAX, BPF_F_NO_PREALLOC},
    OWN(WN_MAP_UPLINKS) = {BPF_MAP_TYPE_ARRAY, 4, 4, WN_PEERS_MAX, 0},
    OWN(WN_MAP_CACHE) = {BPF_MAP_TYPE_ARRAY, 4, sizeof(struct wn_flow_cache), 1, 0},
    OWN(WN_MAP_HOOKS) = {BPF_MAP_TYPE_PROG_ARRAY, 4, 4, WN_HOOKS, 0},
    OWN(WN_MAP_HINTS) = {BPF_MAP_TYPE_ARRAY, 4, sizeof(struct wn_flow_hint), WN_HINTS, 0},
};

static const wn_bpf_program sources[PROGRAMS] = {
    WN_BPF_PROGRAM(port_in),        WN_BPF_PROGRAM(port_out),        WN_BPF_PROGRAM(uplink_in),
    WN_BPF_PROGRAM(uplink_out),     WN_BPF_PROGRAM(port_in_stub),    WN_BPF_PROGRAM(port_out_stub),
    WN_BPF_PROGRAM(uplink_in_stub), WN_BPF_PROGRAM(uplink_out_stub), WN_BPF_PROGRAM(probe)};

static size_t producer_len(const wn_flows *flows) { return flows->page + 2 * RING_LEN; }

/* Create the maps, mmap the ring buffer, and write the settings. Return 0 or an errno. */
static int open_maps(wn_flows *flows, uint16_t vxlan_port)
{
    int err = wn_bpf_make_maps(layouts, flows->maps + WN_FAST_MAPS, OWN_FLOWS_MAPS);
    if (err)
        return err;
    const int ring = flows->maps[WN_MAP_REPORTS];
    flows->consumer = mmap(NULL, flows->page, PROT_READ | PROT_WRITE, MAP_SHARED, ring, 0);
    flows->producer = mmap(NULL, producer_len(flows), PROT_READ, MAP_SHARED, ring, (off_t)flows->page);
    if (flows->consumer == MAP_FAILED || flows->producer == MAP_FAILED)
        return errno;
    const uint32_t first = 0;
    struct wn_flow_cache cache = {.vxlan_port = htons(vxlan_port)};
    if (getrandom(&cache.seed, sizeof cache.seed, 0) < 0)
        return errno;
    return wn_bpf_put(flows->maps[WN_MAP_CACHE], &first, &cache) == WN_OK ? 0 : errno;
}

wn_flows *wn_flows_new(const wn_fast *fast, uint16_t vxlan_port, int *step, int *err)
{
    wn_flows *flows = calloc(1, sizeof *flows);
    *step = WN_FAST_STEP_MEMORY;
    *err = ENOMEM;
    if (!flows)
        return NULL;
    memcpy(flows->maps, fast->maps, sizeof fast->maps);
    memset(flows->programs, 0xff, sizeof flows->programs);
    flows->page = (size_t)sysconf(_SC_PAGESIZE);
    flows->producer = flows->consumer = MAP_FAILED;
    *step = WN_FAST_STEP_MAP;
    *err = open_maps(flows, vxlan_port);
    if (!*err) {
        *step = WN_FAST_STEP_PROGRAM;
        *err = wn_bpf_load(sources, flows->maps, flows->programs, PROGRAMS);
    }
    if (!*err && !wn_bpf_probe(flows->programs[PROBE]))
        *err = ENOTSUP;
    if (*err) {
        wn_flows_free(flows);
        return NULL;
    }
    return flows;
}

void wn_flows_free(wn_flows *flows)
{
    if (!flows)
        return;
    if (flows->consumer != MAP_FAILED)
        munmap(flows->consumer, flows->page);
    if (flows->producer != MAP_FAILED)
        munmap((void *)flows->producer, producer_len(flows));
    wn_bpf_close(flows->programs, PROGRAMS);
    wn_bpf_close(flows->maps + WN_FAST_MAPS, OWN_FLOWS_MAPS);
    free(flows);
}

int wn_flows_hook(const wn_flows *flows, int hook) { return flows->programs[STUBS + hook]; }

int wn_flows_run(wn_flows *flows, int on)
{
    for (uint32_t hook = 0; hook < WN_HOOKS; hook++) {
        if (!on)
            wn_bpf_delete(flows->maps[WN_MAP_HOOKS], &hook);
        else if (wn_bpf_put(flows->maps[WN_MAP_HOOKS], &hook, &flows->programs[hook]) != WN_OK)
            return WN_ERR_SYSCALL;
    }
    return WN_OK;
}

int wn_flows_set_port(wn_flows *flows, uint32_t ifindex, uint32_t bridge, int32_t nsid, uint32_t mtu)
{
    const struct wn_flow_port port = {
        .delivered = wn_flows_delivered(flows, ifindex), .nsid = nsid, .mtu = mtu, .bridge = bridge};
    return wn_bpf_put(flows->maps[WN_MAP_PORTS], &ifindex, &port);
}

void wn_flows_remove_port(wn_flows *flows, uint32_t ifindex) { wn_bpf_delete(flows->maps[WN_MAP_PORTS], &ifindex); }

int wn_flows_set_uplink(wn_flows *flows, uint16_t peer, int hooked)
{
    const uint32_t key = peer, value = hooked != 0;
    return wn_bpf_put(flows->maps[WN_MAP_UPLINKS], &key, &value);
}

int wn_flows_reports_fd(const wn_flows *flows) { return flows->maps[WN_MAP_REPORTS]; }

size_t wn_flows_take_reports(wn_flows *flows, uint8_t *out, size_t max_reports)
{
    const size_t step = (BPF_RINGBUF_HDR_SZ + WN_FLOW_REPORT_LEN + 7) & ~(size_t)7;
    const uint8_t *ring = (const uint8_t *)flows->producer + flows->page;
    unsigned long at = *flows->consumer;
    size_t taken = 0;
    for (; taken < max_reports && at != __atomic_load_n(flows->producer, __ATOMIC_ACQUIRE); taken++) {
        const uint8_t *record = ring + at % RING_LEN;
        if (__atomic_load_n((const uint32_t *)record, __ATOMIC_ACQUIRE) & BPF_RINGBUF_BUSY_BIT)
            break;
        memcpy(out + taken * WN_FLOW_REPORT_LEN, record + BPF_RINGBUF_HDR_SZ, WN_FLOW_REPORT_LEN);
        at += step;
        __atomic_store_n(flows->consumer, at, __ATOMIC_SEQ_CST);
    }
    return taken;
}

static uint64_t now_ns(void)
{
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (uint64_t)now.tv_sec * 1000000000u + (uint64_t)now.tv_nsec;
}

/* Add `change` to the number of cached directions in the hint for this key; see struct wn_flow_hint. */
static void count_direction(wn_flows *flows, const uint8_t *key, int change)
{
    struct wn_flow_key fields;
    struct wn_flow_hint hint;
    memcpy(&fields, key, sizeof fields);
    const uint32_t slot = WN_HINT_OF(fields.from_port, fields.to_port);
    if (wn_bpf_get(flows->maps[WN_MAP_HINTS], &slot, &hint) != WN_OK)
        return;
    hint.directions += (uint32_t)change;
    wn_bpf_put(flows->maps[WN_MAP_HINTS], &slot, &hint);
}

static int add_direction(wn_flows *flows, const uint8_t *key, const uint8_t *reply)
{
    struct wn_flow flow = {.active_ns = now_ns()};
    memcpy(&flow.reply, reply, sizeof flow.reply);
    return wn_bpf_put(flows->maps[WN_MAP_FLOWS], key, &flow);
}

int wn_flows_add(wn_flows *flows, const uint8_t *one, const uint8_t *other)
{
    count_direction(flows, one, 1);
    count_direction(flows, other, 1);
    if (add_direction(flows, one, other) == WN_OK && add_direction(flows, other, one) == WN_OK)
        return WN_OK;
    wn_flows_remove(flows, one);
    wn_flows_remove(flows, other);
    return WN_ERR_SYSCALL;
}

void wn_flows_remove(wn_flows *flows, const uint8_t *key)
{
    struct wn_flow flow;
    if (wn_bpf_get(flows->maps[WN_MAP_FLOWS], key, &flow) == WN_OK) {
        flows->packets += flow.packets;
        wn_bpf_delete(flows->maps[WN_MAP_FLOWS], key);
    }
    count_direction(flows, key, -1);
}

void wn_flows_make_dormant(wn_flows *flows, const uint8_t *key)
{
    struct wn_flow flow;
    if (wn_bpf_get(flows->maps[WN_MAP_FLOWS], key, &flow) != WN_OK)
        return;
    flows->packets += flow.packets;
    flow.packets = 0;
    flow.until_ns = flow.unseen = 0;
    flow.is_dormant = 1;
    wn_bpf_put(flows->maps[WN_MAP_FLOWS], key, &flow);
}

/* Add to `state` what the tracking of TCP shows about one direction of a connection. */
static void add_sender(wn_flow_state *state, const struct wn_flow_tcp *sender, const struct wn_flow_tcp *receiver)
{
    const int32_t ahead = sender->is_known ? (int32_t)(sender->end - receiver->ack) : 0;
    state->is_unacknowledged |= receiver->is_known ? ahead > 0 : sender->has_sent_data;
    /* A zero-window probe has the sequence number of the last byte that was acknowledged. */
    state->is_probing |= receiver->is_known && !receiver->window && ahead < 0;
    state->has_reset |= sender->has_reset;
    state->has_stray_reset |= sender->has_stray_reset;
}

int wn_flows_read(const wn_flows *flows, const uint8_t *key, wn_flow_state *state)
{
    struct wn_flow one, other;
    if (wn_bpf_get(flows->maps[WN_MAP_FLOWS], key, &one) != WN_OK ||
        wn_bpf_get(flows->maps[WN_MAP_FLOWS], &one.reply, &other) != WN_OK)
        return WN_ERR_SYSCALL;
    *state = (wn_flow_state){.active_ns = one.active_ns > other.active_ns ? one.active_ns : other.active_ns};
    add_sender(state, &one.tcp, &other.tcp);
    add_sender(state, &other.tcp, &one.tcp);
    return WN_OK;
}

uint64_t wn_flows_packets(const wn_flows *flows)
{
    const uint32_t first = 0;
    struct wn_flow_cache cache = {0};
    wn_bpf_get(flows->maps[WN_MAP_CACHE], &first, &cache);
    return flows->packets + cache.packets;
}

uint64_t wn_flows_delivered(const wn_flows *flows, uint32_t ifindex)
{
    struct wn_flow_port port;
    return wn_bpf_get(flows->maps[WN_MAP_PORTS], &ifindex, &port) == WN_OK ? port.delivered : 0;
}
