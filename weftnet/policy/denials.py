"""The list of connections that this node has recently denied, each with the deciding rule.

Through NFLOG, the kernel logs a sample of the packets that it drops, or would drop if they were not
in audit mode, in which denied packets still pass. Clients retransmit, so each connection is
reported at most once a minute. Reports are also rate-limited for each *tenant*, which is usually
the sender's namespace. A flood from one tenant can therefore neither use up the CPU nor push the
denials of other tenants out of the list.

One end of a denied connection is often a pod that this node does not watch. The denial is then
held back while the node asks the API server which pod has that address. Such a request is
expensive, because the server scans all pods. After each request, the node therefore pauses for a
multiple of the request's duration. The multiple grows with the cluster, because a single pod can
cause denials on all nodes at once.
"""

from __future__ import annotations

import logging
import math
import socket
import time
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from typing import Final, Protocol

import anyio

from weftnet.base.log import kv
from weftnet.base.reconciler import keep_running
from weftnet.base.trigger import Notification, Trigger
from weftnet.kube_api.errors import ApiError
from weftnet.linux.packet_filter.packet_log import LoggedPacket, NflogSocket
from weftnet.mesh.timers import RateLimits
from weftnet.policy.kernel.chains import LOG_GROUP
from weftnet.policy.knowledge.pod_lookup import PodLookup
from weftnet.policy.rules.describe import describe_verdict
from weftnet.policy.rules.evaluator import Connection, End, Rules, decide
from weftnet.policy.rules.model import Direction, Pod
from weftnet.policy.rules.modes import AUDIT
from weftnet.policy.watch.fair_log import FairLog
from weftnet.policy.watch.records import Denial, tenant_of

log = logging.getLogger(__name__)

#: Number of denials that are kept.
KEPT: Final = 1000
#: The rate limit of one tenant: a burst of BURST denials, then one every _INTERVAL_S.
BURST: Final = 200
_INTERVAL_S: Final = 0.05
_TENANTS_MAX: Final = 4096
#: Finding the deciding rule in a huge policy is slow. Each _COST_S of CPU time that it takes counts
#: as one more denial against the tenant's rate limit.
_COST_S: Final = 0.001
_REPEAT_S: Final = 60.0
_SEEN_MAX: Final = 10_000
#: Maximum length of a reason. The description of a rule may list thousands of addresses.
_REASON_LEN_MAX: Final = 500
#: How long the pod at an address is cached. IPAM waits longer before it reuses a freed address, so
#: the cached pod is not mistaken for a new one.
_POD_CACHE_S: Final = 20.0
#: The pause after a request for a pod: its minimum as a multiple of the request's duration, and
#: its maximum in seconds.
_PAUSE_FACTOR, _PAUSE_MAX_S = 20, 600.0
#: Pauses are skipped until they add up to this time, which allows a short burst of requests.
_PAUSE_CREDIT_S: Final = 30.0
#: Target for the number of such requests that run at the same time in the whole cluster.
_CONCURRENT_MAX: Final = 4
_WAITING_MAX: Final = 100


class Enforced(Protocol):
    """The policies and pods that the rules in the kernel were made from. All calls are cheap."""

    @property
    def rules(self) -> Rules:
        """The current policies."""
        ...

    def pod_at(self, address: str, /) -> Pod | None:
        """Return the pod that has an address, if this node watches that pod in the API."""
        ...

    def pod_on(self, port_name: str, /) -> Pod | None:
        """Return the pod of this host behind a port of the bridge."""
        ...


class Denials:
    """Reads denied packets from the kernel's log, and keeps the latest denials in ``recent``."""

    def __init__(self, enforced: Enforced, lookup: PodLookup | None = None) -> None:
        self.enforced = enforced
        self._lookup = lookup
        #: Address → the pod that the API server has returned for it, and when. The oldest is first.
        self._named: dict[str, tuple[Pod | None, float]] = {}
        #: Address → the packets that wait until the API server has named the pod at that address.
        self._waiting: dict[str, list[LoggedPacket]] = {}
        self._wanted = Trigger()
        self.recent = FairLog(KEPT)
        self._rates = RateLimits(BURST, _INTERVAL_S, _TENANTS_MAX)
        #: Connection → time at which it was last reported, the oldest first.
        self._seen: dict[tuple[object, ...], float] = {}
        self._added = Notification()

    async def run(self) -> None:
        """Read the kernel's log until cancelled. Retry if another program has the NFLOG group."""
        async with anyio.create_task_group() as tasks:
            if self._lookup is not None:
                request = partial(self._request_pods, self._lookup)
                tasks.start_soon(keep_running, "name the pods of denied packets", request)
            await keep_running("read the log of denied packets", self._read_log)

    async def _request_pods(self, lookup: PodLookup) -> None:
        paused_until = -math.inf
        while True:
            await self._wanted.wait()
            for address in list(self._waiting):
                if (begun := time.monotonic()) >= paused_until:
                    found = None
                    with suppress(ApiError):
                        found = await lookup.at(address)
                    now = time.monotonic()
                    nodes = len(set(self.enforced.rules.aliases.values()))
                    factor = max(_PAUSE_FACTOR, nodes / _CONCURRENT_MAX)
                    pause_s = min((now - begun) * factor, _PAUSE_MAX_S)
                    paused_until = max(paused_until, now - _PAUSE_CREDIT_S) + pause_s
                    self._named[address] = None if found is None else found.pod, now
                for packet in self._waiting.pop(address):
                    self._add(packet, time.monotonic())
                self._added.notify_all()

    async def _read_log(self) -> None:
        with NflogSocket(LOG_GROUP) as packets:
            while True:
                self.add(await packets.wait())

    def add(self, packets: Iterable[LoggedPacket]) -> None:
        """Add the connections to which these packets belong."""
        now = time.monotonic()
        while (
            self._named and now - self._named[oldest := next(iter(self._named))][1] > _POD_CACHE_S
        ):
            del self._named[oldest]
        for packet in packets:
            if not self._defer(packet):
                self._add(packet, now)
        self._added.notify_all()

    def _defer(self, packet: LoggedPacket) -> bool:
        """Hold a packet back if the pod at one of its ends must be requested. Return True if so."""
        for address in (packet.source, packet.destination):
            if self._lookup is None or address in self._named or self.enforced.pod_at(address):
                continue
            if address in self._waiting or (
                len(self._waiting) < _WAITING_MAX
                and address not in self.enforced.rules.aliases
                and self._lookup.is_in_range(address)
            ):
                if len(waiting := self._waiting.setdefault(address, [])) < BURST:
                    waiting.append(packet)
                else:
                    self.recent.omit()
                self._wanted.set()
                return True
        return False

    async def after(self, number: int, wait_s: float) -> list[Denial]:
        """Return the denials whose sequence number is above ``number``; wait up to ``wait_s``.

        If this process has not reached ``number`` yet, the caller got that number from an earlier
        process. All denials are then returned.
        """
        number = number if number <= self.recent.number else 0
        with anyio.move_on_after(wait_s):
            while self.recent.newest <= number:
                await self._added.wait()
        return self.recent.after(number, KEPT)

    def _add(self, packet: LoggedPacket, now: float) -> None:
        audited = packet.prefix.startswith(f"{AUDIT} ")
        direction, _, logged = packet.prefix.removeprefix(f"{AUDIT} ").partition(" ")
        source, destination = self._pods(packet, direction)
        names = ["" if pod is None else pod.key for pod in (source, destination)]
        key = (
            *(packet.source, packet.destination, packet.protocol, packet.source_port, packet.port),
            *(direction, audited, "" if direction == Direction.EGRESS else names[1]),
        )
        if now - self._seen.get(key, -math.inf) < _REPEAT_S:
            return
        tenant = tenant_of(*names)
        if not self._rates.allow(tenant, now):
            self.recent.omit()
            return
        self._remember(key, now)
        begun_s = time.thread_time()
        ends = End(packet.source, source), End(packet.destination, destination)
        reason = self._reason(Connection(*ends, packet.protocol, packet.port), direction) or logged
        for _ in range(min(BURST, int((time.thread_time() - begun_s) / _COST_S))):
            self._rates.allow(tenant, now)
        denial = Denial(
            *(0, time.time(), packet.protocol, names[0], packet.source, names[1]),
            *(packet.destination, packet.port, direction, reason, audited),
        )
        self.recent.add(denial)
        _log(denial)

    def _remember(self, key: tuple[object, ...], now: float) -> None:
        self._seen.pop(key, None)
        self._seen[key] = now
        if len(self._seen) > _SEEN_MAX:
            self._seen = dict(list(self._seen.items())[_SEEN_MAX // 2 :])

    def _pods(self, packet: LoggedPacket, direction: str) -> tuple[Pod | None, Pod | None]:
        """Return the source and destination pods of a packet.

        If the local pod cannot be found by its address, it is found by its bridge port. This is
        needed for the receiver of a multicast or broadcast, and for a sender without an address.
        """
        source, destination = map(self._pod_at, (packet.source, packet.destination))
        if direction == Direction.EGRESS:
            return source or self._pod_behind(packet.in_index), destination
        return source, destination or self._pod_behind(packet.out_index)

    def _pod_at(self, address: str) -> Pod | None:
        return self.enforced.pod_at(address) or self._named.get(address, (None,))[0]

    def _pod_behind(self, index: int) -> Pod | None:
        try:
            return self.enforced.pod_on(socket.if_indextoname(index))
        except OSError:  # the packet had no bridge port, or the port has been deleted
            return None

    def _reason(self, connection: Connection, direction: str) -> str:
        """Describe the rule that denies a connection. Return "" if the policies now allow it."""
        decision = decide(self.enforced.rules, connection)
        verdict = decision.egress if direction == Direction.EGRESS else decision.ingress
        text = "" if verdict.allowed else describe_verdict(verdict)
        return text if len(text) <= _REASON_LEN_MAX else f"{text[: _REASON_LEN_MAX - 1]}…"


def _log(denial: Denial) -> None:
    log.info(
        "connection would be denied" if denial.audited else "connection denied",
        extra=kv(
            source=denial.source or denial.source_address,
            destination=denial.destination or denial.destination_address,
            port=f"{denial.protocol} {denial.port}",
            dir=denial.direction,
            reason=denial.reason,
        ),
    )
