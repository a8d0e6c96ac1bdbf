/* stages.h - the functions of encapsulation/ that its files share, or that other directories call. */
#ifndef WN_STAGES_H
#define WN_STAGES_H

#include "base/datapath.h"
#include "packets/checksum.h"

/* segment.c. The plan for splitting a super-frame into segments. */
typedef struct wn_segments {
    uint8_t *frame;
    wn_view view;
    uint32_t header_len;
    uint32_t payload_len;
    uint32_t gso_size;
    uint32_t n_segments;
    uint32_t seq; /* TCP sequence number of the first segment */
    uint16_t id;  /* IPv4 identification of the first segment */
} wn_segments;
int wn_segments_plan(wn_segments *plan, const wn_frame *frame, const wn_view *view);
void wn_segments_limit(wn_segments *plan, uint32_t gso_size);
uint32_t wn_segments_build(const wn_segments *plan, uint32_t index, uint8_t *out);
void wn_segments_pack(const wn_segments *plan, wn_batch *batch, wn_slot *slot, const uint8_t *src, const uint8_t *dst);

/* pack.c */
bool wn_pack_has_room(const wn_batch *batch, uint32_t recs, uint32_t hdr_bytes);
wn_slot *wn_pack_slot(wn_batch *batch, uint16_t forwarder, uint8_t df);
uint8_t *wn_pack_header(wn_batch *batch, uint32_t len);
void wn_pack_add(wn_batch *batch, wn_slot *slot, uint8_t *p1, uint32_t len1, const uint8_t *p2, uint32_t len2);
const wn_out_rec *wn_pack_add_uniform(wn_batch *batch, wn_slot *slot, uint32_t count, uint32_t header_len,
                                      const uint8_t *payload, uint32_t payload_len);
void wn_pack_finish(wn_datapath *dp, wn_batch *batch);

/* coalesce.c. Return the position (0 to 3) of the WN_COALESCE_ bit for the GSO type of a super-frame. */
int wn_gso_type_index(const wn_vnet *vnet);
/* Return true if a frame can be part of a super-frame, provided that its checksums are correct. */
bool wn_can_coalesce(const wn_frame *frame, const wn_view *view);
/* Undo coalescing: restore the headers of a super-frame's first frame. The other frames were never changed. */
void wn_uncoalesce(wn_frame *first, const wn_vnet *vnet);

/* encap.c. Count an ICMP error against the rate limit, and return true if it may be sent. */
bool wn_icmp_allowed(wn_datapath *dp, uint32_t now_s);

/* decap.c. Count a special frame against the rate limit, and return true if it may be passed to Python. */
bool wn_special_allowed(wn_datapath *dp, bool known, uint32_t now_s);

/* resolve.c. Find the destinations of the frames that wn_decap has extracted. The caller holds the read lock. */
void wn_resolve(wn_datapath *dp, wn_batch *batch, uint32_t now_s);

/* oversize.c. Drop a frame that exceeds the bridge's MTU, or mark it for fragmentation. */
void wn_oversize(wn_datapath *dp, wn_batch *batch, wn_frame *frame, uint16_t ourself, uint32_t mtu, uint32_t now_s);
/* Add the fragments of a frame that wn_oversize has marked as injects, which are writes to the bridge port. Leave room
 * for `n_reserved` further injects. */
void wn_inject_fragments(wn_datapath *dp, wn_batch *batch, const wn_frame *frame, uint32_t n_reserved);

#endif
