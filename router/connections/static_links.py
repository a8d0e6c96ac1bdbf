"""Maintains the overlay MTU of static links.

A *static link* leads to a neighbour from a peers file. It has no TCP connection and no heartbeats,
so its MTU cannot be tested. Its overlay MTU is simply the kernel's path MTU towards the neighbour,
less the overhead of the encapsulation. The kernel's path MTU is read:

- when the neighbour appears;
- whenever the kernel refuses a datagram as too long (the container that sent a frame of that
  datagram then gets an ICMP error);
- every RECHECK_S while the MTU is lower than it once was, because it may rise again.

Mesh connections find their MTU by tests instead (:mod:`weftnet.router.connections.path_mtu`).

Ref: docs/protocol/sleeve.md#overhead, docs/protocol/sleeve.md#mtu-of-a-path.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

import msgspec

from weftnet.base.errors import UnderlayError
from weftnet.base.log import kv
from weftnet.base.names import PeerName
from weftnet.base.reconciler import Reconciler
from weftnet.base.timer_scale import scaled
from weftnet.contract.ipc import ConnectionSpec
from weftnet.crypto.ciphers import Cipher
from weftnet.linux.routes import is_local
from weftnet.native.datapath import Datapath
from weftnet.router.connections.path_mtu import fitting, overhead, too_small
from weftnet.router.connections.underlay import UnderlayPath
from weftnet.router.peer_table import Neighbour
from weftnet.router.pipeline.udp import path_mtu

log = logging.getLogger(__name__)

MTU_LARGEST: Final = 65535
#: Interval between two readings of a path MTU that is lower than it once was.
RECHECK_S: Final = scaled(30.0)


class StaticMtu(msgspec.Struct):
    """The MTU of one static link. ``configured`` is an upper limit from control; 0 means none."""

    overhead: int
    configured: int = 0
    mtu: int = MTU_LARGEST
    pmtu_bytes: int = 0
    highest: int = 0

    def handle_path_mtu(self, pmtu_bytes: int) -> bool:
        """Handle a reading of the kernel's path MTU; return True if the overlay MTU changed."""
        mtu = fitting(pmtu_bytes, self.overhead)
        if self.configured:
            mtu = min(mtu, self.configured)
        self.pmtu_bytes = pmtu_bytes
        self.highest = max(self.highest, mtu)
        changed = mtu != self.mtu
        self.mtu = mtu
        return changed

    @property
    def reduced(self) -> bool:
        """True while the MTU is lower than it once was, so that another reading is worthwhile."""
        return self.mtu < self.highest


class StaticLinks:
    """The MTUs of all static links. Use it from the main event loop only.

    ``on_change`` is called with a neighbour's name, its overlay MTU and its underlay path MTU.
    """

    def __init__(
        self,
        datapath: Datapath,
        host: str,
        on_change: Callable[[bytes, int, int], None],
    ) -> None:
        self._datapath = datapath
        self._host = host
        self._on_change = on_change
        self._neighbours: dict[bytes, Neighbour] = {}
        self._states: dict[bytes, StaticMtu] = {}
        self._rechecks = Reconciler("read path MTUs", self._read_reduced, debounce_s=RECHECK_S)
        self.run = self._rechecks.run

    def update(self, neighbours: dict[bytes, Neighbour], changed: set[bytes]) -> None:
        """Apply a new set of neighbours. ``changed`` names those that are new or have changed."""
        static = {k: v for k, v in neighbours.items() if not v.connection.conn}
        self._neighbours = static
        self._states = {k: v for k, v in self._states.items() if k in static}
        for name in changed & static.keys():
            connection = neighbours[name].connection
            self._states[name] = StaticMtu(overhead(Cipher.NONE, connection.family), connection.mtu)
            self._read(name, force=True)

    def refused(self, forwarder: int) -> None:
        """Re-read a forwarder's path MTU, after the kernel refused a datagram as too long."""
        for name, neighbour in self._neighbours.items():
            if neighbour.forwarder == forwarder:
                self._read(name)
                return

    def paths(self) -> list[UnderlayPath]:
        """Return the family and path MTU of each static link whose path MTU is known."""
        return [
            UnderlayPath(self._neighbours[name].connection.family, state.pmtu_bytes)
            for name, state in self._states.items()
            if state.pmtu_bytes
        ]

    async def _read_reduced(self) -> None:
        """Re-read each path MTU that is lower than it once was."""
        for name in [name for name, state in self._states.items() if state.reduced]:
            self._read(name)

    def _read(self, name: bytes, *, force: bool = False) -> None:
        state = self._states[name]
        connection = self._neighbours[name].connection
        if not connection.addr:
            return  # The address will come with a later update.
        # Behind NAT, our address in the peers file is not local and cannot be the source address.
        source = connection.source if connection.source and is_local(connection.source) else ""
        self._datapath.set_source(self._neighbours[name].forwarder, self._host or source)
        try:
            pmtu_bytes = path_mtu(connection.addr, connection.port, self._host or source)
        except UnderlayError as err:
            log.warning("path MTU unknown", extra=kv(peer=PeerName(name), err=str(err)))
            return
        changed = state.handle_path_mtu(pmtu_bytes)
        if state.reduced:
            self._rechecks.request()
        if changed or force:
            self._set(name, connection, state, changed=changed and not force)

    def _set(
        self, name: bytes, connection: ConnectionSpec, state: StaticMtu, *, changed: bool
    ) -> None:
        self._datapath.set_mtu(
            self._neighbours[name].forwarder,
            state.mtu,
            stack_frag=connection.stack_frag,
        )
        log.log(
            logging.INFO if changed else logging.DEBUG,  # The first reading is not a change.
            "overlay MTU set",
            extra=kv(peer=PeerName(name), mtu=state.mtu, pmtu_bytes=state.pmtu_bytes),
        )
        if reason := too_small(state.pmtu_bytes, state.overhead):
            log.warning(
                "path MTU to neighbour too low", extra=kv(peer=PeerName(name), reason=reason)
            )
        self._on_change(name, state.mtu, state.pmtu_bytes)
