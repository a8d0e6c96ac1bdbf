/* direct_stages.c - the C threads' stages: takes a batch through all of them in one call.
 *
 * The threads of direct.c make these calls. A batch that needs more (a full socket, work left over, events for
 * Python) continues in the pipeline, at the stage that the return value names.
 */
#include "base/datapath.h"

/* Encapsulate, seal and send; return the WN_DIRECT_ stage at which Python must continue. */
static int transmit(wn_datapath *dp, wn_batch *batch, int port_fd, const wn_sockets *sockets, uint32_t now_s)
{
    int got = wn_encap(dp, batch, now_s);
    if (batch->n_injects)
        wn_port_write(dp, batch, port_fd);
    if (got == 0)
        return WN_DIRECT_DONE;
    wn_seal(dp, batch);
    int sent = wn_udp_send(dp, batch, sockets);
    if ((got & WN_MORE) != 0)
        return WN_DIRECT_SEND_MORE;
    return sent != WN_OK || batch->n_events ? WN_DIRECT_SEND : WN_DIRECT_DONE;
}

int wn_direct_egress(wn_datapath *dp, wn_batch *batch, int port_fd, int kind, const wn_sockets *sockets, uint32_t now_s,
                     uint32_t most)
{
    int got = wn_port_read(dp, batch, port_fd, kind, most);
    if (got <= 0)
        return got;
    if (wn_lookup(dp, batch, now_s) == 0)
        return WN_DIRECT_DONE;
    return transmit(dp, batch, port_fd, sockets, now_s);
}

int wn_direct_ingress(wn_datapath *dp, wn_batch *batch, int port_fd, uint32_t joins, const wn_sockets *sockets,
                      int family, uint32_t now_s, uint32_t most)
{
    int got = wn_udp_recv(dp, batch, sockets->frag[family], most);
    if (got <= 0)
        return got;
    wn_open(dp, batch);
    got = wn_decap(dp, batch, now_s);
    if (got & WN_MORE)
        return WN_DIRECT_DELIVER_MORE;
    if (batch->n_events)
        return WN_DIRECT_DELIVER;
    if (wn_coalesce(dp, batch, joins))
        wn_port_write(dp, batch, port_fd);
    return transmit(dp, batch, port_fd, sockets, now_s);
}
