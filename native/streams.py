"""This module wraps the C code for streams: TCP connections that replace UDP for a neighbour.

Ref: native/src/io/stream.c.
"""

from __future__ import annotations

import socket

from weftnet.native import lib
from weftnet.native.datapath import Batch, Datapath


class StreamTable:
    """The streams of a datapath, by forwarder. The caller reads them all like a single socket."""

    def __init__(self, datapath: Datapath) -> None:
        self._datapath = datapath

    def fileno(self) -> int:
        """Return the descriptor that is readable when :meth:`receive` has work."""
        return lib.wn_streams_fd(self._datapath.c)

    def receive(self, datapath: Datapath, batch: Batch) -> int:
        """Receive datagrams into the batch, and return their number.

        This call also continues to send the messages that a stream has accepted only in part.
        """
        return lib.wn_streams_recv(datapath.c, batch.c)

    def watch(self, eventfd: int | None) -> None:
        """Set the eventfd that is written when a stream ends with an :meth:`error`."""
        lib.wn_streams_watch(self._datapath.c, -1 if eventfd is None else eventfd)

    def open(self, forwarder: int, sock: socket.socket) -> bool:
        """Make a connected socket the stream of a neighbour; return False on failure.

        The datapath takes ownership of the socket. The stream only receives until :meth:`use`.
        """
        return lib.wn_stream_open(self._datapath.c, forwarder, sock.detach()) == lib.WN_OK

    def use(self, forwarder: int, *, sends: bool) -> None:
        """Accept the datagrams of a stream. With ``sends``, also send on it instead of by UDP."""
        use = lib.WN_STREAM_SENDS if sends else lib.WN_STREAM_RECEIVES
        lib.wn_stream_use(self._datapath.c, forwarder, use)

    def error(self, forwarder: int) -> int:
        """Return the errno with which a stream has ended; 0 while it is open."""
        return lib.wn_stream_error(self._datapath.c, forwarder)

    def close(self, forwarder: int) -> None:
        """Close a neighbour's stream, if it has one."""
        lib.wn_stream_close(self._datapath.c, forwarder)
