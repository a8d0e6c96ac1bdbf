/* weft_flows.h - the flow cache: programs in the kernel that forward established flows past the bridge.
 * Included by weft_native.h. The programs are in native/bpf/flows.bpf.c.
 *
 * A key has WN_FLOW_KEY_LEN bytes, in network order: both addresses in 16 bytes each (IPv4 as ::ffff:a.b.c.d), both
 * ports, the EtherType, a zero byte and the protocol.
 */
#ifndef WEFT_FLOWS_H
#define WEFT_FLOWS_H

#include <stddef.h>
#include <stdint.h>

#include "weft_fast.h"

typedef struct wn_flows wn_flows;

#define WN_FLOW_KEY_LEN 40
/* A report is the key of a flow's packets from a container, and the index of its port in host order. */
#define WN_FLOW_REPORT_LEN 44
#define WN_FLOWS_MAX 16384

/* Make the maps and load the programs, which also use maps of `fast`. NULL if the kernel refuses, as wn_fast_new;
 * *err is ENOTSUP if it cannot encapsulate Ethernet frames. The UDP port is in host order. */
wn_flows *wn_flows_new(const wn_fast *fast, uint16_t vxlan_port, int *step, int *err);
void wn_flows_free(wn_flows *flows);
/* Return the descriptor of the program for a hook. It belongs to `flows`, and does nothing after that is freed. */
enum { WN_FLOWS_PORT_IN = 0, WN_FLOWS_PORT_OUT = 1, WN_FLOWS_UPLINK_IN = 2, WN_FLOWS_UPLINK_OUT = 3 };
int wn_flows_hook(const wn_flows *flows, int hook);
/* Start or stop all programs. */
int wn_flows_run(wn_flows *flows, int on);
/* Describe a port that has the programs: its bridge, and the namespace ID and the MTU of the container's end. */
int wn_flows_set_port(wn_flows *flows, uint32_t ifindex, uint32_t bridge, int32_t nsid, uint32_t mtu);
void wn_flows_remove_port(wn_flows *flows, uint32_t ifindex);
/* Say whether flows to and from a peer index may be cached. Its uplink must have the programs. */
int wn_flows_set_uplink(wn_flows *flows, uint16_t peer, int hooked);

/* Return a descriptor that is readable while there are reports of flows that have lasted. */
int wn_flows_reports_fd(const wn_flows *flows);
/* Move up to `max_reports` reports to `out`; return their number. */
size_t wn_flows_take_reports(wn_flows *flows, uint8_t *out, size_t max_reports);
/* Add a flow by the keys of both directions, as their packets enter the host. */
int wn_flows_add(wn_flows *flows, const uint8_t *one, const uint8_t *other);
/* Remove a direction, once for each time that it was added; also if a SYN or FIN has ended it. */
void wn_flows_remove(wn_flows *flows, const uint8_t *key);
/* Stop caching one direction, but go on tracking TCP. Only for idle flows: a packet at this moment is not tracked. */
void wn_flows_make_dormant(wn_flows *flows, const uint8_t *key);

/* What the programs have seen of a flow. The flags are for TCP. */
typedef struct {
    uint64_t active_ns; /* the time of the last packet, CLOCK_MONOTONIC */
    int is_unacknowledged;
    int is_probing; /* a closed window */
    int has_reset;
    int has_stray_reset; /* an RST with an unexpected sequence number */
} wn_flow_state;
/* Read a flow by the key of either direction; WN_ERR_SYSCALL if SYN or FIN has ended it. */
int wn_flows_read(const wn_flows *flows, const uint8_t *key, wn_flow_state *state);
/* Return the number of packets that the cache has forwarded, without those of running periods. */
uint64_t wn_flows_packets(const wn_flows *flows);
/* Return the bytes that the cache has put into the container behind a port. */
uint64_t wn_flows_delivered(const wn_flows *flows, uint32_t ifindex);

/* Attach a program to a device by tcx, behind all others; return the link's descriptor, or WN_ERR_SYSCALL. */
int wn_tcx_link(int program, uint32_t ifindex, int egress);
/* Return the number of a device's tcx programs; WN_ERR_SYSCALL before Linux 6.6, or without the device. */
int wn_tcx_count(uint32_t ifindex, int egress);

#endif
