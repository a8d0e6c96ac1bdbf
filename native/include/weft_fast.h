/* weft_fast.h - the fast path: BPF programs that forward frames between known MAC addresses in the kernel.
 * Included by weft_native.h.
 *
 * BPF maps hold copies of the router's tables; see native/src/fast_path/fast_maps.h. Only the main loop's thread may
 * call these functions. However, any thread that changes the FDB also updates the FDB's map.
 */
#ifndef WEFT_FAST_H
#define WEFT_FAST_H

#include <stddef.h>
#include <stdint.h>

#include "weft_datapath.h"

typedef struct wn_fast wn_fast;

#define WN_SHORT_IDS 4096
#define WN_VNIS 0x1000000
/* Must equal the values in fast_maps.h. */
#define WN_FAST_BY_ESP 0x20000
#define WN_FAST_PEER_AT 24

/* Create the maps and load the programs. If the kernel refuses, return NULL, set *err to errno, and set *step to the
 * WN_FAST_STEP_ that failed. */
enum { WN_FAST_STEP_MAP = 1, WN_FAST_STEP_PROGRAM = 2, WN_FAST_STEP_MEMORY = 3 };
wn_fast *wn_fast_new(int *step, int *err);
/* Stop the programs and free everything. Call wn_datapath_set_fast with NULL first. */
void wn_fast_free(wn_fast *fast);
/* Return the descriptor of the program for a hook: the egress of the router's port, the ingress of the vxlan device,
 * or the egress of an underlay interface. The descriptor belongs to `fast`. */
enum { WN_FAST_HOOK_OUT = 0, WN_FAST_HOOK_IN = 1, WN_FAST_HOOK_GUARD = 2 };
int wn_fast_hook(const wn_fast *fast, int hook);
/* Return 1 if this kernel lets the programs set and read the local address of a datagram (Linux 6.0 and later). If it
 * does not, the arguments `host` and `source` of the functions below must be unset. */
int wn_fast_binds(const wn_fast *fast);
/* Start forwarding. `ourself` is our peer index. `vxlan`, `port` and `upcall` are the interface indices of the VXLAN
 * device, the router's bridge port and the TAP for upcalls (see wn_fast_read). `port_mtu` is the bridge's MTU. If
 * `host` is set, datagrams are accepted only at that local address. */
int wn_fast_start(wn_fast *fast, uint16_t ourself, uint32_t vxlan, uint32_t port, uint32_t upcall, uint32_t port_mtu,
                  const wn_addr *host);
/* Stop forwarding: frames from the bridge go to the router, and datagrams that arrive are dropped. */
void wn_fast_stop(wn_fast *fast);
/* Let the kernel forward frames to and from a neighbour at `addr`. `source` is our address; if it is unset, the
 * kernel chooses. `mtu` is the length of the longest IP packet to forward; with 0, only heartbeats pass. With
 * `sealed`, only frames that arrived by ESP are accepted. With `packed`, UDP flows of a high rate are left to the
 * router, which packs several of their frames into one datagram. */
int wn_fast_set_peer(wn_fast *fast, uint16_t peer, const wn_addr *addr, const wn_addr *source, uint32_t vni_in,
                     uint32_t vni_out, uint32_t mtu, int sealed, int packed);
/* Drop unencrypted VXLAN datagrams to this IPv4 address and UDP port; port 0 ends the block. Return WN_ERR_RANGE if the
 * address is not IPv4. */
int wn_fast_guard(wn_fast *fast, const wn_addr *addr, uint16_t port);
/* Let the kernel respond to echoes (weft_echoes.h) with this UID, and count them for `peer`. WN_PEER_NONE stops it. */
void wn_fast_set_echoes(wn_fast *fast, uint64_t uid, uint16_t peer);
typedef struct wn_fast_counts {
    uint64_t tx_frames, tx_bytes, rx_frames, rx_bytes;
} wn_fast_counts;
/* Get the counters of the frames that the kernel has forwarded to and from a peer index. The counters are never reset,
 * so they may include earlier peers with the same index. */
int wn_fast_get_counts(const wn_fast *fast, uint16_t peer, wn_fast_counts *out);
/* Set the name of the peer that owns a short ID, its 12-bit number in VXLAN datagrams; NULL if no peer owns it. */
int wn_fast_set_short_id(wn_fast *fast, uint16_t short_id, const uint8_t *name);
/* Mirror the FDB and all its future changes to the kernel. NULL stops the mirroring. */
void wn_datapath_set_fast(wn_datapath *dp, wn_fast *fast);
/* Read upcalls, which are the packets that the BPF programs pass up to the router. Each frame becomes a sleeve datagram
 * in the batch, so that the pipeline can process it. Each heartbeat becomes a WN_EVENT_VXLAN_HEARTBEAT, with the VNI in
 * `err`. Return the number of datagrams and events, or WN_ERR_SYSCALL. */
int wn_fast_read(wn_datapath *dp, wn_fast *fast, wn_batch *batch, int fd, uint32_t now_s);

#endif
