/* sockets.h - the functions of io/ that its files share, or that other directories call. */
#ifndef WN_SOCKETS_H
#define WN_SOCKETS_H

#include "base/datapath.h"

/* socket.c. Open a socket on the sleeve port, for the DF or the non-DF channel. On failure, return -1 and set errno. */
int wn_udp_socket(const wn_endpoint *at, bool df, int buffer_bytes);
/* Return true if no socket is bound to the port. Otherwise, errno has the reason. */
bool wn_udp_port_is_free(const wn_endpoint *at);
/* Return the bytes that were sent on a socket but have not left the host yet, including the kernel's overhead. */
uint32_t wn_socket_waiting(int fd);

/* udp.c. Receive like wn_udp_recv, but discard datagrams and GRO batches of more than `longest` bytes. */
int wn_udp_recv_short(wn_datapath *dp, wn_batch *batch, int fd, uint32_t longest);
/* Return true if a socket's receive buffer is at least half full. */
bool wn_udp_is_half_full(int fd);

/* peer_sockets.c. Return the socket on which a message is to be sent; -1 if its address family has no socket. */
static inline int wn_send_fd(const wn_datapath *dp, const wn_msg *msg, const wn_sockets *shared)
{
    int family = wn_endpoint_family(&msg->to);
    uint16_t pair = __atomic_load_n(&dp->forwarders[msg->forwarder].own_pair, __ATOMIC_ACQUIRE);
    if (pair && __atomic_load_n(&dp->peer_sockets.pair[pair - 1].family, __ATOMIC_RELAXED) == family)
        return dp->peer_sockets.pair[pair - 1].fd[msg->df != 0];
    return msg->df ? shared->df[family] : shared->frag[family];
}
enum { WN_PEER_SOCKET_NONE, WN_PEER_SOCKET_ASSIGNED, WN_PEER_SOCKET_FULL };
/* Assign per-peer sockets to a neighbour whose datagrams queue up in the kernel. Return a WN_PEER_SOCKET_ value:
 *
 *   ASSIGNED   the neighbour now has per-peer sockets
 *   FULL       it already had some, or none are left; a datagram that finds its socket full must be dropped
 *   NONE       the kernel refused to open a socket
 */
int wn_peer_socket_assign(wn_datapath *dp, uint16_t forwarder, int family, const wn_sockets *shared);
/* Return the bytes that wait in the kernel for a pair of per-peer sockets, numbered as in wn_forwarder.own_pair. */
uint32_t wn_peer_socket_waiting(wn_datapath *dp, uint16_t pair);
/* Unbind all per-peer sockets from the port by calling `unbind` on each. They are reopened when they are needed. */
void wn_peer_sockets_unbind(wn_datapath *dp, bool (*unbind)(int fd));
void wn_peer_sockets_close(wn_peer_sockets *sockets);
/* Add a socket to the epoll set of wn_udp_guard. */
void wn_peer_sockets_guard(const wn_peer_sockets *sockets, int fd);

/* stream.c. Send a message that was packed for a stream. Return WN_DROP_NONE, or the counter for dropping it. */
int wn_stream_send(wn_datapath *dp, const wn_batch *batch, const wn_msg *msg);
/* Maximum number of bytes of ordinary frames that a stream buffers, in addition to its socket's send buffer. */
#define WN_STREAM_QUEUE_BYTES (2u * 1024u * 1024u)
/* Return the bytes that a stream has accepted but not yet sent. The caller holds the datapath's read lock. */
uint32_t wn_stream_waiting(wn_stream *stream);
/* Close a forwarder's stream, if it has one. The caller holds the datapath's write lock. */
void wn_stream_free(wn_forwarder *owner);

#endif
