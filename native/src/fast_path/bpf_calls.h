/* bpf_calls.h - declares wrappers for the few bpf(2) commands that the router uses, so that it needs no libbpf. */
#ifndef WN_BPF_CALLS_H
#define WN_BPF_CALLS_H

#include <stdbool.h>
#include <stddef.h>

#include "fast_load.h"

typedef struct wn_bpf_map {
    uint32_t type, key, value, entries, flags;
} wn_bpf_map;

typedef struct wn_bpf_program {
    const uint64_t *code;
    size_t length;
    const wn_bpf_use *maps;
    size_t n_maps;
    bool is_socket_filter; /* false: a tc classifier */
} wn_bpf_program;

/* The initialiser of a wn_bpf_program, for a program in one of the headers that tools/make_bpf.py generates. */
#define WN_BPF_PROGRAM(name) \
    {name##_code, sizeof name##_code / 8, name##_maps, sizeof name##_maps / sizeof *name##_maps, false}

/* Create `n` maps, or load `n` programs that use `maps`, and store their descriptors. Return 0 or an errno. After a
 * failure, the descriptors that were not created are -1. */
int wn_bpf_make_maps(const wn_bpf_map *layouts, int *maps, size_t n);
int wn_bpf_load(const wn_bpf_program *sources, const int *maps, int *programs, size_t n);
void wn_bpf_close(const int *descriptors, size_t n);
/* Run a program once on a dummy IPv4 packet; return true if its result is 0. */
int wn_bpf_probe(int program);

/* Write, read or delete an element of a map. Return WN_OK or WN_ERR_SYSCALL. */
int wn_bpf_put(int map, const void *key, const void *value);
int wn_bpf_get(int map, const void *key, void *value);
int wn_bpf_delete(int map, const void *key);

#endif
