/* groups.c - parses arbitrary bytes as broadcast and multicast frames, and passes them through a node that limits
 * floods, both as captured and as received frames. A directed frame must be restored and not flooded by its receiver.
 *
 * Input: frames, each preceded by its length (2) */
#include "floods/floods.h"
#include "node.h"

static void put_entry(uint8_t *out, uint8_t kind, uint32_t key, int peer)
{
    memset(out, 0, WN_RECEIVER_LEN);
    out[0] = kind;
    put16(out + 11, kind == WN_RECEIVER_TOKEN ? 0xffff : 0);
    put16(out + 13, key >> 16);
    put16(out + 15, key & 0xffff);
    memcpy(out + 17, NAMES[peer], 6);
}

/* Make a node that limits floods. C has a LAN. A owns 10.32.0.0/24, and D owns the rest of the ring. */
static wn_datapath *new_limiting_node(void)
{
    wn_datapath *dp = new_node();
    uint8_t entries[6][WN_RECEIVER_LEN];
    for (int peer = PEER_B; peer < PEERS; peer++)
        put_entry(entries[peer - 1], WN_RECEIVER_PEER, 0, peer);
    put_entry(entries[3], WN_RECEIVER_LAN, 0, PEER_C);
    put_entry(entries[4], WN_RECEIVER_TOKEN, 0x0a200000, PEER_A);
    put_entry(entries[5], WN_RECEIVER_TOKEN, 0x0a200100, PEER_D);
    CHECK(wn_receivers_update(dp, 1, entries[0], 0, (const uint8_t *)entries, sizeof entries) == WN_OK);
    wn_floods_set(dp, &(wn_flood_settings){.enabled = 1,
                                           .has_prefix = 1,
                                           .prefix = {0xfd, 0, 0, 0x32},
                                           .first = 0x0a200000,
                                           .last = 0x0a2fffff,
                                           .floods_per_s = 1});
    return dp;
}

static void check_parsers(const uint8_t *data, size_t len)
{
    uint8_t *frame = exact_copy(data, len);
    wn_group_frame seen;
    wn_classify(frame, (uint32_t)len, &seen);
    CHECK(!seen.is_request || (frame[0] & 1 && get16(frame + 12) != 0x8100));
    free(frame);
}

/* Receive a frame from B, whose floods this node forwards. */
static void receive(wn_datapath *dp, wn_batch *batch, const uint8_t *frame, size_t len, wn_frame_info *info)
{
    static uint8_t datagram[20 + 2048];
    memcpy(datagram, NAMES[PEER_B], 6);
    wn_sleeve_put_record(datagram + 6, NAMES[PEER_B], NAMES[PEER_A], (uint16_t)len);
    memcpy(datagram + 20, frame, len);
    wn_batch_reset(batch);
    CHECK(wn_batch_put_datagram(batch, datagram, 20 + len, 0, &ADDRS[TO_B], 6783) == WN_OK);
    wn_decap(dp, batch, NOW_S);
    *info = (wn_frame_info){0};
    wn_batch_frame_info(batch, 0, info);
    wn_encap(dp, batch, NOW_S);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    static wn_batch *batch;
    static uint8_t sent[2048];
    batch = batch ? batch : wn_batch_new();
    wn_datapath *dp = new_limiting_node(), *other = new_limiting_node();
    source input = {data, size};
    while (input.left > 2) {
        size_t len = take16(&input) % sizeof sent;
        const uint8_t *frame = take_bytes(&input, len, &len);
        wn_frame_info info;
        check_parsers(frame, len);
        wn_batch_reset(batch);
        CHECK(wn_batch_put_captured(batch, NULL, frame, len) == WN_OK);
        wn_lookup(dp, batch, NOW_S);
        wn_encap(dp, batch, NOW_S);
        CHECK(wn_batch_frame_info(batch, 0, &info) == WN_OK);
        CHECK(info.targets < PEERS && (!info.targets || (!info.flood && !info.relay && info.drop == 0xffff)));
        if (info.targets) {
            memcpy(sent, frame, len);
            memcpy(sent, info.dst_mac, 6);
            receive(other, batch, sent, len, &info);
            CHECK(info.deliver && !info.flood && memcmp(info.dst_mac, frame, 6) == 0);
        }
        receive(other, batch, frame, len, &info);
    }
    wn_datapath_free(dp);
    wn_datapath_free(other);
    return 0;
}
