/* weft_fast.h - the fast path: programs in the kernel that forward known frames. Included by weft_native.h.
 *
 * BPF maps hold copies of the router's tables: native/src/fast_path/fast_maps.h. Only the main loop's thread may
 * call these functions, but any thread that changes the FDB also writes its map.
 */
#ifndef WEFT_FAST_H
#define WEFT_FAST_H

#include <stddef.h>
#include <stdint.h>

#include "weft_datapath.h"

typedef struct wn_fast wn_fast;

#define WN_SHORT_IDS 4096
#define WN_VNIS 0x1000000
/* As in fast_maps.h. */
#define WN_FAST_BY_ESP 0x20000
#define WN_FAST_PEER_AT 24

/* Make the maps and load the programs. NULL if the kernel refuses: *err is then its errno, and *step says what
 * it refused (WN_FAST_STEP_). */
enum { WN_FAST_STEP_MAP = 1, WN_FAST_STEP_PROGRAM = 2, WN_FAST_STEP_MEMORY = 3 };
wn_fast *wn_fast_new(int *step, int *err);
/* Stop the programs and free everything. Call wn_datapath_set_fast with NULL before. */
void wn_fast_free(wn_fast *fast);
/* Return the descriptor of the program for a hook: the egress of the router's port, the ingress of the vxlan device,
 * or the egress of an underlay interface. The descriptor belongs to `fast`. */
enum { WN_FAST_HOOK_OUT = 0, WN_FAST_HOOK_IN = 1, WN_FAST_HOOK_GUARD = 2 };
int wn_fast_hook(const wn_fast *fast, int hook);
/* Return 1 if this kernel lets the programs set and read the local address of a datagram, as Linux 6.0 does.
 * Otherwise `host` and `source` below must not be set. */
int wn_fast_binds(const wn_fast *fast);
/* Start both programs with our peer index, the interface indices, the longest IP packet that the bridge takes, and
 * the only address at which datagrams are accepted (none: all). */
int wn_fast_start(wn_fast *fast, uint16_t ourself, uint32_t vxlan, uint32_t port, uint32_t upcall, uint32_t port_mtu,
                  const wn_addr *host);
/* Stop forwarding: frames from the bridge go to the router, and datagrams that arrive are dropped. */
void wn_fast_stop(wn_fast *fast);
/* Let the kernel forward frames to and from a neighbour, given its address and ours (none: any), both VNIs, and
 * the longest IP packet. mtu 0: only heartbeats. `sealed`: accept only frames that came by ESP. `packed`: leave
 * floods of UDP to the router. */
int wn_fast_set_peer(wn_fast *fast, uint16_t peer, const wn_addr *addr, const wn_addr *source, uint32_t vni_in,
                     uint32_t vni_out, uint32_t mtu, int sealed, int packed);
/* Block unencrypted VXLAN datagrams to this UDP port of an IPv4 address; port 0 ends the block. No other
 * address can be blocked, so that is WN_ERR_RANGE. */
int wn_fast_guard(wn_fast *fast, const wn_addr *addr, uint16_t port);
/* Let the kernel answer and count the echoes with this UID as those of a peer; WN_PEER_NONE ends that. */
void wn_fast_set_echoes(wn_fast *fast, uint64_t uid, uint16_t peer);
typedef struct wn_fast_counts {
    uint64_t tx_frames, tx_bytes, rx_frames, rx_bytes;
} wn_fast_counts;
/* Return the counts of frames that the kernel forwarded to and from a peer index since it was last cleared. */
int wn_fast_get_counts(const wn_fast *fast, uint16_t peer, wn_fast_counts *out);
/* Set the name of a short ID's owner; NULL: it has none. */
int wn_fast_set_short_id(wn_fast *fast, uint16_t short_id, const uint8_t *name);
/* Copy the FDB to the kernel, and all changes from now on; NULL: stop copying. */
void wn_datapath_set_fast(wn_datapath *dp, wn_fast *fast);
/* Read upcalls, the packets that the kernel passes up. Frames become sleeve datagrams in the batch, so that the
 * pipeline can process them; heartbeats become events of kind WN_EVENT_VXLAN_HEARTBEAT, with the VNI in `err`. Returns
 * the number of datagrams and events, 0 for none, or WN_ERR_SYSCALL. */
int wn_fast_read(wn_datapath *dp, wn_fast *fast, wn_batch *batch, int fd, uint32_t now_s);

#endif
