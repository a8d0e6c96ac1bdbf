/* spread.c - loads and switches the programs that spread frames over several TAP queues (native/bpf/spread.bpf.c). */
#include <errno.h>
#include <linux/bpf.h>
#include <stdlib.h>
#include <string.h>

#include "bpf_calls.h"
#include "spread_bpf.h"
#include "weft_native.h"

enum { SPREAD, STUB, STEER, PROGRAMS };

struct wn_spread {
    int maps[WN_MAPS];
    int programs[PROGRAMS];
};

static const wn_bpf_map programs_layout = {BPF_MAP_TYPE_PROG_ARRAY, 4, 4, 1, 0};
static const wn_bpf_map tap_layout = {BPF_MAP_TYPE_ARRAY, 4, 4, 1, 0};
static const wn_bpf_program sources[PROGRAMS] = {
    [SPREAD] = WN_BPF_PROGRAM(spread),
    [STUB] = WN_BPF_PROGRAM(spread_stub),
    [STEER] = {.code = steer_code, .length = sizeof steer_code / 8, .maps = steer_maps, .is_socket_filter = true}};

wn_spread *wn_spread_new(void)
{
    wn_spread *spread = malloc(sizeof *spread);
    if (!spread)
        return NULL;
    memset(spread, 0xff, sizeof *spread);
    int err = wn_bpf_make_maps(&programs_layout, &spread->maps[WN_MAP_PROGRAMS], 1);
    err = err ? err : wn_bpf_make_maps(&tap_layout, &spread->maps[WN_MAP_TAP], 1);
    err = err ? err : wn_bpf_load(sources, spread->maps, spread->programs, PROGRAMS);
    if (!err)
        return spread;
    wn_spread_free(spread);
    errno = err;
    return NULL;
}

void wn_spread_free(wn_spread *spread)
{
    wn_bpf_close(spread->programs, PROGRAMS);
    wn_bpf_close(spread->maps, WN_MAPS);
    free(spread);
}

int wn_spread_hook(const wn_spread *spread) { return spread->programs[STUB]; }

int wn_spread_steering(const wn_spread *spread) { return spread->programs[STEER]; }

void wn_spread_to(wn_spread *spread, uint32_t ifindex)
{
    const uint32_t first = 0;
    if (ifindex && wn_bpf_put(spread->maps[WN_MAP_TAP], &first, &ifindex) == WN_OK)
        wn_bpf_put(spread->maps[WN_MAP_PROGRAMS], &first, &spread->programs[SPREAD]);
    else
        wn_bpf_delete(spread->maps[WN_MAP_PROGRAMS], &first);
}
