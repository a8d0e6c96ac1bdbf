/* prediction.h - header prediction for received frames, modelled on that of TCP.
 *
 * The segments of a super-frame arrive in a row, and differ only in the IPv4 identification, the TCP sequence number,
 * the checksums and the payload. wn_decap compares each record with the previous one, and sets wn_frame.is_predicted if
 * the frame is simply the next segment. That means:
 *
 *   - The frame has the same length, peers and headers as the previous frame, which can be coalesced and has no PSH.
 *   - Its sequence number follows that of the previous frame, and its checksums are correct.
 *   - Both frames are only for our bridge.
 *
 * The later stages then reuse their results for the previous frame: the peers, the FDB entries, the flow queue and the
 * super-frame. The flag only saves work, and each stage gives the same result without it. So any code that makes one of
 * the conditions above untrue must clear the flag.
 */
#ifndef WN_PREDICTION_H
#define WN_PREDICTION_H

#include "base/batch.h"

/* Received records of the same length, which lie `stride` bytes apart. */
typedef struct wn_records {
    uint8_t *first;
    uint32_t len; /* including the record header */
    uint32_t stride;
    uint32_t count;
    uint8_t buffer; /* see wn_frame.buffer */
} wn_records;

/* Add frames for the records, as long as each is the next segment after the batch's last frame. Return the
 * number added. The caller has checked that the records come from that frame's sender, and that the batch has
 * room for them. */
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
