/* splitter.c - writes arbitrary bytes to a neighbour's TCP stream, in pieces of an arbitrary length.
 *
 * The received batches must contain exactly the datagrams that a simple parser finds in the whole input. The stream
 * must end at the first datagram that does not name this neighbour as its sender.
 *
 * Input: length of the pieces (2) | bytes of the stream */
#include "base/batch.h"

#include <errno.h>
#include <unistd.h>

#include "node.h"

static bool has_datagram(const source *from) { return from->left >= 2 && from->left - 2 >= get16(from->at); }

static bool is_neighbours(const source *from)
{
    return get16(from->at) >= WN_NAME_LEN && memcmp(from->at + 2, NAMES[PEER_B], WN_NAME_LEN) == 0;
}

static void check_batch(const wn_batch *batch, source *expected)
{
    CHECK(batch->n_dgrams <= WN_DGRAMS);
    for (uint32_t i = 0; i < batch->n_dgrams; i++) {
        size_t len = 0;
        CHECK(has_datagram(expected) && is_neighbours(expected));
        const uint8_t *data = take_bytes(expected, take16(expected), &len);
        CHECK(batch->dgrams[i].len == len && memcmp(batch->dgrams[i].data, data, len) == 0);
    }
}

int LLVMFuzzerTestOneInput(const uint8_t *input, size_t size)
{
    static wn_datapath *dp;
    static wn_batch *batch;
    if (!dp) {
        dp = new_node();
        batch = wn_batch_new();
    }
    source unsent = {input, size};
    const size_t piece = 1u + take16(&unsent);
    source expected = unsent;
    int ends[2];
    CHECK(batch != NULL && socketpair(AF_UNIX, SOCK_STREAM, 0, ends) == 0);
    CHECK(wn_stream_open(dp, TO_B, ends[0]) == WN_OK);
    while (unsent.left > 0 && wn_stream_error(dp, TO_B) == 0) {
        size_t len = 0;
        const uint8_t *data = take_bytes(&unsent, piece, &len);
        CHECK(write(ends[1], data, len) == (ssize_t)len);
        while (wn_streams_recv(dp, batch) > 0) {
            check_batch(batch, &expected);
            wn_open(dp, batch);
            while (wn_decap(dp, batch, NOW_S) & WN_MORE)
                continue;
        }
    }
    CHECK(!has_datagram(&expected) || !is_neighbours(&expected));
    CHECK(wn_stream_error(dp, TO_B) == (has_datagram(&expected) ? EPROTO : 0));
    wn_stream_close(dp, TO_B);
    close(ends[1]);
    return 0;
}
