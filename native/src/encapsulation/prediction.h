/* prediction.h - header prediction for received frames, after that of TCP.
 *
 * The segments of a super-frame arrive in a row, and differ only in the IPv4 identification, the TCP sequence number,
 * the checksums and the payload. wn_decap compares each record with the one before it, and sets wn_frame.is_predicted
 * for a frame that is simply the next segment:
 *
 *   - it has the length, the peers and the headers of the frame before it, which can be coalesced and has no PSH;
 *   - its sequence number follows that frame's, and its checksums are right;
 *   - both frames are for our bridge alone.
 *
 * The stages then keep what they found out about the frame before: its peers, the FDB's entries, its flow queue and its
 * super-frame. The flag only saves work: each stage gives the same result without it. So whoever makes one of these
 * statements untrue clears the flag.
 */
#ifndef WN_PREDICTION_H
#define WN_PREDICTION_H

#include "base/batch.h"

/* Received records of the same length, at equal distances. */
typedef struct wn_records {
    uint8_t *first;
    uint32_t len; /* with the record header */
    uint32_t stride;
    uint32_t count;
    uint8_t buffer; /* as in wn_frame */
} wn_records;

/* Add frames for the records, as long as each is the next segment after the batch's last frame; return their number.
 * The caller has checked that the records come from that frame's sender, and that the batch has room for them. */
uint32_t wn_take_predicted(wn_batch *batch, const wn_records *records);

/* Return the number of predicted frames that follow `frame` before `end`, but at most `max_frames`. */
static inline uint32_t wn_predicted_after(const wn_frame *frame, const wn_frame *end, uint32_t max_frames)
{
    const wn_frame *next = frame + 1;
    if (end - next > max_frames)
        end = next + max_frames;
    while (next < end && next->is_predicted)
        next++;
    return (uint32_t)(next - frame - 1);
}

#endif
