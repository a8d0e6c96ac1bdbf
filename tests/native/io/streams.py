"""Helpers that act as the neighbour's end of a TCP stream, on loopback."""

from __future__ import annotations

import socket


def tcp_pair() -> tuple[socket.socket, socket.socket]:
    """Return both ends of a TCP connection; reads of the second time out."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        far = socket.create_connection(server.getsockname(), timeout=10)
        near = server.accept()[0]
    near.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return near, far


def framed(datagram: bytes) -> bytes:
    return len(datagram).to_bytes(2) + datagram


def read_datagram(far: socket.socket) -> bytes:
    return far.recv(int.from_bytes(far.recv(2)))
