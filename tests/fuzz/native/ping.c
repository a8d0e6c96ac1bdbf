/* ping.c - runs a received frame with the MAC addresses of a ping through all stages. Whatever is written to the bridge
 * must have the source MAC address 0, so that the bridge forwards it to no container. The FDB must learn nothing.
 *
 * Input: settings (1) | source peer (1) | destination peer (1) | the frame, beginning with its EtherType */
#include "encapsulation/ping.h"
#include "node.h"

static void check_injects(const wn_batch *batch)
{
    static uint8_t frame[WN_FRAME_MAX + 64];
    uint8_t vnet[WN_VNET_LEN];
    for (int i = 0; i < wn_batch_injects(batch); i++) {
        CHECK(wn_batch_inject_copy(batch, i, vnet, frame, sizeof frame) >= WN_ETH_LEN);
        CHECK(memcmp(frame + WN_MAC_LEN, (uint8_t[WN_MAC_LEN]){0}, WN_MAC_LEN) == 0);
    }
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
    static const uint8_t mac[] = WN_PING_MAC;
    static wn_batch *batch;
    uint8_t datagram[2048] = {0}, *frame = datagram + WN_NAME_LEN + WN_RECORD_LEN;
    if (size < 5 || size > 1500)
        return 0;
    if (!batch)
        batch = wn_batch_new();
    wn_batch_reset(batch);
    wn_datapath *dp = new_node();
    for (uint16_t to = TO_B; to <= TO_C; to++)
        CHECK(wn_forwarder_set_mtu(dp, to, 552, WN_OVERHEAD_PLAIN, data[0] & 1) == WN_OK);
    wn_datapath_set_port_mtu(dp, data[0] & 2 ? 576 : 0);
    const size_t len = 2 * WN_MAC_LEN + size - 3;
    memcpy(datagram, NAMES[PEER_B], WN_NAME_LEN);
    wn_sleeve_put_record(datagram + WN_NAME_LEN, NAMES[data[1] % PEERS], NAMES[data[2] % PEERS], (uint16_t)len);
    memcpy(frame + (data[0] & 4 ? WN_MAC_LEN : 0), mac, sizeof mac);
    memcpy(frame + 2 * WN_MAC_LEN, data + 3, size - 3);
    CHECK(wn_batch_put_datagram(batch, datagram, (size_t)(frame - datagram) + len, 0, &ADDRS[TO_B], 6783) == WN_OK);
    CHECK(wn_decap(dp, batch, NOW_S) >= 0);
    wn_coalesce(dp, batch, WN_COALESCE_ALL);
    check_injects(batch);
    CHECK(wn_encap(dp, batch, NOW_S) >= 0 && wn_batch_frames(batch) <= 2);
    check_injects(batch);
    check_messages(dp, batch, NULL, NULL);
    CHECK(wn_fdb_size(wn_datapath_fdb(dp)) == PEERS);
    wn_datapath_free(dp);
    return 0;
}
