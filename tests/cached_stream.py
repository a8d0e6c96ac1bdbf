"""Helper that runs a TCP stream for long enough to enter the flow cache.

The two ends can be any hosts or containers that have Python.
"""

from __future__ import annotations

import json
from typing import Final

PORT: Final = 7007
_SERVER: Final = f"""
import os, signal, socket
server = socket.create_server(("", {PORT}))
if os.fork() == 0:
    os.setsid()
    os.closerange(0, 3)
    signal.alarm(60)
    connection, _ = server.accept()
    while data := connection.recv(1000):
        connection.sendall(data)
"""
_CLIENT: Final = f"""
import socket, sys, time
with socket.create_connection((sys.argv[1], {PORT}), 2) as connection:
    for _ in range(600):
        connection.sendall(bytes(1000))
        connection.recv(1000)
        time.sleep(0.002)
"""
#: Returns once it listens, and echoes one connection in the background.
SERVER: Final = ("python3", "-c", _SERVER)
#: Takes the server's address as its last argument.
CLIENT: Final = ("python3", "-c", _CLIENT)


def cached_packets(status: str) -> int:
    """Return the count in the output of ``weft status --json``, and check that the cache is on."""
    cache = json.loads(status)["Router"]["FlowCache"]
    assert cache["Enabled"], cache["Reason"]
    return int(cache["Packets"])
