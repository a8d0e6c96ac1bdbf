/* bpf_calls.c - creates BPF maps, loads programs and attaches them by tcx, with direct calls of bpf(2). */
#include "bpf_calls.h"

#include <errno.h>
#include <linux/bpf.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "weft_native.h"

/* The value of BPF_TCX_INGRESS, which kernel headers before Linux 6.6 lack. BPF_TCX_EGRESS is one higher. */
#define TCX_INGRESS 46u

static int bpf(int command, union bpf_attr *attr) { return (int)syscall(SYS_bpf, command, attr, sizeof *attr); }

static uint64_t address(const void *of) { return (uint64_t)(uintptr_t)of; }

static int make_map(const wn_bpf_map *layout)
{
    union bpf_attr attr;
    memset(&attr, 0, sizeof attr);
    attr.map_type = layout->type;
    attr.key_size = layout->key;
    attr.value_size = layout->value;
    attr.max_entries = layout->entries;
    attr.map_flags = layout->flags;
    int fd = bpf(BPF_MAP_CREATE, &attr);
    if (fd < 0 && errno == EPERM) { /* Before Linux 5.11, maps count against RLIMIT_MEMLOCK. */
        const struct rlimit unlimited = {RLIM_INFINITY, RLIM_INFINITY};
        if (setrlimit(RLIMIT_MEMLOCK, &unlimited) == 0)
            fd = bpf(BPF_MAP_CREATE, &attr);
        else
            errno = EPERM;
    }
    return fd;
}

int wn_bpf_make_maps(const wn_bpf_map *layouts, int *maps, size_t n)
{
    memset(maps, 0xff, n * sizeof *maps);
    for (size_t i = 0; i < n; i++)
        if ((maps[i] = make_map(&layouts[i])) < 0)
            return errno;
    return 0;
}

/* Load a program, after patching the descriptors of its maps into its instructions. Return its descriptor, or -1. */
static int load(const wn_bpf_program *source, const int *maps)
{
    size_t bytes = source->length * sizeof(uint64_t);
    struct bpf_insn *code = malloc(bytes);
    if (!code) {
        errno = ENOMEM;
        return -1;
    }
    memcpy(code, source->code, bytes);
    for (size_t i = 0; i < source->n_maps; i++) {
        struct bpf_insn *at = &code[source->maps[i].at];
        at->src_reg = BPF_PSEUDO_MAP_FD;
        at->imm = maps[source->maps[i].map];
    }
    union bpf_attr attr;
    memset(&attr, 0, sizeof attr);
    attr.prog_type = source->is_socket_filter ? BPF_PROG_TYPE_SOCKET_FILTER : BPF_PROG_TYPE_SCHED_CLS;
    attr.insns = address(code);
    attr.insn_cnt = (uint32_t)source->length;
    attr.license = address("none"); /* The programs call no GPL-only helper. */
    int fd = bpf(BPF_PROG_LOAD, &attr);
    int err = errno;
    free(code);
    errno = err;
    return fd;
}

int wn_bpf_load(const wn_bpf_program *sources, const int *maps, int *programs, size_t n)
{
    memset(programs, 0xff, n * sizeof *programs);
    for (size_t i = 0; i < n; i++)
        if ((programs[i] = load(&sources[i], maps)) < 0)
            return errno;
    return 0;
}

void wn_bpf_close(const int *descriptors, size_t n)
{
    for (size_t i = 0; i < n; i++)
        if (descriptors[i] >= 0)
            close(descriptors[i]);
}

int wn_bpf_probe(int program)
{
    static const uint8_t frame[64] = {[12] = 0x08, [14] = 0x45};
    union bpf_attr attr;
    memset(&attr, 0, sizeof attr);
    attr.test.prog_fd = (uint32_t)program;
    attr.test.data_in = address(frame);
    attr.test.data_size_in = sizeof frame;
    return bpf(BPF_PROG_TEST_RUN, &attr) == 0 && attr.test.retval == 0;
}

static int element(int command, int map, const void *key, const void *value)
{
    union bpf_attr attr;
    memset(&attr, 0, sizeof attr);
    attr.map_fd = (uint32_t)map;
    attr.key = address(key);
    attr.value = address(value);
    return bpf(command, &attr) < 0 ? WN_ERR_SYSCALL : WN_OK;
}

int wn_bpf_put(int map, const void *key, const void *value) { return element(BPF_MAP_UPDATE_ELEM, map, key, value); }

int wn_bpf_get(int map, const void *key, void *value) { return element(BPF_MAP_LOOKUP_ELEM, map, key, value); }

int wn_bpf_delete(int map, const void *key) { return element(BPF_MAP_DELETE_ELEM, map, key, NULL); }

int wn_tcx_link(int program, uint32_t ifindex, int egress)
{
    union bpf_attr attr;
    memset(&attr, 0, sizeof attr);
    attr.link_create.prog_fd = (uint32_t)program;
    attr.link_create.target_fd = ifindex;
    attr.link_create.attach_type = TCX_INGRESS + (egress != 0);
    int fd = bpf(BPF_LINK_CREATE, &attr);
    return fd < 0 ? WN_ERR_SYSCALL : fd;
}

int wn_tcx_count(uint32_t ifindex, int egress)
{
    /* The kernel also writes query.revision, which older headers lack. That field still lies within the union. */
    union bpf_attr attr;
    memset(&attr, 0, sizeof attr);
    attr.query.target_fd = ifindex;
    attr.query.attach_type = TCX_INGRESS + (egress != 0);
    if (bpf(BPF_PROG_QUERY, &attr) == 0)
        return (int)attr.query.prog_cnt;
    return errno == ENOENT ? 0 : WN_ERR_SYSCALL;
}
