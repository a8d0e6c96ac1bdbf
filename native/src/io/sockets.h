/* sockets.h - functions that the files of this directory share, or that other directories call. */
#ifndef WN_SOCKETS_H
#define WN_SOCKETS_H

#include "base/datapath.h"

/* socket.c: open a socket on the sleeve port, for the DF channel or the other; -1 and errno if it fails. */
int wn_udp_socket(const wn_endpoint *at, bool df, int buffer_bytes);
/* Return true if no socket has the port; else errno has the reason. */
bool wn_udp_port_is_free(const wn_endpoint *at);
/* Return the bytes that a socket has sent and that have not left the host, with the kernel's overhead. */
uint32_t wn_socket_waiting(int fd);

/* udp.c: receive as wn_udp_recv does, but discard datagrams and GRO batches of more than `longest` bytes. */
int wn_udp_recv_short(wn_datapath *dp, wn_batch *batch, int fd, uint32_t longest);
/* Return true if datagrams take half of the receive buffer or more. */
bool wn_udp_is_half_full(int fd);

/* peer_sockets.c. Return the socket for a message; -1 if its family has none. */
static inline int wn_send_fd(const wn_datapath *dp, const wn_msg *msg, const wn_sockets *shared)
{
    int family = wn_endpoint_family(&msg->to);
    uint16_t pair = __atomic_load_n(&dp->forwarders[msg->forwarder].own_pair, __ATOMIC_ACQUIRE);
    if (pair && __atomic_load_n(&dp->peer_sockets.pair[pair - 1].family, __ATOMIC_RELAXED) == family)
        return dp->peer_sockets.pair[pair - 1].fd[msg->df != 0];
    return msg->df ? shared->df[family] : shared->frag[family];
}
enum { WN_PEER_SOCKET_NONE, WN_PEER_SOCKET_GIVEN, WN_PEER_SOCKET_FULL };
/* Give a socket of its own to a neighbour whose datagrams wait in the kernel.
 * _GIVEN: it has one now; _FULL: that one is full as well, or there is none left, so its datagrams must be dropped;
 * _NONE: the kernel gave no socket. */
int wn_peer_socket_give(wn_datapath *dp, uint16_t forwarder, int family, const wn_sockets *shared);
/* Return the bytes that wait in the kernel for a pair of per-peer sockets, numbered as in wn_forwarder.own_pair. */
uint32_t wn_peer_socket_waiting(wn_datapath *dp, uint16_t pair);
/* Unbind all per-peer sockets from the port by calling `vacate`; they are opened again when they are needed. */
void wn_peer_sockets_vacate(wn_datapath *dp, bool (*vacate)(int fd));
void wn_peer_sockets_close(wn_peer_sockets *sockets);
/* Let the guard (wn_udp_guard) watch a socket. */
void wn_peer_sockets_guard(const wn_peer_sockets *sockets, int fd);

/* stream.c. Send a message that was packed for a stream; return WN_DROP_NONE, or the counter of its drop. */
int wn_stream_send(wn_datapath *dp, const wn_batch *batch, const wn_msg *msg);
/* The bytes of frames that a stream keeps beyond what its socket takes. */
#define WN_STREAM_QUEUE_BYTES (2u * 1024u * 1024u)
/* Return the bytes that a stream has taken and not sent yet; with the read lock. */
uint32_t wn_stream_waiting(wn_stream *stream);
/* Close a forwarder's stream, if it has one; with the write lock. */
void wn_stream_free(wn_forwarder *of);

#endif
