/* stages.h - functions that the files of this directory share, or that other directories call. */
#ifndef WN_STAGES_H
#define WN_STAGES_H

#include "base/datapath.h"
#include "packets/checksum.h"

/* segment.c: the plan by which a super-frame is split into pieces. */
typedef struct wn_segments {
    uint8_t *frame;
    wn_view view;
    uint32_t header_len;
    uint32_t payload_len;
    uint32_t gso_size;
    uint32_t pieces;
    uint32_t seq; /* of the first piece, with TCP */
    uint16_t id;  /* the same, with IPv4 */
} wn_segments;
int wn_segments_plan(wn_segments *plan, const wn_frame *frame, const wn_view *view);
void wn_segments_limit(wn_segments *plan, uint32_t gso_size);
uint32_t wn_segments_build(const wn_segments *plan, uint32_t index, uint8_t *out);
void wn_segments_pack(const wn_segments *plan, wn_batch *batch, wn_slot *slot, const uint8_t *src, const uint8_t *dst);

/* pack.c */
bool wn_pack_room(const wn_batch *batch, uint32_t recs, uint32_t hdr_bytes);
wn_slot *wn_pack_slot(wn_batch *batch, uint16_t forwarder, uint8_t df);
uint8_t *wn_pack_header(wn_batch *batch, uint32_t len);
void wn_pack_add(wn_batch *batch, wn_slot *slot, uint8_t *p1, uint32_t len1, const uint8_t *p2, uint32_t len2);
const wn_out_rec *wn_pack_add_alike(wn_batch *batch, wn_slot *slot, uint32_t count, uint32_t header_len,
                                    const uint8_t *payload, uint32_t payload_len);
void wn_pack_finish(wn_datapath *dp, wn_batch *batch);

/* coalesce.c. Return the number of the WN_COALESCE_ bit for a super-frame's kind. */
int wn_gso_type_index(const wn_vnet *vnet);
/* Return true if a frame can be part of a super-frame, provided that its checksums are right. */
bool wn_can_coalesce(const wn_frame *frame, const wn_view *view);
/* Restore the headers of the first frame of a super-frame; those of the other frames were not changed. */
void wn_split(wn_frame *first, const wn_vnet *vnet);

/* encap.c: return true while ICMP errors are below their rate limit. */
bool wn_icmp_allowed(wn_datapath *dp, uint32_t now_s);

/* decap.c: return true while special frames are below the number per second that Python handles. */
bool wn_special_allowed(wn_datapath *dp, bool known, uint32_t now_s);

/* resolve.c: decide for all frames that wn_decap has found; with the read lock. */
void wn_resolve(wn_datapath *dp, wn_batch *batch, uint32_t now_s);

/* oversize.c: drop a frame that is longer than the bridge takes, or mark it to be fragmented. */
void wn_oversize(wn_datapath *dp, wn_batch *batch, wn_frame *frame, uint16_t ourself, uint32_t mtu, uint32_t now_s);
/* Add injects for the fragments of a frame that wn_oversize marked, and leave room for `others` more injects. */
void wn_inject_fragments(wn_datapath *dp, wn_batch *batch, const wn_frame *frame, uint32_t others);

#endif
