"""Ends established connections that the policies deny.

The nftables rules check only the first packet of a connection. So a worker thread runs a *sweep*:
it checks the host's conntrack entries with the policy evaluator, and marks the entries that are
denied (:mod:`weftnet.linux.packet_filter.revoked_flows`). A sweep follows each lapse of the rules
(:mod:`weftnet.policy.lapses`), and with ``POLICY_END_CONNECTIONS`` also each change. No state is
kept between sweeps, so the first sweep after a start also covers the changes that were made while
this process was down.

Like the nftables rules, a sweep checks only those ends of a connection that are pods of this host,
because another node may see the connection with different addresses. If the information for a
decision is missing, the connection stays open.

Ref: docs/reference/policy.md#ending-connections.
"""

from __future__ import annotations

import logging
import socket
import time
from collections.abc import Callable, Collection
from contextlib import AbstractContextManager, ExitStack, suppress
from functools import cache, partial
from typing import Final, Protocol

import anyio
import anyio.from_thread
from msgspec.structs import replace

from weftnet.base.errors import WeftError
from weftnet.base.ip import Family, pack, unpack
from weftnet.base.log import kv
from weftnet.base.reconciler import Reconciler
from weftnet.base.threads import run_in_thread
from weftnet.linux import tcp_abort, uapi
from weftnet.linux.addresses import host_addresses
from weftnet.linux.netlink import NetlinkSocket
from weftnet.linux.netns import Netns
from weftnet.linux.packet_filter.conntrack import Endpoints
from weftnet.linux.packet_filter.missed_flows import track_connections, turn_reversed
from weftnet.linux.packet_filter.revoked_flows import Changes, mark_flows
from weftnet.policy.kernel.selection import LocalPod
from weftnet.policy.knowledge.claims import BRIEF_S
from weftnet.policy.rules.addresses import preferred
from weftnet.policy.rules.evaluator import Connection, End, Rules, decide
from weftnet.policy.rules.model import SCTP, TCP, UDP, Direction, Domains, Pod

log = logging.getLogger(__name__)

_WITH_PORTS: Final = {socket.IPPROTO_TCP: TCP, socket.IPPROTO_UDP: UDP, socket.IPPROTO_SCTP: SCTP}
#: The pause after a sweep is at least _PAUSE_S, and at least _PAUSE_FACTOR times the sweep's CPU
#: time. A storm of changes therefore takes at most a fifth of a core.
_PAUSE_S: Final = 0.25
_PAUSE_FACTOR: Final = 4
_CACHED_MAX: Final = 1 << 15

#: The policies that select a pod, and the domain names that they allow.
_Selection = tuple[Rules, tuple[str, ...]]


class Enforced(Protocol):
    """The inputs from which the kernel's rules were compiled. A worker thread reads them too."""

    @property
    def written(self) -> Rules:
        """The policies as the user wrote them, including those that could not be installed."""

    @property
    def local(self) -> Collection[LocalPod]:
        """The pods of this host."""

    @property
    def node_addresses(self) -> tuple[str, ...]:
        """The addresses of this host's Node."""

    @property
    def is_partial(self) -> bool:
        """True while some of the pods that the policies select may not be known yet."""

    @property
    def lock(self) -> AbstractContextManager[object]:
        """The lock that is held while the inputs change.

        A reader must hold it too. Old policies combined with new labels could deny a connection
        that is in fact allowed.
        """

    def pod_at(self, address: str, /) -> Pod | None:
        """Return the pod that has an address, if it is known."""

    def lacks_addresses(self) -> bool:
        """Return whether a known pod has no known address."""


class FlowJudge:
    """Decides, during one sweep, which flows the policies deny. Sans-IO.

    Only flows from or to the addresses in ``changed`` are checked; None means all addresses.
    ``host`` are this host's own addresses. ``awaits_addresses`` means that the addresses of some
    known pods have not arrived yet, so an address without a pod may belong to one of them.
    """

    def __init__(
        self,
        enforced: Enforced,
        changed: Collection[str] | None,
        host: Collection[str],
        *,
        awaits_addresses: bool = False,
    ) -> None:
        self._enforced = enforced
        self._awaits_addresses = awaits_addresses
        #: The packed addresses of this host's pods.
        self.local = frozenset(pack(address) for pod in enforced.local for address in pod.addresses)
        #: The packed addresses whose flows are checked.
        self.changed = self.local if changed is None else set(map(pack, changed))
        self._host = host
        #: The flows that were found to be allowed. Denials are not cached, because the policies may
        #: change during the sweep, and a newly allowed connection must not be ended.
        self._passing: set[tuple[bytes, bytes, int, int]] = set()
        self._selected: dict[tuple[str, Direction], tuple[Rules, Pod, _Selection]] = {}

    def is_revoked(self, client: bytes, server: bytes, protocol: int, port: int) -> bool | None:
        """Return whether the policies deny a flow, or None if this sweep leaves it undecided."""
        if client not in self.changed and server not in self.changed:
            return None
        if client not in self.local and server not in self.local:
            return None
        flow = client, server, protocol, port if protocol in _WITH_PORTS else 0
        if flow in self._passing:
            return False
        with self._enforced.lock:
            is_denied = self._decide(*flow)
        if is_denied is False:
            if len(self._passing) >= _CACHED_MAX:
                self._passing.clear()
            self._passing.add(flow)
        return is_denied

    def _decide(self, client: bytes, server: bytes, protocol: int, port: int) -> bool | None:
        source, destination = self._end(client), self._end(server)
        written, ends = self._enforced.written, (source, destination)
        is_incomplete = self._enforced.is_partial or self._awaits_addresses
        if is_incomplete and any(map(written.is_unattributed, ends)):
            return None
        if any(end.pod and end.pod.namespace not in written.namespaces for end in ends):
            return None
        for address, pod, direction in (
            (client, source.pod, Direction.EGRESS),
            (server, destination.pod, Direction.INGRESS),
        ):
            if pod is None or address not in self.local:
                continue
            rules, names = self._selection(pod, direction)
            if rules.policies:
                named = replace(destination, names=names)
                connection = Connection(source, named, _WITH_PORTS.get(protocol, ""), port)
                decision = decide(rules, connection)
                verdict = decision.egress if direction is Direction.EGRESS else decision.ingress
                if not (verdict.allowed or verdict.audited):
                    return True
        return False

    def _end(self, packed: bytes) -> End:
        address = unpack(packed)
        if address in self._host:
            node = preferred(self._enforced.node_addresses, Family.of(address))
            return End(address, is_node=True, node_address=node)
        return End(address, self._enforced.pod_at(address))

    def _selection(self, pod: Pod, direction: Direction) -> _Selection:
        rules, known = self._enforced.written, self._selected.get((pod.key, direction))
        if known is None or known[0] is not rules or known[1] is not pod:
            known = self._selected[pod.key, direction] = rules, pod, _select(rules, pod, direction)
        return known[2]


def _select(rules: Rules, pod: Pod, direction: Direction) -> _Selection:
    """Return the policies that select a pod, and one matching name for each domain pattern in them.

    The DNS record that allowed a connection may have expired long ago. The caller therefore treats
    every destination as if it had all these names.
    """
    policies = rules.selecting(pod, direction)
    names = (
        pattern.replace("*", "any")
        for policy in policies
        for rule in policy.rules[direction]
        for peer in rule.peers or ()
        if isinstance(peer, Domains)
        for pattern in peer.patterns
    )
    return replace(rules, policies=policies), tuple(names)


class Revoker:
    """Runs sweeps of the conntrack table.

    ``open_netns`` takes the address of a local pod, and returns the pod's network namespace or
    None. It is called in a worker thread.

    After a crash, this node lacks the pod addresses that other nodes announced just before it. For
    the first ``catch_up_s``, while any known pod has no address, sweeps therefore leave the flows
    of unknown addresses alone. The time is limited because a pod that cannot start never gets an
    address.
    """

    def __init__(
        self,
        enforced: Enforced,
        open_netns: Callable[[str], Netns | None],
        catch_up_s: float = BRIEF_S,
    ) -> None:
        self._enforced = enforced
        self._open_netns = open_netns
        #: The addresses that the next sweep has to check, None for all.
        self._changed: set[str] | None = None
        self._sweeps = Reconciler("end denied connections", self._sweep_changed)
        self._catches_up_until = time.monotonic() + catch_up_s
        self._awaits_addresses = False
        #: The sockets for which the last lapse has left no conntrack entry.
        self._untracked: set[Endpoints] = set()

    def notify(self, changed: Collection[str] | None) -> None:
        """Request a sweep for the addresses whose pods have changed; None stands for all."""
        if changed is None or self._changed is None or len(self._changed) > _CACHED_MAX:
            self._changed = None
        elif changed and self._enforced.written.policies:
            self._changed.update(changed)
        else:
            return
        self._sweeps.request()

    async def run(self) -> None:
        """Sweep at once, and after each change, until cancelled."""
        self.notify(None)
        await self._sweeps.run()

    async def sweep_after_lapse(self) -> None:
        """End the denied connections that have begun while the rules were missing.

        Raises:
            NetlinkError, OSError: the kernel refused.
        """
        await run_in_thread(self._track)
        is_complete = False
        while not is_complete:
            is_complete = not (self._enforced.is_partial or self._lacks_addresses())
            self._changed = None
            await self._sweep_changed()
        self._untracked = set()

    def _track(self) -> None:
        """Make conntrack know the pods' connections, and which end has opened each. Blocks."""
        pods = list(self._enforced.local)
        turn_reversed([pack(address) for pod in pods for address in pod.addresses])
        for pod in pods:
            with ExitStack() as held:
                own = list(map(pack, pod.addresses))
                if own and (kernel := self._open_diag_socket(held, own[0])) is not None:
                    self._untracked = self._untracked | track_connections(kernel, own)

    def _lacks_addresses(self) -> bool:
        return time.monotonic() < self._catches_up_until and self._enforced.lacks_addresses()

    async def _sweep_changed(self) -> None:
        self._awaits_addresses = self._lacks_addresses()
        changed, self._changed = self._changed, set()
        if self._awaits_addresses:
            self.notify(None)
        try:
            cpu_s = await run_in_thread(self._timed_sweep, changed)
        except Exception:
            self._changed = None
            raise
        await anyio.sleep(max(_PAUSE_S, cpu_s * _PAUSE_FACTOR))

    def _timed_sweep(self, changed: Collection[str] | None) -> float:
        """Sweep in a worker thread, and return the CPU time."""
        begin_s = time.thread_time()
        changes = self.sweep(changed, anyio.from_thread.check_cancelled)
        if changes.revoked or changes.restored:
            counts = kv(ended=changes.revoked, allowed_again=changes.restored)
            log.info("network policy applied to established connections", extra=counts)
        return time.thread_time() - begin_s

    def sweep(
        self, changed: Collection[str] | None, checkpoint: Callable[[], None] = lambda: None
    ) -> Changes:
        """End the denied connections of these addresses, or of all. Blocks.

        ``checkpoint`` is called periodically, and can abort the sweep by raising an exception.

        Raises:
            NetlinkError: the kernel refused.
        """
        judge = FlowJudge(
            self._enforced, changed, host_addresses(), awaits_addresses=self._awaits_addresses
        )
        with ExitStack() as held:
            diag_socket = cache(partial(self._open_diag_socket, held))

            def abort(ends: Endpoints) -> None:
                # A sidecar may redirect such a socket inside its pod, so that the policies never
                # see its addresses. If they do, or if the abort fails, each end gets a reset when
                # it sends its next packet.
                if ends in self._untracked:
                    return
                if ends[0] in judge.local and (kernel := diag_socket(ends[0])) is not None:
                    with suppress(OSError):
                        tcp_abort.abort(kernel, *ends)

            return mark_flows(judge.changed, judge.is_revoked, abort, checkpoint)

    def _open_diag_socket(self, held: ExitStack, address: bytes) -> NetlinkSocket | None:
        try:
            if (netns := self._open_netns(unpack(address))) is None:
                return None
            with netns:
                return held.enter_context(netns.run(partial(NetlinkSocket, uapi.NETLINK_SOCK_DIAG)))
        except (OSError, WeftError) as err:
            log.debug("cannot abort a pod's sockets", extra=kv(err=str(err)))
            return None
