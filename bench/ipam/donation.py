"""A count of the gossip that one donation of addresses causes between real allocators.

A node without free addresses allocates an address in a large ring, so another node must donate
some. The benchmark counts the request, the donor's response and one copy of the donor's broadcast.
Each message is counted with its envelope, as one link would forward it.
"""

from __future__ import annotations

import random
import time

from bench.figures import Figures, at_most
from bench.ipam.core import NAME, UNIVERSE, big_ring
from weftnet.base.errors import WeftError
from weftnet.base.names import PeerName
from weftnet.ipam.allocate import Allocate
from weftnet.ipam.allocator.allocator import Allocator
from weftnet.ipam.allocator.lookups import NO_LOOKUPS
from weftnet.ipam.events import Broadcast, Event, SendUnicast
from weftnet.ipam.options import CHANNEL, AllocatorOptions, KnownPeer, Mode
from weftnet.ipam.ring.delta import DELTA_CHANNEL
from weftnet.ipam.store import Identity, StoredIpam
from weftnet.mesh.connection.protocol import Envelope, encode_envelope


def _step(core: Allocator) -> list[Event]:
    if core.take_change() is not None:
        core.committed()
    return core.take_events()


def measure(figures: Figures, peers: int = 5000) -> None:
    """Measure one donation. Raises WeftError if it does not take effect."""
    entries = tuple(big_ring(peers).entries)
    names = [PeerName.from_int(int(NAME) + index) for index in range(peers + 1)]
    known = [KnownPeer(name, f"host{index}", 7) for index, name in enumerate(names)]

    def node(name: PeerName) -> Allocator:
        options = AllocatorOptions(
            name, "host", 7, UNIVERSE, mode=Mode.OBSERVER, stale_s=0.0, in_cluster=True
        )
        lookups = NO_LOOKUPS._replace(reads_deltas=lambda _: True)
        core = Allocator(options, 0.0, random.Random(1), lookups)
        core.restore(StoredIpam(Identity(name, UNIVERSE.range), (NAME,), entries), (), 0.0)
        core.set_topology(known, 0.0)
        _step(core)
        return core

    asker, third = node(names[-1]), node(names[0])
    allocate = Allocate("pod", UNIVERSE)
    asker.submit(allocate, 0.0)
    (request,) = (each for each in _step(asker) if isinstance(each, SendUnicast))
    donor = node(request.peer)
    donor.on_unicast(names[-1], request.data, 0.0)
    sent, merge_s = [Envelope(CHANNEL, names[-1], request.data, request.peer)], 0.0
    for event in _step(donor):
        if isinstance(event, SendUnicast):
            sent.append(Envelope(DELTA_CHANNEL, request.peer, event.data, event.peer))
            asker.on_delta(request.peer, event.data, 0.0, is_unicast=True)
        elif isinstance(event, Broadcast):
            sent.append(Envelope(DELTA_CHANNEL, request.peer, event.delta))
            start = time.process_time()
            third.on_delta(request.peer, event.delta, 0.0, is_unicast=False)
            _step(third)
            merge_s = time.process_time() - start
    is_done = _step(asker) == [allocate] and allocate.error is None
    if not is_done or all(
        entry.peer != int(names[-1]) for entry in third.context.state.shown.entries
    ):
        raise WeftError("the donation has not taken effect by its three messages")
    size_kb = sum(1 + len(encode_envelope(each)) for each in sent) / 1000
    text = f"gossip for one donation of addresses among {peers:,} peers"
    figures.put(f"donation_{peers}_kb", size_kb, text, at_most(2, aim=1), "0.00 kB")
    figures.put(f"donation_{peers}_merge_ms", merge_s * 1000)
