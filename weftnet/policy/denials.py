"""Recently denied connections, with their reasons.

The kernel logs a sample of the packets that it drops, ten a second for each reason. Clients
retransmit, so a connection is reported at most once a minute.
"""

from __future__ import annotations

import logging
import time
from collections import deque
from collections.abc import Callable
from typing import Final

import anyio
import msgspec

from weftnet.base.log import kv
from weftnet.base.trigger import Notification
from weftnet.linux.packet_filter.packet_log import LoggedPacket, NflogSocket
from weftnet.policy.kernel.chains import LOG_GROUP
from weftnet.policy.rules.describe import describe_verdict
from weftnet.policy.rules.evaluator import Connection, End, Rules, decide
from weftnet.policy.rules.model import Direction, Pod

log = logging.getLogger(__name__)

KEPT: Final = 1000
_REPEAT_S: Final = 60.0
_RETRY_S: Final = 30.0
_SEEN_MAX: Final = 10_000

#: Returns the current policies, and the pods by their addresses.
PolicyLookup = Callable[[], tuple[Rules, dict[str, Pod]]]


class Denial(msgspec.Struct, rename="pascal", frozen=True):
    """A denied connection. ``number`` counts them since the start, ``time_s`` is since 1970."""

    number: int
    time_s: float
    protocol: str
    source: str
    source_address: str
    destination: str
    destination_address: str
    port: int
    direction: str
    reason: str

    def text(self) -> str:
        """Return a human-readable line."""
        at = time.strftime("%H:%M:%S", time.localtime(self.time_s))
        port = f" {self.port}" if self.port else ""
        source = _place(self.source, self.source_address)
        destination = _place(self.destination, self.destination_address)
        return (
            f"{at} {self.protocol}{port} {source} → {destination}: {self.direction} denied; "
            f"{self.reason}"
        )


class Denials:
    """The last denied connections."""

    def __init__(self, lookup: PolicyLookup) -> None:
        self._lookup = lookup
        self._kept: deque[Denial] = deque(maxlen=KEPT)
        self._number = 0
        #: Connection → time at which it was last reported.
        self._seen: dict[tuple[str, str, str, int, int], float] = {}
        self._added = Notification()

    async def run(self) -> None:
        """Read the kernel's log until cancelled; retry if another program is bound to it."""
        while True:
            try:
                with NflogSocket(LOG_GROUP) as packets:
                    while True:
                        self.add(await packets.wait())
            except OSError as err:
                log.warning("cannot read the log of denied packets", extra=kv(reason=err.strerror))
            await anyio.sleep(_RETRY_S)

    def add(self, packets: list[LoggedPacket]) -> None:
        """Add the connections to which these packets belong."""
        now = time.time()
        for packet in packets:
            key = (
                *(packet.source, packet.destination, packet.protocol),
                *(packet.source_port, packet.port),
            )
            if now - self._seen.get(key, 0.0) < _REPEAT_S:
                continue
            if len(self._seen) >= _SEEN_MAX:
                self._seen.clear()
            self._seen[key] = now
            self._number += 1
            denial = self._describe(packet, now)
            self._kept.append(denial)
            log.info(
                "connection denied",
                extra=kv(
                    source=denial.source or denial.source_address,
                    destination=denial.destination or denial.destination_address,
                    port=f"{denial.protocol} {denial.port}",
                    dir=denial.direction,
                    reason=denial.reason,
                ),
            )
        self._added.notify_all()

    async def after(self, number: int, wait_s: float) -> list[Denial]:
        """Return the denials after a number; wait for one if there are none yet.

        A number that this process has not reached yet comes from an earlier process, so all are
        returned.
        """
        number = number if number <= self._number else 0
        with anyio.move_on_after(wait_s):
            while self._number <= number:
                await self._added.wait()
        return [each for each in self._kept if each.number > number]

    def _describe(self, packet: LoggedPacket, now: float) -> Denial:
        rules, pods = self._lookup()
        source, destination = pods.get(packet.source), pods.get(packet.destination)
        ends = End(packet.source, source), End(packet.destination, destination)
        decision = decide(rules, Connection(*ends, packet.protocol, packet.port))
        direction, _, policies = packet.prefix.partition(" ")
        verdict = decision.egress if direction == Direction.EGRESS else decision.ingress
        # the policies may have changed since the packet was dropped
        reason = policies if verdict.allowed else describe_verdict(verdict)
        return Denial(
            self._number,
            now,
            packet.protocol,
            "" if source is None else source.key,
            packet.source,
            "" if destination is None else destination.key,
            packet.destination,
            packet.port,
            direction,
            reason,
        )


def _place(pod: str, address: str) -> str:
    return f"{pod} ({address})" if pod else address
