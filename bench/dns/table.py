"""A benchmark of merging the DNS names of 100 hosts: ``python -m bench.dns.table DIRECTORY``.

DIRECTORY has one gossip message from each host, as a new neighbour would receive them. The program
merges the messages as the control process does, and prints one JSON object. It runs as a separate
process, so that its peak memory reflects only this work.
"""

from __future__ import annotations

import os
import random
import secrets
import sys
import time
from pathlib import Path
from typing import Final

import msgspec

from bench.system import usage
from weftnet.base.names import PeerName
from weftnet.mesh.gossip.dns_wire import NEW, Name, encode
from weftnet.mesh.topology.peer import Peer
from weftnet.mesh.topology.peers import Peers
from weftnet.nameserver.channel import NameChannel

HOSTS: Final = 100
NAMES_EACH: Final = 1000


class Merged(msgspec.Struct, frozen=True):
    """The cost of merging all messages."""

    names: int
    seconds: float
    cpu_seconds: float
    rss_mb: float


def write_messages(directory: Path) -> None:
    """Write the message of each host."""
    now = int(time.time())
    for host in range(1, HOSTS + 1):
        entries = sorted(
            (
                Name(f"web{at}-{host}.weave.local.", host, secrets.token_hex(32), host << 16 | at),
                NEW,
            )
            for at in range(NAMES_EACH)
        )
        (directory / str(host)).write_bytes(encode(now, entries))


def merge(directory: Path) -> Merged:
    """Merge the messages of all hosts into an empty table."""
    peers = Peers(Peer(PeerName.from_int(HOSTS + 1)), random.Random(1))
    for host in range(1, HOSTS + 1):
        peers.acquire_or_add(Peer(PeerName.from_int(host)))
    channel = NameChannel(peers, time.time, lambda: None)
    start, cpu = time.perf_counter(), time.process_time()
    for host in range(1, HOSTS + 1):
        channel.on_gossip((directory / str(host)).read_bytes(), 0.0)
    seconds, cpu = time.perf_counter() - start, time.process_time() - cpu
    return Merged(channel.table.living(), seconds, cpu, usage.rss_peak_mb(os.getpid()))


if __name__ == "__main__":
    sys.stdout.buffer.write(msgspec.json.encode(merge(Path(sys.argv[1]))))
