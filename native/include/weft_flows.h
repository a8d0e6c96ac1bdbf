/* weft_flows.h - the flow cache: BPF programs that forward established flows in the kernel, bypassing the bridge.
 * Included by weft_native.h. The programs are in native/bpf/flows.bpf.c.
 *
 * A flow's key has WN_FLOW_KEY_LEN bytes, in network order: both addresses in 16 bytes each (IPv4 as ::ffff:a.b.c.d),
 * both ports, the EtherType, a zero byte and the protocol.
 */
#ifndef WEFT_FLOWS_H
#define WEFT_FLOWS_H

#include <stddef.h>
#include <stdint.h>

#include "weft_fast.h"

typedef struct wn_flows wn_flows;

#define WN_FLOW_KEY_LEN 40
/* The programs report each flow that has lasted long enough to be cached. A report consists of the key of the
 * container's outgoing packets, and the ifindex of its bridge port in host order. */
#define WN_FLOW_REPORT_LEN 44
#define WN_FLOWS_MAX 16384

/* Create the maps and load the programs, which also use the maps of `fast`. `vxlan_port` is in host order. Failure is
 * reported as by wn_fast_new; *err is ENOTSUP if the kernel cannot encapsulate Ethernet frames. */
wn_flows *wn_flows_new(const wn_fast *fast, uint16_t vxlan_port, int *step, int *err);
void wn_flows_free(wn_flows *flows);
/* Return the descriptor of the program for a hook. The program belongs to `flows`, and is inert after wn_flows_free. */
enum { WN_FLOWS_PORT_IN = 0, WN_FLOWS_PORT_OUT = 1, WN_FLOWS_UPLINK_IN = 2, WN_FLOWS_UPLINK_OUT = 3 };
int wn_flows_hook(const wn_flows *flows, int hook);
/* Start or stop all programs. */
int wn_flows_run(wn_flows *flows, int on);
/* Register a bridge port that has the programs attached, with its bridge, and with the namespace ID and the MTU of its
 * veth peer in the container. */
int wn_flows_set_port(wn_flows *flows, uint32_t ifindex, uint32_t bridge, int32_t nsid, uint32_t mtu);
void wn_flows_remove_port(wn_flows *flows, uint32_t ifindex);
/* Set whether flows to and from a peer may be cached. `peer` is its index in the router's tables. The uplink, which is
 * the host's interface towards that peer, must have the programs attached. */
int wn_flows_set_uplink(wn_flows *flows, uint16_t peer, int hooked);

/* Return a descriptor that is readable while there are reports of flows that have lasted long enough to be cached. */
int wn_flows_reports_fd(const wn_flows *flows);
/* Move up to `max_reports` reports to `out`; return their number. */
size_t wn_flows_take_reports(wn_flows *flows, uint8_t *out, size_t max_reports);
/* Add a flow by the keys of both directions. Each key has the headers with which its packets enter the host. */
int wn_flows_add(wn_flows *flows, const uint8_t *one, const uint8_t *other);
/* Remove one direction of a flow. Call this once for each time that the direction was added, even if a SYN or FIN has
 * already ended it. */
void wn_flows_remove(wn_flows *flows, const uint8_t *key);
/* Stop caching one direction of a flow, but keep tracking its TCP state. Use this only for idle flows, because a packet
 * that passes during the call is not tracked. */
void wn_flows_make_dormant(wn_flows *flows, const uint8_t *key);

/* What the programs have observed of a flow. The flags apply to TCP. */
typedef struct {
    uint64_t active_ns; /* the time of the last packet, CLOCK_MONOTONIC */
    int is_unacknowledged;
    int is_probing; /* a sender is probing a zero window */
    int has_reset;
    int has_stray_reset; /* there was an RST with an unexpected sequence number */
} wn_flow_state;
/* Read the state of a flow, given the key of either direction. Return WN_ERR_SYSCALL if a SYN or FIN has ended it. */
int wn_flows_read(const wn_flows *flows, const uint8_t *key, wn_flow_state *state);
/* Return the number of packets that the cache has forwarded. Each flow counts its packets in periods of 0.5 s
 * (WN_PERIOD_NS), and they are included here only after their period has ended. */
uint64_t wn_flows_packets(const wn_flows *flows);
/* Return the number of bytes that the cache has delivered to the container behind a bridge port. */
uint64_t wn_flows_delivered(const wn_flows *flows, uint32_t ifindex);

/* Attach a program to a device by tcx, after all other programs. Return the link's descriptor, or WN_ERR_SYSCALL. */
int wn_tcx_link(int program, uint32_t ifindex, int egress);
/* Return the number of a device's tcx programs; WN_ERR_SYSCALL before Linux 6.6, or if the device does not exist. */
int wn_tcx_count(uint32_t ifindex, int egress);

#endif
