"""The overlay MTU of static links.

The overlay MTU is the kernel's path MTU towards the neighbour, less the encapsulation. The path MTU
is read

- when the neighbour appears;
- whenever a datagram is refused as too long (the sender then gets an ICMP error for each frame);
- every RECHECK_S while it is lower than it was, because a path may grow again.

Mesh connections find their MTU by tests that the neighbour acknowledges
(:mod:`weftnet.router.connections.connections`).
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
from weftnet.contract.ipc import Connection
from weftnet.crypto.ciphers import Cipher
from weftnet.linux.routes import is_local
from weftnet.native.datapath import Datapath
from weftnet.router.connections.path_mtu import fitting, overhead, too_small
from weftnet.router.connections.underlay import UnderlayPath
from weftnet.router.peer_table import Neighbour
from weftnet.router.pipeline.udp import path_mtu

log = logging.getLogger(__name__)

MTU_LARGEST: Final = 65535
#: Time between two readings while the path MTU is lower than it was.
RECHECK_S: Final = scaled(30.0)


class StaticMtu(msgspec.Struct):
    """The MTU of one neighbour. ``configured`` is control's upper bound, 0 for none."""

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
    """The path MTUs of all neighbours with a static link, on one event loop."""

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
        """Apply a change of neighbours; those in ``changed`` are new or have another address."""
        static = {k: v for k, v in neighbours.items() if not v.connection.conn}
        self._neighbours = static
        self._states = {k: v for k, v in self._states.items() if k in static}
        for name in changed & static.keys():
            connection = neighbours[name].connection
            self._states[name] = StaticMtu(overhead(Cipher.NONE, connection.family), connection.mtu)
            self._read(name, force=True)

    def refused(self, forwarder: int) -> None:
        """Read the path MTU again, after a datagram for this forwarder was too long."""
        for name, neighbour in self._neighbours.items():
            if neighbour.forwarder == forwarder:
                self._read(name)
                return

    def paths(self) -> list[UnderlayPath]:
        """Return the paths to all neighbours whose path MTU is known."""
        return [
            UnderlayPath(self._neighbours[name].connection.family, state.pmtu_bytes)
            for name, state in self._states.items()
            if state.pmtu_bytes
        ]

    async def _read_reduced(self) -> None:
        """Read each path MTU again that is lower than it was."""
        for name in [name for name, state in self._states.items() if state.reduced]:
            self._read(name)

    def _read(self, name: bytes, *, force: bool = False) -> None:
        state = self._states[name]
        connection = self._neighbours[name].connection
        if not connection.addr:
            return  # the address will come with another update
        # behind NAT the address in the peers file is not this host's own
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

    def _set(self, name: bytes, connection: Connection, state: StaticMtu, *, changed: bool) -> None:
        self._datapath.set_mtu(
            self._neighbours[name].forwarder,
            state.mtu,
            stack_frag=connection.stack_frag,
        )
        log.log(
            logging.INFO if changed else logging.DEBUG,  # the first reading is not a change
            "overlay MTU set",
            extra=kv(peer=PeerName(name), mtu=state.mtu, pmtu_bytes=state.pmtu_bytes),
        )
        if reason := too_small(state.pmtu_bytes, state.overhead):
            log.warning(
                "path MTU to neighbour too low", extra=kv(peer=PeerName(name), reason=reason)
            )
        self._on_change(name, state.mtu, state.pmtu_bytes)
