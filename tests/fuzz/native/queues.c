/* queues.c - passes arbitrary frames through the flow queues, while time passes and links become full. The queues must
 * stay within their limit, and each frame must either come out or be counted as dropped.
 *
 * Input: steps of kind (1) | value (2). A step that adds frames is followed by a frame of `value` bytes. */
#include "fuzz.h"

#define LIMIT (256u * 1024u)
#define JOBS 3u

static uint64_t dropped(const wn_datapath *dp)
{
    uint64_t all[WN_C__COUNT];
    wn_datapath_counters(dp, all);
    return all[WN_C_DROP_QUEUE_DELAY] + all[WN_C_DROP_QUEUE_FULL] + all[WN_C_DROP_OVERLOAD];
}

/* End a job, and return the number of its frames. */
static uint64_t finish(wn_queues *queues, wn_run **job, wn_batch *batch, uint8_t link)
{
    const int frames = wn_runs_load(*job, batch, 0);
    wn_runs_set_link(*job, link);
    wn_queues_finish(queues, *job);
    *job = NULL;
    return (uint64_t)frames;
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    static wn_datapath *dp;
    static wn_batch *batch;
    if (!dp) {
        dp = wn_datapath_new();
        batch = wn_batch_new();
    }
    source in = {data, size};
    wn_queues *queues = wn_queues_new(dp, LIMIT, 1);
    wn_run *jobs[JOBS] = {NULL};
    uint64_t now_ns = 1, added = dropped(dp), served = 0;
    while (in.left) {
        const uint8_t kind = take8(&in);
        const uint16_t value = take16(&in);
        if (kind % 4 == 0) {
            size_t len = 0;
            const uint8_t *frame = take_bytes(&in, value, &len);
            wn_batch_reset(batch);
            for (int copies = kind / 4; copies >= 0; copies--)
                added += wn_batch_put_captured(batch, NULL, frame, len) == WN_OK;
            wn_run *runs = wn_runs_copy(queues, batch);
            if (now_ns / 10000u % 2)
                wn_runs_mark_gaps(runs);
            wn_queues_add(queues, runs, now_ns);
            CHECK(wn_queues_bytes(queues) <= LIMIT);
        } else if (kind % 4 == 1) {
            now_ns += (uint64_t)value * 10000u;
        } else if (kind % 4 == 2) {
            served += finish(queues, &jobs[value % JOBS], batch, kind / 4);
            jobs[value % JOBS] = wn_queues_take(queues, now_ns);
        } else {
            wn_queues_throttle(queues, kind / 4, value);
        }
    }
    for (uint8_t link = 0; link < 64; link++)
        wn_queues_throttle(queues, link, LIMIT);
    for (uint32_t i = 0; i < JOBS; i++)
        served += finish(queues, &jobs[i], batch, 0);
    while ((jobs[0] = wn_queues_take(queues, now_ns)))
        served += finish(queues, &jobs[0], batch, 0);
    CHECK(wn_queues_bytes(queues) == 0);
    wn_queues_free(queues); /* This also drops the fragments that the queues still hold. */
    CHECK(served + dropped(dp) == added);
    return 0;
}
