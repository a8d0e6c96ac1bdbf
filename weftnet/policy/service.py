"""The enforcement of network policy on one node: from the API to the rules in the kernel.

    API ─ copies ─┐
    peers ────────┼─▶ roster ─▶ compiler ─▶ enforcer ─▶ kernel
    attachments ──┘

Every change sets the same signal. The service then computes everything that should be, and the
transaction changes only what differs. A change during the computation begins another round.

Until the policies are known, from the API or from the last run, the rules in the kernel are left
alone, and :meth:`PolicyService.in_force` does not let pods start.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Final

import anyio
import anyio.to_thread
import msgspec
from anyio.abc import TaskStatus

from weftnet.base.errors import NetlinkError, NftError, WeftError
from weftnet.base.log import kv
from weftnet.base.trigger import Notification, Trigger
from weftnet.base.warnings import NodeWarning, WarningCode
from weftnet.cluster.api import Api
from weftnet.host import bridge as bridges
from weftnet.host.firewall.bridge_netfilter import REMEDY
from weftnet.linux.packet_filter.conntrack import forget_addresses
from weftnet.policy.conditions import Conditions
from weftnet.policy.denials import Denials
from weftnet.policy.kernel.chains import ACCEPTED, DENIED, counter_name
from weftnet.policy.kernel.compiler import Compiler, Tables
from weftnet.policy.kernel.enforcer import Enforcer
from weftnet.policy.kernel.population import Population
from weftnet.policy.knowledge import memory
from weftnet.policy.knowledge.announcements import REPEAT_S
from weftnet.policy.knowledge.channel import PodChannel
from weftnet.policy.knowledge.copies import Copies
from weftnet.policy.knowledge.memory import Remembered
from weftnet.policy.knowledge.roster import Attached, Holder, Occupancy, Roster
from weftnet.policy.questions import Cluster
from weftnet.policy.rivals import find_rivals
from weftnet.policy.rules.evaluator import Rules
from weftnet.policy.rules.model import Pod
from weftnet.policy.status import PolicyCount, PolicyView

log = logging.getLogger(__name__)

#: How long a pod's start waits for its rules.
PATIENCE_S: Final = 10.0
#: Least time between two rounds, so that a storm of changes leaves time for others.
_PAUSE_S: Final = 0.02
_RETRY_S: Final = 2.0
#: Interval of checks whether bridged packets pass the packet filter, and while they do not.
_LOOK_S: Final = 5.0
_LOOK_CLOSED_S: Final = 0.5
#: Least time between two readings of the counters.
_COUNT_S: Final = 5.0
#: Interval at which other policy controllers are looked for.
_RIVALS_S: Final = 300.0
#: Least time between two writes of what the node remembers. In large clusters, where something
#: changes all the time, it grows so that a disk gets at most 1 MB a minute.
_REMEMBER_S: Final = 5.0
_REMEMBER_S_PER_BYTE: Final = 60e-6


class NotInForceError(WeftError):
    """A pod whose policies could not be put in force; the text has the reason."""


class PolicySettings(msgspec.Struct, frozen=True):
    """The surroundings of the enforcement.

    ``bridge`` is the bridge of the pods, ``state`` the folder for what the node remembers.
    """

    api: Api
    bridge: str
    state: Path


class _Picture(msgspec.Struct, frozen=True):
    """The result of the last round."""

    rules: Rules = msgspec.field(default_factory=lambda: Rules((), {}))
    occupancy: Occupancy = msgspec.field(default_factory=lambda: Occupancy({}, ()))
    tables: Tables = msgspec.field(default_factory=Tables)


class PolicyService:
    """The enforcement of network policy on this node. The construction blocks for a moment.

    ``channel`` makes the connection to other nodes, given a function to call at news.
    ``own_addresses`` returns the address of this host's Node, "" while that is not known, and the
    host's addresses in the pod network.
    """

    def __init__(
        self,
        settings: PolicySettings,
        channel: Callable[[Callable[[], None]], PodChannel],
        own_addresses: Callable[[], tuple[str, list[str]]],
    ) -> None:
        self._settings = settings
        self._own_addresses = own_addresses
        self._file = settings.state / memory.FILE
        self._changed = Trigger()
        #: Set when a pod's start waits for the next round.
        self._urgent = Trigger()
        self._copies = Copies(settings.api, memory.load(self._file), self._look)
        self._channel = channel(self._look)
        self._conditions = Conditions(settings.api, lambda: self._copies.cluster_policies)
        self._enforcer = Enforcer()
        self.denials = Denials(self._situation)
        # used by one worker thread at a time
        self._roster = Roster()
        self._population = Population()
        self._compiler = Compiler(self._population)
        self._state: Remembered | None = None
        self._rules = Rules((), {})
        self._picture = _Picture()
        #: The interfaces of this host's containers, None until the node knows them.
        self._attached: tuple[Attached, ...] | None = None
        self._filtered = True
        #: Numbers of the last round that was asked for, and of the last that is in force.
        self._asked = 0
        self._done = 0
        self._finished = Notification()
        #: Set once the policies that the API tells are in force.
        self.established = anyio.Event()
        #: Other policy controllers on this host.
        self._rivals: list[str] = []
        self._counters: dict[str, int] = {}
        self._counted_at = -math.inf

    # --- for the node ----------------------------------------------------------------------------

    def set_attached(self, attached: Iterable[Attached]) -> None:
        """Set the interfaces of this host's containers, and tell other nodes about new pods."""
        self._attached = tuple(attached)
        self._channel.set_pods(each for each in self._attached if each.pod)
        self._look()

    async def in_force(self) -> None:
        """Wait until the rules for all attached pods are in force.

        Raises:
            NotInForceError: this takes too long, or the kernel refuses the rules.
        """
        self._asked += 1
        wanted = self._asked
        self._urgent.set()
        self._look()
        with anyio.move_on_after(PATIENCE_S):
            while self._done < wanted:
                await self._finished.wait()
            return
        reason = self._enforcer.problem or self._copies.problem() or "no answer yet"
        if not self._copies.is_known:
            reason = f"the policies of the cluster are not known yet: {reason}"
        raise NotInForceError(f"network policy is not in force: {reason}")

    async def known_everywhere(self, pods: Iterable[Attached]) -> None:
        """Wait for a short time until the rules of other nodes know these new pods."""
        if self._picture.rules.policies:
            await self._channel.until_confirmed(each for each in pods if each.pod)

    async def run(self, *, task_status: TaskStatus[None] = anyio.TASK_STATUS_IGNORED) -> None:
        """Enforce the policies until cancelled. The rules stay in force afterwards."""
        async with anyio.create_task_group() as tasks:
            for task in (
                self._copies.run,
                self._enforcer.watch,
                self.denials.run,
                self._conditions.run,
                self._look_at_bridge,
                self._tell_addresses,
                self._remember,
                self._look_for_rivals,
                self._follow,
                self._confirm,
            ):
                tasks.start_soon(task)
            task_status.started()

    # --- for operators ---------------------------------------------------------------------------

    def cluster(self) -> Cluster:
        """Return the state of the cluster for questions about it."""
        return Cluster(self._picture.rules, self._picture.occupancy.pods, "the cluster")

    async def view(self) -> PolicyView:
        """Return the present state of the enforcement."""
        now = anyio.current_time()
        if now - self._counted_at > _COUNT_S:
            self._counted_at = now
            try:
                self._counters = await self._enforcer.counters()
            except NftError as err:
                log.debug("counters not read", extra=kv(err=str(err)))
        counts = [
            PolicyCount(
                policy,
                self._counters.get(counter_name(policy, ACCEPTED), 0),
                self._counters.get(counter_name(policy, DENIED), 0),
            )
            for policy in self._picture.rules.policies
        ]
        return PolicyView(
            tuple(counts),
            self._picture.tables.pods,
            self._enforcer.repairs,
            tuple(self._warnings()),
        )

    def _warnings(self) -> Iterator[NodeWarning]:
        if self._enforcer.problem:
            text = f"network policy is not enforced: {self._enforcer.problem}"
            yield NodeWarning(WarningCode.POLICY_NOT_ENFORCED, text)
        if not self._copies.is_known:
            text = f"network policy is not known yet, so no pod starts: {self._copies.problem()}"
            yield NodeWarning(WarningCode.POLICY_UNKNOWN, text)
        elif problem := self._copies.problem():
            text = f"changes of network policy do not arrive: {problem}"
            yield NodeWarning(WarningCode.POLICY_STALE, text)
        if not self._filtered and self._picture.tables.pods:
            yield NodeWarning(
                WarningCode.POLICY_ISOLATES_PODS,
                "pods under a policy are isolated from all other pods: bridged packets bypass the "
                "packet filter",
                REMEDY,
            )
        for name in self._rivals:
            yield NodeWarning(
                WarningCode.OTHER_POLICY_CONTROLLER,
                f"{name} enforces network policy here, too, so both have to allow a connection",
                "remove it, or start Weftnet with EXPECT_NPC=1",
                name,
            )

    def _situation(self) -> tuple[Rules, dict[str, Pod]]:
        pods = self._picture.occupancy.pods.values()
        return self._picture.rules, {address: pod for pod in pods for address in pod.addresses}

    # --- the rounds ------------------------------------------------------------------------------

    def _look(self) -> None:
        """Begin another round soon."""
        self._changed.set()
        self._conditions.look()

    async def _follow(self) -> None:
        while True:
            await self._changed.wait()
            self._urgent.clear()
            if self._attached is None or not self._copies.is_known:
                continue
            number, synced, news = self._asked, self._copies.synced, self._channel.news
            node, own = self._own_addresses()
            told = self._channel.heard.pods
            aliases = {**self._channel.heard.hosts, **dict.fromkeys(own if node else (), node)}
            inputs = self._copies.take(), told, aliases, self._attached, self._filtered
            try:
                picture = await anyio.to_thread.run_sync(self._compute, *inputs)
                await self._enforcer.apply(picture.tables)
            except NftError:  # the enforcer has told the reason
                await anyio.sleep(_RETRY_S)
                self._look()
                continue
            self._picture = picture
            self._done = number
            self._channel.set_in_force(news)
            if synced:
                self.established.set()
            self._finished.notify_all()
            await self._urgent.wait(_PAUSE_S)

    def _compute(
        self,
        state: Remembered,
        told: Mapping[str, Holder],
        aliases: Mapping[str, str],
        attached: Iterable[Attached],
        filtered: bool,
    ) -> _Picture:
        """Compute the tables; runs in a worker thread."""
        occupancy = self._roster.settle(state.pods, told, attached)
        before, rules = self._state, self._rules
        if (
            before is None
            or state.policies != before.policies
            or state.cluster_policies != before.cluster_policies
            or state.namespaces != before.namespaces
            or state.nodes != before.nodes
            or aliases != rules.aliases
        ):
            policies = (*state.policies.values(), *state.cluster_policies.values())
            rules = Rules.of(policies, state.namespaces, aliases, state.nodes.values())
        self._state, self._rules = state, rules
        known, pods = self._population.pods, occupancy.pods
        changed: dict[str, Pod | None] = {
            key: pod
            for key, pod in pods.items()
            if known.get(key) is not pod and known.get(key) != pod
        }
        changed.update(dict.fromkeys(known.keys() - pods.keys()))
        self._population.set_namespaces(state.namespaces)
        self._population.change(changed)
        tables = self._compiler.compile(rules, occupancy.local, filtered=filtered)
        return _Picture(rules, occupancy, tables)

    # --- other tasks -----------------------------------------------------------------------------

    async def _confirm(self) -> None:
        """Confirm new pods of other nodes, after ending the connections of their predecessors."""
        while True:
            requests = await self._channel.due()
            if self._picture.tables.pods:
                addresses = [address for each in requests for address in each.addresses]
                await anyio.to_thread.run_sync(forget_addresses, addresses)
            self._channel.confirm(requests)

    async def _look_at_bridge(self) -> None:
        """Notice when bridged packets begin or cease to pass the packet filter."""
        while True:
            try:
                found = await anyio.to_thread.run_sync(bridges.read, self._settings.bridge)
            except NetlinkError as err:
                log.debug("bridge not read", extra=kv(err=str(err)))
                found = None
            filtered = found is None or found.nf_call
            if filtered != self._filtered:
                self._filtered = filtered
                self._look()
            await anyio.sleep(_LOOK_S if filtered else _LOOK_CLOSED_S)

    async def _tell_addresses(self) -> None:
        """Tell other nodes by which addresses this host reaches pods; forget old news of theirs."""
        told_at, told = -math.inf, ("", [""])
        while True:
            now, present = anyio.current_time(), self._own_addresses()
            if all(present) and (present != told or now - told_at >= REPEAT_S):
                self._channel.tell_host(*present)
                if present != told:
                    self._look()
                told_at, told = now, present
            if self._channel.forget_old(api_is_away=bool(self._copies.problem())):
                self._look()
            await anyio.sleep(_LOOK_S)

    async def _remember(self) -> None:
        """Write what the API has told to the disk, from time to time and at the end."""
        written: Remembered | None = None
        pause_s = _REMEMBER_S
        try:
            while True:
                await anyio.sleep(pause_s)
                if self._copies.synced and (state := self._copies.take()) != written:
                    length = await anyio.to_thread.run_sync(memory.save, self._file, state)
                    written, pause_s = state, max(_REMEMBER_S, length * _REMEMBER_S_PER_BYTE)
        finally:
            if self._copies.synced and (state := self._copies.take()) != written:
                memory.save(self._file, state)

    async def _look_for_rivals(self) -> None:
        """Notice other policy controllers on this host."""
        while True:
            try:
                found = await find_rivals()
            except NftError as err:
                log.debug("other controllers not looked for", extra=kv(err=str(err)))
            else:
                if new := set(found) - set(self._rivals):
                    log.warning("another policy controller", extra=kv(name=", ".join(sorted(new))))
                self._rivals = found
            await anyio.sleep(_RIVALS_S)
