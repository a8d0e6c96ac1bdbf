"""Maintains the history of which MAC addresses this node's IP addresses were used with.

A container normally gets a MAC address that is *derived* from its IP address. In a large network,
the node need not announce a new container by gratuitous ARP if no neighbour cache can have another
MAC address for its IP address. That is so if the IP address was never used, or was last used with
the derived MAC address. The history records these IP addresses, and this module updates it when the
IPAM ring changes. When the node donates a range, it tells the new owner which addresses of the
range were never used.

A clean stop stores the history, together with a hash of this peer's entries in the ring. Every
allocation raises the version of such an entry, and so changes the hash. The stored history is
therefore discarded if another run has allocated addresses since without storing its own history.
Such a run may have crashed, or may have been of a release that gives containers random MACs.

Ref: docs/protocol/floods.md#mac-addresses.
"""

from __future__ import annotations

import hashlib
from collections import defaultdict
from contextlib import suppress
from typing import Final

import msgspec

from weftnet.base.errors import ConfigError
from weftnet.base.names import PeerName
from weftnet.containers.derived_macs import History
from weftnet.containers.service import ContainerService
from weftnet.contract.features import Feature
from weftnet.control.floods import CHANNEL, decode_unused, encode_unused
from weftnet.ipam.address import Range
from weftnet.ipam.mapping import cidr_of
from weftnet.ipam.rangeset import RangeSet
from weftnet.ipam.ring.ring import Ring
from weftnet.ipam.service import IpamService
from weftnet.ipam.store import IpamChange
from weftnet.mesh.gossip.gossip import UnicastOnly
from weftnet.mesh.interface import Mesh
from weftnet.state.store import StateStore

_SETTING: Final = "mac-history"


class _Stored(msgspec.Struct, frozen=True):
    ring: str
    history: History


class HistoryKeeper(UnicastOnly):
    """Loads, updates and stores the history, and serves the gossip channel ``WeftFloods``."""

    def __init__(
        self, containers: ContainerService, ipam: IpamService, mesh: Mesh, store: StateStore
    ) -> None:
        self._macs = containers.macs
        self._ipam = ipam
        self._mesh = mesh
        self._store = store
        self._peer = int(mesh.options.name)
        self._channel = mesh.channel(CHANNEL, self)
        self._has_ring = bool(ipam.durable_ring)
        with suppress(msgspec.MsgspecError):
            stored = msgspec.json.decode(store.setting(_SETTING) or "", type=_Stored)
            if stored.ring == self._fingerprint():
                self._macs.restore(stored.history, containers.stored)
        ipam.committed.connect(self._committed)
        ipam.ranges_changed.connect(self._set_owned)

    def save(self) -> None:
        """Store the history for the next run. Ignore a failure, since the history is optional."""
        stored = _Stored(self._fingerprint(), self._macs.history())
        with suppress(ConfigError):
            self._store.set_setting(_SETTING, msgspec.json.encode(stored).decode())

    def _set_owned(self, ranges: list[Range]) -> None:
        """Record the ranges that this peer owns; notify new owners of never-used addresses."""
        if not (lost := RangeSet(self._macs.set_owned(ranges))):
            return
        by_owner: defaultdict[int, list[Range]] = defaultdict(list)
        for entry, piece in self._ring().all_pieces():
            for part in lost.clipped(piece):
                by_owner[entry.peer].append(part)
        for owner, parts in by_owner.items():
            name = PeerName.from_int(owner)
            if (info := self._mesh.peer_info(name)) is not None and Feature.FLOODS in info.features:
                self._channel.send(name, encode_unused(parts))

    def _committed(self, change: IpamChange) -> None:
        if change.reset or change.tokens_gone:  # Another ring has replaced ours.
            self._macs.restore(History(), ())
        elif not self._has_ring and self._mesh.options.name in (change.seeds or ()):
            untouched = 1 if change.allocations else 0
            self._macs.add_unused(
                piece
                for entry, piece in self._ring().all_pieces()
                if entry.peer == self._peer and entry.version <= untouched
            )
        self._has_ring = bool(self._ipam.durable_ring)
        self._macs.apply(change)

    def _ring(self) -> Ring:
        return Ring(cidr_of(self._ipam.universe).range, self._peer, self._ipam.durable_ring)

    def _fingerprint(self) -> str:
        ours = [each for each in self._ipam.durable_ring if each.peer == self._peer]
        return hashlib.sha256(msgspec.json.encode(ours)).hexdigest()

    # --- the channel -----------------------------------------------------------------------------

    def on_unicast(self, _source: PeerName, data: bytes, _now: float) -> None:
        """Record a donor's list of unused addresses, which arrives before the donation itself."""
        self._macs.add_unused(decode_unused(data))
