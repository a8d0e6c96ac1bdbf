"""The router's part of limiting floods: it connects control with ``native/src/floods``.

Control's settings and its table of receivers (which peer needs which broadcasts) go to the C code.
In return, control gets what the C code has snooped: the multicast listeners, and the *claims*,
which are addresses of this node that were seen with an unexpected MAC address. Nothing here runs
for each frame: the C code reports only changes, and is polled at most every 50 ms.

The router finds the multicast listeners on its own bridge with an IGMP query and an MLD query. Both
are built to lose the querier election against any real querier. The IGMP query comes from 0.0.0.0,
which takes no part in the election (RFC 4541 §2.1.1), and the MLD query comes from the highest
link-local address. They use IGMPv3 and MLDv2, so that no listener falls back to an older version.

Ref: RFC 3376 §4.1; RFC 3810 §5.1; docs/protocol/floods.md#queries.
"""

from __future__ import annotations

import logging
import math
import os
import socket
import struct
import time
from collections.abc import Callable
from contextlib import suppress
from enum import Enum
from ipaddress import IPv6Address
from typing import Final

import anyio
import msgspec

from weftnet.base.errors import RemoteProtocolError
from weftnet.base.ip import checksum
from weftnet.base.log import kv
from weftnet.contract.floods import GROUPS_MAX
from weftnet.contract.ipc import (
    AddressesClaimed,
    FloodSettings,
    FloodUpdate,
    GroupListeners,
    ToControl,
)
from weftnet.native.datapath import VNET_LEN, Datapath
from weftnet.native.floods import FloodTable, Snooped

#: Interval between two rounds of queries (see :class:`Querier`).
INTERVAL_S: Final = 125
#: Minimum pause before an early round, which begins because a listener has left its group.
PAUSE_S: Final = 5.0
#: The Max Response Time of our queries.
RESPONSE_S: Final = 1
#: Time from a query to the next step of its round.
STEP_S: Final = 1.5
_ROBUSTNESS: Final = 2
_SOURCE_MAC: Final = b"\x02weft\0"

_PAUSE_S: Final = 0.05
_LEARNING: Final = GroupListeners(None, "the router is asking its containers")

log = logging.getLogger(__name__)


def _with_checksum(data: bytes, at: int, pseudo_header: bytes = b"") -> bytes:
    return data[:at] + checksum(pseudo_header + data).to_bytes(2) + data[at + 2 :]


def igmp_query() -> bytes:
    """Build the frame of a general IGMPv3 query."""
    igmp = struct.pack("!BB6xBB2x", 0x11, 10 * RESPONSE_S, _ROBUSTNESS, INTERVAL_S)
    all_hosts, router_alert = bytes((224, 0, 0, 1)), b"\x94\x04\0\0"
    ip = struct.pack("!BBH4xBB6x", 0x46, 0xC0, 24 + len(igmp), 1, socket.IPPROTO_IGMP)
    ethernet = b"\x01\0\x5e\0\0\x01" + _SOURCE_MAC + b"\x08\0"
    return ethernet + _with_checksum(ip + all_hosts + router_alert, 10) + _with_checksum(igmp, 2)


def mld_query() -> bytes:
    """Build the frame of a general MLDv2 query."""
    mld = struct.pack("!B3xH18xBB2x", 130, 1000 * RESPONSE_S, _ROBUSTNESS, INTERVAL_S)
    ends = IPv6Address("fe80::ffff:ffff:ffff:ffff").packed + IPv6Address("ff02::1").packed
    router_alert = bytes((socket.IPPROTO_ICMPV6, 0, 5, 2, 0, 0, 1, 0))
    ip = struct.pack("!IHBB", 6 << 28, len(router_alert) + len(mld), socket.IPPROTO_HOPOPTS, 1)
    pseudo_header = ends + struct.pack("!II", len(mld), socket.IPPROTO_ICMPV6)
    ethernet = b"\x33\x33\0\0\0\x01" + _SOURCE_MAC + b"\x86\xdd"
    return ethernet + ip + ends + router_alert + _with_checksum(mld, 2, pseudo_header)


class Step(Enum):
    """A step in a round of the :class:`Querier`."""

    QUERY = "send the queries"
    SWEEP = "remove the memberships that have ended"


class Querier:
    """The schedule of multicast queries. It is stopped until :meth:`start` is called.

    A *round* consists of two queries and then a *sweep*. The sweep removes a membership if its
    listener has not responded, and has also left the group or disappeared from the FDB.
    """

    def __init__(self) -> None:
        #: The time of the next step.
        self.deadline = math.inf
        #: The time of the latest round's first query.
        self.queried_at = -math.inf
        #: True once a round has finished, so that every listener has had the chance to respond.
        self.has_learned = False
        self._queries = 0

    def start(self, now: float) -> None:
        """Start the first round, unless rounds are already running."""
        if self.deadline == math.inf:
            self.deadline = max(now, self.queried_at + STEP_S)

    def stop(self) -> None:
        """Stop the rounds. The list of listeners then no longer counts as complete."""
        self.deadline, self.has_learned, self._queries = math.inf, False, 0

    def listener_left(self, now: float) -> None:
        """Begin the next round early, to find out whether the group has other listeners."""
        if not self._queries and self.deadline != math.inf:
            # The round must begin after the leave. Add a second, as the data path's clock has only
            # whole seconds.
            earliest = max(now + 1, self.queried_at + _ROBUSTNESS * STEP_S + PAUSE_S)
            self.deadline = min(self.deadline, earliest)

    def poll(self, now: float) -> Step | None:
        """Return the step that is due and advance the schedule; return None if none is due."""
        if now < self.deadline:
            return None
        if self._queries == _ROBUSTNESS:
            self.deadline, self.has_learned, self._queries = self.queried_at + INTERVAL_S, True, 0
            return Step.SWEEP
        if not self._queries:
            self.queried_at = now
        self._queries += 1
        self.deadline = now + STEP_S
        return Step.QUERY


class Floods:
    """Limits a router's floods. Until control sends settings, every flood goes to every peer."""

    def __init__(self, datapath: Datapath, emit: Callable[[ToControl], None]) -> None:
        self.table = FloodTable(datapath)
        self._emit = emit
        self._settings: FloodSettings | None = None
        self._querier = Querier()
        self._reported: GroupListeners | None = None
        self._wake: int | None = None

    def update(self, message: FloodUpdate) -> None:
        """Apply new settings and receivers from control.

        Raises:
            RemoteProtocolError: the message is malformed.
        """
        try:
            self.table.update(message.removed, message.added, replace=message.replace)
        except ValueError as err:
            raise RemoteProtocolError(f"control link: {err}") from err
        if message.settings == self._settings:
            return
        self._settings = settings = message.settings
        fields = {} if settings is None else msgspec.structs.asdict(settings)
        self.table.configure(enabled=settings is not None, **fields)
        if settings is None or not settings.snoops:
            self._querier.stop()
            self._reported = None
        if self._wake is not None:
            os.eventfd_write(self._wake, 1)

    def control_lost(self) -> None:
        """Stop limiting floods, because control no longer keeps the receivers up to date."""
        self.update(FloodUpdate(None, replace=True))

    async def run(self, port_fd: Callable[[], int]) -> None:
        """Query the bridge for listeners and report them to control, until cancelled."""
        self._wake = wake = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self.table.watch(wake)
        try:
            while True:
                deadline = self._poll(port_fd(), time.monotonic())
                await anyio.sleep(_PAUSE_S)
                with anyio.move_on_after(max(0.0, deadline - time.monotonic())):
                    await anyio.wait_readable(wake)
                with suppress(BlockingIOError):
                    os.eventfd_read(wake)
        finally:
            self._wake = None
            self.table.watch(None)
            os.close(wake)

    def _poll(self, port_fd: int, now: float) -> float:
        """Report changes and run the querier's next step; return the time of the next call."""
        if self._settings is None:
            return math.inf
        snooped = self.table.snooped(now)
        if claims := self.table.take_claims():
            self._emit(AddressesClaimed(claims))
        if not self._settings.snoops:
            return math.inf
        querier = self._querier
        if snooped.router:
            querier.stop()
        else:
            querier.start(now)
        step = querier.poll(now)
        if step is Step.QUERY:
            self._query(port_fd, now)
        elif step is Step.SWEEP:
            self.table.sweep(querier.queried_at, now)
            snooped = self.table.snooped(now)
        if snooped.left:
            querier.listener_left(now)
        if (listeners := self._listeners(snooped)) != self._reported:
            self._reported = listeners
            self._emit(listeners)
        return min(querier.deadline, now + INTERVAL_S)

    def _query(self, port_fd: int, now: float) -> None:
        try:
            for frame in (igmp_query(), mld_query()):
                os.write(port_fd, bytes(VNET_LEN) + frame)
        except OSError as err:  # The port is down, or is being replaced.
            log.debug("cannot query listeners", extra=kv(err=err.strerror))
            self._querier.stop()
            self._querier.start(now)

    def _listeners(self, snooped: Snooped) -> GroupListeners:
        groups = {each.group for each in (*snooped.joined, *snooped.left)}
        if snooped.router:
            return GroupListeners(None, "a multicast router is on the bridge")
        if snooped.overflow or len(groups) > GROUPS_MAX:
            return GroupListeners(None, "containers have joined too many groups")
        return GroupListeners(tuple(sorted(groups))) if self._querier.has_learned else _LEARNING
