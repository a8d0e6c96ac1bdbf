/* bpf_calls.h - the few uses of bpf(2) that the router has, without a library. */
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
    bool is_socket_filter; /* else it is for tc */
} wn_bpf_program;

/* A program of a header that tools/make_bpf.py has made. */
#define WN_BPF_PROGRAM(name) \
    {name##_code, sizeof name##_code / 8, name##_maps, sizeof name##_maps / sizeof *name##_maps, false}

/* Make `n` maps, or load `n` programs that use `maps`. Return 0 or an errno; missing descriptors are then -1. */
int wn_bpf_make_maps(const wn_bpf_map *layouts, int *maps, size_t n);
int wn_bpf_load(const wn_bpf_program *sources, const int *maps, int *programs, size_t n);
void wn_bpf_close(const int *descriptors, size_t n);
/* Run a program once on an IPv4 packet; return whether its result is 0. */
int wn_bpf_probe(int program);

/* These return WN_OK or WN_ERR_SYSCALL. */
int wn_bpf_put(int map, const void *key, const void *value);
int wn_bpf_get(int map, const void *key, void *value);
int wn_bpf_delete(int map, const void *key);

#endif
