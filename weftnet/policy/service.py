"""The enforcement of network policy on one node: from the API to the rules in the kernel.

    API ─ cache ──┐
    peers ────────┼─▶ round ─▶ enforcer ─▶ kernel
    attachments ──┘

Every change sets the same trigger. A round takes what has changed since the last one, and the
transaction changes only what differs. A change during a round begins another.

Until the policies are known, from the API or from the last run, the rules in the kernel are left
untouched, and :meth:`PolicyService.wait_enforced` does not let pods start.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Collection, Iterable
from functools import partial
from itertools import compress
from pathlib import Path
from typing import Final, Protocol

import anyio
import anyio.to_thread
import msgspec
from anyio.abc import TaskStatus

from weftnet.base.errors import NetlinkError, NftError, WeftError
from weftnet.base.ip import Family
from weftnet.base.log import kv
from weftnet.base.signals import Signal
from weftnet.base.trigger import Notification, Trigger
from weftnet.cluster.api import Api
from weftnet.contract.warnings import NodeWarning
from weftnet.host import bridge as bridges
from weftnet.linux.packet_filter.conntrack import delete_address_flows
from weftnet.policy import faults
from weftnet.policy.conditions import Conditions
from weftnet.policy.denials import Denials
from weftnet.policy.domains.service import DomainService, Enforcement
from weftnet.policy.kernel.chains import ACCEPTED, AUDITED, DENIED, counter_name
from weftnet.policy.kernel.enforcer import Enforcer
from weftnet.policy.kernel.refusals import Refusals
from weftnet.policy.knowledge import snapshot
from weftnet.policy.knowledge.announcements import REPEAT_S
from weftnet.policy.knowledge.api_cache import ApiCache
from weftnet.policy.knowledge.channel import PodChannel
from weftnet.policy.knowledge.pod_addresses import Attached, PodRef
from weftnet.policy.knowledge.pod_lookup import PodLookup
from weftnet.policy.knowledge.saver import Saver
from weftnet.policy.knowledge.snapshot import ClusterSnapshot
from weftnet.policy.other_controllers import OtherControllers
from weftnet.policy.queries.live import Knowledge
from weftnet.policy.rounds import HostState, Rounds
from weftnet.policy.rules.modes import Modes
from weftnet.policy.status import PolicyCount, PolicyView

log = logging.getLogger(__name__)

#: How long a pod's start waits for its rules, and for its labels as a part of that.
ENFORCE_TIMEOUT_S: Final = 10.0
LABELS_TIMEOUT_S: Final = 7.0
#: How long the rules of an earlier process wait for the API, since they may be newer than the file.
SYNC_TIMEOUT_S: Final = 5.0
#: Minimum time between two rounds, so that a storm of changes does not starve other tasks.
_PAUSE_S: Final = 0.02
_RETRY_S: Final = 2.0
#: Polling intervals for the state of the host: usually, and while a change is awaited.
_POLL_S: Final = 5.0
_QUICK_POLL_S: Final = 0.5
#: Minimum time between two readings of the counters.
_COUNT_S: Final = 5.0


class NotEnforcedError(WeftError):
    """A pod's policies could not be enforced; the text has the reason."""


class PolicySettings(msgspec.Struct, frozen=True):
    """The settings of policy enforcement.

    ``node`` is the name of this host's Node. ``bridge`` is the bridge of the pods, ``state`` the
    directory of the saved snapshot.
    ``resolvers`` are DNS servers besides the cluster's, for rules with domain names.
    """

    api: Api
    node: str
    bridge: str
    state: Path
    lookup: PodLookup
    modes: Modes = Modes()
    resolvers: tuple[str, ...] = ()


class HostAddresses(Protocol):
    """The addresses of hosts that the rest of the node knows."""

    def own_addresses(self) -> tuple[tuple[str, ...], list[str]]:
        """Return its Node's address in each family, and the host's in the pod network."""

    def node_addresses(self) -> Collection[str]:
        """Return the addresses of all Nodes; none while they are not known."""


class PolicyService:
    """The enforcement of network policy on this node. The construction blocks for a moment.

    ``channel`` creates the gossip channel, given a function to call on updates.
    """

    def __init__(
        self,
        settings: PolicySettings,
        channel: Callable[[Callable[[], None]], PodChannel],
        hosts: HostAddresses,
    ) -> None:
        self._settings = settings
        self._hosts = hosts
        self._changed = Trigger()
        #: Set when somebody waits for the next round.
        self._urgent = Trigger()
        self._api_changed = Notification()
        saved = snapshot.load(settings.state / snapshot.FILE)
        self._saver = Saver(settings.state / snapshot.FILE, self._snapshot)
        self._cache = ApiCache(settings.api, settings.node, saved, self._on_api_change)
        self._channel = channel(self._on_knowledge)
        self._node_addresses = () if saved is None else saved.node_addresses
        if saved is not None:
            self._channel.restore(saved.announced, saved.hosts)
        self._conditions = Conditions(settings.api, lambda: self._cache.cluster_policies)
        self._enforcer = Enforcer()
        enforcement = Enforcement(
            self._changed.set, partial(self.next_round, urgent=True), self._namespace_at
        )
        self.domains = DomainService(settings.api, settings.state, settings.resolvers, enforcement)
        self.rounds = Rounds(settings.modes, self.domains.sets)
        self._refusals = Refusals(self._enforcer, self.rounds.compiler)
        self._other_controllers = OtherControllers()
        self.denials = Denials(self.rounds, settings.lookup)
        #: The interfaces of this host's containers, None until the node knows them.
        self._attached: tuple[Attached, ...] | None = None
        #: The families whose bridged packets traverse the packet filter.
        self._filtered = tuple(Family)
        #: Numbers of the last round that was requested, and of the last that was applied.
        self._requested = 0
        self._done = 0
        #: Whether the cache held changes back from the last round that was applied.
        self._was_held = False
        self._finished = Notification()
        #: Set once the policies from the API are enforced.
        self.established = anyio.Event()
        #: Emitted after each applied round, with its :attr:`Rounds.changed`.
        self.applied = Signal[[frozenset[str] | None]]()
        self._has_failed = False
        self._counters: dict[str, int] = {}
        self._counted_at = -math.inf

    # --- for the node ----------------------------------------------------------------------------

    def set_attached(self, attached: Iterable[Attached]) -> None:
        """Set the interfaces of this host's containers, and announce new pods to other nodes."""
        self._attached = tuple(attached)
        self._channel.set_pods(each for each in self._attached if each.pod)
        self._changed.set()

    async def wait_enforced(self, new: Iterable[Attached] = ()) -> None:
        """Wait until the rules for all attached pods are enforced.

        The API may report ``new`` pods later than the kubelet starts them. One whose labels do not
        arrive in time is isolated until they do.

        Raises:
            NotEnforcedError: this takes too long, or the kernel refuses the rules.
        """
        pods = [each.ref for each in new if each.pod]
        with anyio.move_on_after(ENFORCE_TIMEOUT_S):
            with anyio.move_on_after(LABELS_TIMEOUT_S):
                while self._cache.has_policies and any(map(self._cache.lacks, pods)):
                    await self._api_changed.wait()
            await self.next_round(urgent=True)
            while self._was_held:
                while self._cache.is_loading:
                    await self._api_changed.wait()
                await self.next_round(urgent=True)
            return
        reason = self._enforcer.problem or self._cache.problem() or "no response yet"
        if not self._cache.is_known:
            reason = f"the policies of the cluster are not known yet: {reason}"
        if self._cache.is_loading:
            reason = "the pods that policies select are still being listed"
        raise NotEnforcedError(f"network policy is not enforced: {reason}")

    async def wait_confirmed(self, pods: Iterable[Attached]) -> None:
        """Wait, with a timeout, until other nodes have confirmed these new pods."""
        if self._cache.has_policies:
            await self._channel.until_confirmed(each for each in pods if each.pod)

    async def next_round(self, *, urgent: bool = False) -> None:
        """Wait until the kernel has all that is known now; an ``urgent`` round begins at once."""
        self._requested += 1
        wanted = self._requested
        self._changed.set()
        if urgent:
            self._urgent.set()
        while self._done < wanted:
            await self._finished.wait()

    async def run(self, *, task_status: TaskStatus[None] = anyio.TASK_STATUS_IGNORED) -> None:
        """Enforce the policies until cancelled. The rules stay in the kernel afterwards."""
        async with anyio.create_task_group() as tasks:
            for task in (
                self._cache.run,
                self._enforcer.watch,
                self.denials.run,
                self.domains.run,
                self._conditions.run,
                self._poll_bridge,
                self._announce_addresses,
                self._saver.run,
                self._other_controllers.run,
                self._reconcile,
                self._confirm,
            ):
                tasks.start_soon(task)
            task_status.started()

    # --- for operators ---------------------------------------------------------------------------

    def known(self) -> Knowledge | None:
        """Return the state of the cluster for policy queries; None before the first round."""
        rounds, notes = self.rounds, tuple(each.text for each in self._warnings())
        if not rounds.has_run:
            return None
        pods = rounds.pods(), rounds.known_pods()
        return Knowledge(rounds.rules, *pods, rounds.nodes(), notes, self.domains.resolved())

    async def view(self) -> PolicyView:
        """Return the current state of enforcement."""
        now = anyio.current_time()
        if now - self._counted_at > _COUNT_S:
            self._counted_at = now
            try:
                self._counters = await self._enforcer.counters()
                await self.domains.read_counter()
            except NftError as err:
                log.debug("cannot read the policy counters", extra=kv(err=str(err)))
        kinds = (ACCEPTED, DENIED, AUDITED)
        counts = tuple(
            PolicyCount(each, *(self._counters.get(counter_name(each, kind), 0) for kind in kinds))
            for each in self.rounds.rules.policies
        )
        pods, repairs = self.rounds.tables.pods, self._enforcer.repairs
        return PolicyView(counts, pods, repairs, self._warnings(), self.domains.counts())

    def _warnings(self) -> tuple[NodeWarning, ...]:
        closed = self.rounds.compiler.closed
        return (
            *faults.of_kernel(self._enforcer.problem, closed, self._bypassing()),
            *faults.of_cache(self._cache),
            *self.domains.warnings(),
            *faults.of_controllers(self._other_controllers.names),
        )

    def _bypassing(self) -> list[Family]:
        """Return the families of selected pods whose bridged packets bypass the packet filter."""
        return [each for each in self.rounds.tables.families if each not in self._filtered]

    # --- the rounds ------------------------------------------------------------------------------

    def _on_api_change(self) -> None:
        self._on_knowledge()
        self._conditions.request_check()
        self._channel.recheck()
        self._api_changed.notify_all()

    def _on_knowledge(self) -> None:
        self._changed.set()
        self._saver.request()

    async def _reconcile(self) -> None:
        if await self._enforcer.has_tables():
            with anyio.move_on_after(SYNC_TIMEOUT_S):
                while not (self._cache.synced or self._cache.problem()):
                    await self._changed.wait(_QUICK_POLL_S)
            self._changed.set()
        while True:
            await self._changed.wait(self._refusals.retry_s())
            self._urgent.clear()
            if self._attached is None or not self._cache.is_known:
                continue
            number, synced = self._requested, self._cache.synced
            is_held = self._cache.is_loading
            if await self._round(self._attached):
                self._done, self._was_held = number, is_held
                if synced:
                    self.established.set()
                self._finished.notify_all()
                await self._urgent.wait(_PAUSE_S)
            else:
                self._changed.set()

    async def _round(self, attached: tuple[Attached, ...]) -> bool:
        """Apply what has changed; return whether the kernel has taken it."""
        api, received = self._cache.take_changes(), self._channel.received
        if api.policies or api.namespaces:
            self._saver.request(urgent=True)
        refused = self._refusals.current(api.policies)
        host = HostState(attached, received.hosts, self._node_addresses, self._filtered, refused)
        closed = self.rounds.compiler.closed
        try:
            await self._enforcer.apply(partial(self.rounds.run, api, received.take_changes(), host))
        except NftError:  # the enforcer has logged the reason
            self._has_failed = True
            if not await self._refusals.search():
                await anyio.sleep(_RETRY_S)
            return False
        self.applied.emit(None if self._has_failed else self.rounds.changed)
        self._has_failed = False
        await self.domains.intercept()
        for name, policy in self.rounds.compiler.closed.items():
            if name not in closed:
                log.warning("policy not installed", extra=kv(policy=name, reason=policy.problem))
        return True

    def _namespace_at(self, address: str) -> str:
        pod = self.rounds.pod_at(address)
        return "" if pod is None else pod.namespace

    def _snapshot(self) -> ClusterSnapshot | None:
        if not self._cache.is_known:
            return None
        received = self._channel.received
        return msgspec.structs.replace(
            self._cache.snapshot(),
            announced=received.pods,
            hosts=received.hosts,
            node_addresses=self._node_addresses,
        )

    # --- other tasks -----------------------------------------------------------------------------

    async def _confirm(self) -> None:
        """Confirm other nodes' new pods, after flushing conntrack entries for their addresses."""

        def lacks(pod: PodRef) -> bool:
            return self.rounds.tables.pods > 0 and self._cache.lacks(pod)

        while True:
            requests = await self._channel.due(lacks)
            await self.next_round()
            if self.rounds.tables.pods:
                addresses = [address for each in requests for address in each.addresses]
                await anyio.to_thread.run_sync(delete_address_flows, addresses)
            self._channel.confirm(requests)

    async def _poll_bridge(self) -> None:
        """Poll whether bridged packets traverse the packet filter."""
        while True:
            try:
                found = await anyio.to_thread.run_sync(bridges.read, self._settings.bridge)
            except NetlinkError as err:
                log.debug("cannot read the bridge", extra=kv(err=str(err)))
                found = None
            calls = (True, True) if found is None else (found.nf_call, found.nf_call6)
            filtered = tuple(compress(Family, calls))
            if filtered != self._filtered:
                self._filtered = filtered
                self._changed.set()
            await anyio.sleep(
                _POLL_S if Family.IPV4 in filtered and not self._bypassing() else _QUICK_POLL_S
            )

    async def _announce_addresses(self) -> None:
        """Announce this host's pod-network addresses; expire stale announcements."""
        announced_at = -math.inf
        announced: tuple[tuple[str, ...], list[str]] | None = None
        begun = anyio.current_time()
        while True:
            now, present = anyio.current_time(), self._hosts.own_addresses()
            if present[0] and present[0] != self._node_addresses:
                self._node_addresses = present[0]
                self._on_knowledge()
            if all(present) and (present != announced or now - announced_at >= REPEAT_S):
                self._channel.announce_host(*present)
                announced_at, announced = now, present
            is_valid = partial(self._is_host, self._hosts.node_addresses())
            self._channel.expire(is_valid, api_is_down=bool(self._cache.problem()))
            # other nodes deny a new host until they have its addresses
            is_new = not all(present) and now - begun < REPEAT_S
            await anyio.sleep(_QUICK_POLL_S if is_new else _POLL_S)

    def _is_host(self, nodes: Collection[str], address: str, node: str) -> bool:
        """Return whether an address may still belong to a host that no longer announces it."""
        if not (nodes and self.established.is_set()):
            return True
        return node in nodes and self.rounds.pod_at(address) is None
