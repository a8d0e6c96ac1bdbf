"""The service that enforces network policy on one node, from the Kubernetes API to nftables.

    API server ─▶ cache ──────┐
    gossip of other nodes ────┼─▶ round ─▶ enforcer ─▶ kernel
    this host's containers ───┘

A *round* is one pass of the service's main loop. It takes all changes since the previous round,
computes the nftables tables, and writes the differences to the kernel in one transaction. Every
change requests a round. If a change arrives during a round, another round follows.

The service saves a snapshot of the cluster on disk. After a start, it leaves the rules in the
kernel untouched until it knows the policies, either from the API server or from that snapshot.

A new pod may start only when :meth:`PolicyService.wait_enforced` has returned. The kernel then
enforces all policies that existed when the pod was created.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial
from itertools import compress
from pathlib import Path
from typing import Final

import anyio
import msgspec
from anyio.abc import TaskStatus

from weftnet.base.errors import NftError, WeftError
from weftnet.base.ip import Family
from weftnet.base.log import kv
from weftnet.base.reconciler import Reconciler, keep_running
from weftnet.base.signals import Signal
from weftnet.base.threads import run_in_thread
from weftnet.base.trigger import Notification, Trigger
from weftnet.contract.warnings import NodeWarning
from weftnet.host import bridge as bridges
from weftnet.host.firewall.missing_parts import REMEDY
from weftnet.kube_api.api import Api
from weftnet.linux.packet_filter import nft
from weftnet.linux.packet_filter.nft_parts import describe
from weftnet.policy import faults
from weftnet.policy.conditions import Conditions
from weftnet.policy.denials import Denials
from weftnet.policy.domains.journal import Journal
from weftnet.policy.domains.learned import MINIMUM_S
from weftnet.policy.domains.service import DomainService, Enforcement
from weftnet.policy.kernel.chains import ACCEPTED, AUDITED, DENIED, counter_name
from weftnet.policy.kernel.enforcer import Enforcer
from weftnet.policy.kernel.layout import ESSENTIAL
from weftnet.policy.kernel.refusals import Refusals
from weftnet.policy.knowledge import snapshot
from weftnet.policy.knowledge.aliases import Host
from weftnet.policy.knowledge.api_cache import LIST_S, ApiCache
from weftnet.policy.knowledge.channel import Listener, PodChannel
from weftnet.policy.knowledge.node_records import PodRanges
from weftnet.policy.knowledge.pod_addresses import Attached, PodRef
from weftnet.policy.knowledge.pod_lookup import PodLookup
from weftnet.policy.knowledge.saver import Saver
from weftnet.policy.knowledge.snapshot import ClusterSnapshot
from weftnet.policy.knowledge.verification import LAG_S
from weftnet.policy.lapses import Lapses
from weftnet.policy.own_pods import OwnPods
from weftnet.policy.queries.live import Knowledge
from weftnet.policy.rounds import HostState, Rounds
from weftnet.policy.rules.modes import Modes
from weftnet.policy.saved_file import SavedFile
from weftnet.policy.stale_events import StaleEvents
from weftnet.policy.stale_flows import CleanAddresses, StaleFlows
from weftnet.policy.status import PolicyCount, PolicyView

log = logging.getLogger(__name__)

#: How long a pod's start waits for its rules.
ENFORCE_TIMEOUT_S: Final = 10.0
#: How much of that time may be spent waiting for the labels of the pod and of its peers.
LABELS_TIMEOUT_S: Final = 7.0
#: How long the first round waits for the API server's lists. It waits because the rules that an
#: earlier process has left in the kernel may be newer than the saved snapshot.
SYNC_TIMEOUT_S: Final = 5.0
#: Minimum time between two rounds, so that a storm of changes does not starve other tasks.
_PAUSE_S: Final = 0.02
_RETRY_S: Final = 2.0
#: The usual interval at which the state of the host is polled.
_POLL_S: Final = 5.0
#: The polling interval while the service waits for that state to change.
_QUICK_POLL_S: Final = 0.5
#: Minimum time between two readings of the counters.
_COUNT_S: Final = 5.0
_CONTROLLERS_POLL_S: Final = 300.0
#: Prefix of a table's or chain's name → the program that creates it.
_MARKS: Final = {
    "kube-network-policies": "kube-network-policies",
    "kindnet-network-policies": "kindnet",
    "KUBE-ROUTER-": "kube-router",
    "KUBE-NWPLCY-": "kube-router",
    "cali-": "Calico",
    "CILIUM_": "Cilium",
}


async def find_other_controllers() -> list[str]:
    """Return the names of other network policy controllers that have rules on this host.

    Raises:
        NftError: the rules cannot be listed.
    """
    chains = [each["chain"] for each in await nft.list_chains() if "chain" in each]
    names = {name for chain in chains for name in (chain["table"], chain["name"])}
    found = (who for mark, who in _MARKS.items() if any(name.startswith(mark) for name in names))
    return sorted(set(found))


class OtherControllers:
    """A periodic check for other network policy controllers; ``names`` has the latest result.

    If two controllers run, both must allow a connection. A connection that the policies allow may
    then still be denied. The check does not see rules in legacy iptables.
    """

    def __init__(self) -> None:
        self.names: list[str] = []

    async def run(self) -> None:
        """Poll until cancelled."""
        await Reconciler(
            "check for other policy controllers",
            self._check,
            interval_s=_CONTROLLERS_POLL_S,
            expected=(NftError,),  # if nft does not work, the policy service reports that
        ).run(at_once=True)

    async def _check(self) -> None:
        found = await find_other_controllers()
        if new := set(found) - set(self.names):
            log.warning("another policy controller", extra=kv(name=", ".join(sorted(new))))
        self.names = found


class NotEnforcedError(WeftError):
    """A pod's policies could not be enforced; the text has the reason."""


class PolicySettings(msgspec.Struct, frozen=True):
    """The settings of policy enforcement.

    ``node`` is the name of this host's Node, and ``bridge`` that of the pods' bridge. ``state`` is
    the directory for saved files. If a file cannot be written there, it is written next to
    ``socket``, the path of the control socket.

    Two settings are for rules with domain names. ``resolvers`` are DNS servers to trust in addition
    to the cluster's. A resolved address stays allowed for ``domain_minimum_s`` after its last use.
    """

    api: Api
    node: str
    bridge: str
    state: Path
    socket: Path
    lookup: PodLookup
    modes: Modes = Modes()
    resolvers: tuple[str, ...] = ()
    domain_minimum_s: float = MINIMUM_S


class PolicyService:
    """Enforces network policy on this node. The constructor blocks while it reads saved files.

    ``channel`` creates the gossip channel, and ``own_host`` returns this host's addresses.
    """

    def __init__(
        self,
        settings: PolicySettings,
        channel: Callable[[Listener], PodChannel],
        own_host: Callable[[], Host],
    ) -> None:
        self._settings = settings
        self._own_host = own_host
        self._reconciler = Reconciler(
            "enforce network policy",
            self._reconcile,
            interval_s=lambda: self._refusals.retry_s(),  # noqa: PLW0108  it is made later
        )
        #: Set when a caller waits for the next round, and wants the pause between rounds skipped.
        self._urgent = Trigger()
        self._api_changed = Notification()
        file = SavedFile(settings.state / snapshot.FILE, settings.socket)
        saved = snapshot.load(file.current)
        self._saver = Saver(file, self._snapshot)
        self._cache = ApiCache(settings.api, settings.node, saved, self._on_api_change)
        self._channel = channel(self)
        self._stale_flows = StaleFlows()
        self.clean = CleanAddresses()
        self.confirmations = self._channel.confirmations
        self.ranges = PodRanges()
        self._node_addresses = () if saved is None else saved.node_addresses
        if saved is not None:
            self.ranges = PodRanges(outside_peers=saved.outside_peers, records=saved.records)
            self._channel.restore(saved)
            for address, pod in saved.holders().items():
                self._stale_flows.lost(address, pod)
        self._conditions = Conditions(settings.api, lambda: self._cache.cluster_policies)
        enforcement = Enforcement(
            self._reconciler.request, partial(self.next_round, urgent=True), self._namespace_at
        )
        journal = Journal(settings.state, settings.socket)
        self.domains = DomainService(
            settings.api, journal, settings.resolvers, enforcement, settings.domain_minimum_s
        )
        self.lapses = Lapses(Path(f"{settings.socket}.policy-lapse"))
        self._enforcer = Enforcer(self.domains.divert, self.lapses.note)
        self.wait_installed = self._enforcer.wait_installed
        self.rounds = Rounds(settings.modes, self.domains.sets)
        self._refusals = Refusals(self._enforcer, lambda: self.rounds.compiler)
        self.own = OwnPods(self._cache, self.rounds, self._channel, settings.lookup.is_in_range)
        self.stale_events = StaleEvents(self._cache)
        self._other_controllers = OtherControllers()
        self.denials = Denials(self.rounds, settings.lookup)
        #: The interfaces of this host's containers; None until ``set_attached`` is first called.
        self._attached: tuple[Attached, ...] | None = None
        self._local_pods: dict[str, PodRef] = {}
        #: The address families whose bridged packets traverse the packet filter (br_netfilter).
        self._filtered = tuple(Family)
        #: Sequence numbers of the last round that was requested, and of the last that was applied.
        self._requested = 0
        self._done = 0
        self._finished = Notification()
        #: Set once the policies from the API are enforced.
        self.established = anyio.Event()
        #: Emitted after each applied round, with its :attr:`Rounds.changed`.
        self.applied = Signal[[frozenset[str] | None]]()
        self._has_failed = False
        self._counters: dict[str, int] = {}
        self._counted_at = -math.inf

    # --- called by the rest of the node ----------------------------------------------------------

    def set_attached(self, attached: Iterable[Attached]) -> None:
        """Set the interfaces of this host's containers, and announce new pods to other nodes."""
        is_first, self._attached = self._attached is None, tuple(attached)
        here = {
            address: interface.ref
            for interface in self._attached
            for address in interface.addresses
        }
        for address in self._local_pods.keys() - here.keys():
            self.clean.left(address)
            self._stale_flows.ended(address, self._local_pods[address], soon=False)
        for address in () if is_first else here.keys() - self._local_pods.keys():
            self._stale_flows.taken(address, here[address])
        self._local_pods = here
        self.own.set_attached(self._attached)
        self._reconciler.request()

    def change_nodes(self, nodes: Mapping[str, Host | None]) -> None:
        """Update the addresses of the Nodes that have changed.

        ``nodes`` is keyed by name, and has None for a deleted Node. The first call has all Nodes.
        """
        self._channel.aliases.change_nodes(nodes)
        self._update_own_host()

    def set_ranges(self, ranges: PodRanges) -> None:
        """Set the address ranges of pods, as derived from the IPAM ring and the Nodes' records."""
        has_all = ranges.coverage.unrecorded is not None and not ranges.outside_peers
        self._cache.set_coverage(ranges.coverage, denies_unwatched=has_all)
        self._channel.aliases.set_removed(ranges.coverage.removed)
        if ranges != self.ranges:
            self.ranges = ranges
            self.on_knowledge()

    async def wait_verified(self, pod: PodRef) -> PodRef:
        """Wait until the node has the policies that existed when a pod was created.

        Return the pod with its UID filled in, if either the runtime or the API server knows it.

        Raises:
            NotEnforcedError: this takes longer than ENFORCE_TIMEOUT_S.
        """
        cache = self._cache
        with anyio.move_on_after(ENFORCE_TIMEOUT_S):
            pod = pod if pod.uid else await cache.verifier.identify(pod)
            await cache.verifier.wait(pod)
            while not cache.has_inputs:
                await self._api_changed.wait()
            return pod
        problem = cache.verifier.problem or cache.problem() or "no response yet"
        raise self._not_enforced(f"the policies of this new pod cannot be read: {problem}")

    def _not_enforced(self, reason: str) -> NotEnforcedError:
        if not self._cache.is_known:
            problem = self._cache.problem() or "no response yet"
            reason = f"the policies of the cluster are not known yet: {problem}"
        return NotEnforcedError(f"network policy is not enforced: {reason}")

    async def wait_enforced(self, new: Collection[Attached] = ()) -> None:
        """Wait until the kernel has the rules for all attached pods, including the ``new`` ones.

        Each new pod is first verified (:meth:`wait_verified`). The call then waits for two more
        inputs, each with a timeout:

        - The pod's labels, since the API server may report a pod after the kubelet has started it.
          If they are late, the pod starts, but is isolated until they arrive.
        - The lists of the peer pods that its policies select. If these are late, the pod starts,
          but connections with those peers are denied until then. However, the pod must not start
          while its rules would use pods from the saved snapshot, whose addresses may be reused.

        Raises:
            NotEnforcedError: this takes too long, or the kernel refuses the rules.
        """
        cache = self._cache
        pods = [await self.wait_verified(each.ref) for each in new if each.pod]
        with anyio.move_on_after(ENFORCE_TIMEOUT_S):
            with anyio.move_on_after(LABELS_TIMEOUT_S):
                if cache.has_policies and not await self._wait_while(cache.lacks, pods, LAG_S):
                    await cache.refresh_own()
                    await self._wait_while(cache.lacks, pods, math.inf)
                await self._wait_while(cache.awaits_list, pods, LIST_S)
            if any(map(cache.needs_saved, pods)):
                raise self._not_enforced(cache.problem() or "its peers are not listed yet")
            await self.next_round(urgent=True)
            return await self._require_parts(new)
        raise self._not_enforced(self._problem or "the kernel has not taken the rules yet")

    async def _require_parts(self, new: Iterable[Attached]) -> None:
        """Raise NotEnforcedError if a new pod's policies need a missing nftables feature."""
        enforcer, tables = self._enforcer, self.rounds.tables
        if enforcer.missing & ESSENTIAL and any(tables.enforces(each.port) for each in new):
            await enforcer.probe_missing(at_once=True)
            if missing := enforcer.missing & ESSENTIAL:
                raise self._not_enforced(f"{describe(missing)}; {REMEDY}")
            if enforcer.problem:
                raise self._not_enforced(enforcer.problem)

    async def _wait_while(
        self, condition: Callable[[PodRef], bool], pods: list[PodRef], timeout_s: float
    ) -> bool:
        """Wait until ``condition`` is false for all ``pods``. Return False on a timeout."""
        with anyio.move_on_after(timeout_s):
            while any(map(condition, pods)):
                await self._api_changed.wait()
            return True
        return False

    async def delete_stale_flows(self, addresses: Iterable[str]) -> None:
        """Delete the conntrack entries of new pods' addresses, unless none can exist."""
        is_pending = self._stale_flows.is_pending
        if used := [each for each in addresses if each not in self.clean or is_pending(each)]:
            await self._stale_flows.delete(used)

    async def next_round(self, *, urgent: bool = False) -> None:
        """Wait until all changes so far are applied. ``urgent`` skips the pause between rounds."""
        self._requested += 1
        wanted = self._requested
        self._reconciler.request()
        if urgent:
            self._urgent.set()
        while self._done < wanted:
            await self._finished.wait()

    async def run(self, *, task_status: TaskStatus[None] = anyio.TASK_STATUS_IGNORED) -> None:
        """Enforce the policies until cancelled. The rules stay in the kernel afterwards."""
        bridge = Reconciler("check the bridge's filter", self._poll_bridge, interval_s=self._poll_s)
        refresh = Reconciler("expire announced addresses", self._refresh, interval_s=_POLL_S)
        flows = partial(self._stale_flows.run, self.next_round)
        confirm = partial(self.confirmations.confirm, self._apply_request)
        async with anyio.create_task_group() as tasks:
            for task in (
                self._cache.run,
                self._enforcer.watch,
                self.denials.run,
                self.domains.run,
                self._conditions.run,
                partial(bridge.run, at_once=True),
                partial(refresh.run, at_once=True),
                self._saver.run,
                self._other_controllers.run,
                self._enforce,
                partial(keep_running, "list the connections of its addresses", self.clean.run),
                partial(keep_running, "delete the connections of ended pods", flows),
                partial(keep_running, "confirm the new pods of other nodes", confirm),
                self.own.run,
            ):
                tasks.start_soon(task)
            task_status.started()

    # --- status and queries ----------------------------------------------------------------------

    def known(self) -> Knowledge | None:
        """Return the state of the cluster for policy queries; None before the first round."""
        rounds, notes = self.rounds, tuple(each.text for each in self._warnings())
        if not rounds.has_run:
            return None
        pods = rounds.pods(), rounds.known_pods()
        resolved = self.domains.resolved()
        return Knowledge(rounds.rules, *pods, rounds.nodes(), notes, resolved, rounds.unknown())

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
            PolicyCount(
                policy, *(self._counters.get(counter_name(policy, kind), 0) for kind in kinds)
            )
            for policy in self.rounds.rules.policies
        )
        pods, repairs = self.rounds.tables.pods, self._enforcer.repairs
        domains, stale_s = self.domains.counts(), self._cache.stale_s()
        return PolicyView(counts, pods, repairs, self._warnings(), domains, stale_s)

    @property
    def _problem(self) -> str:
        """Why the rules in the kernel are not the current ones; "" if they are."""
        return self._enforcer.problem or self._reconciler.last_error

    def _warnings(self) -> tuple[NodeWarning, ...]:
        closed = self.rounds.compiler.closed
        return (
            *faults.of_kernel(self._problem, closed, self._bypassing()),
            *(faults.of_missing(self._enforcer.missing) if self.rounds.tables.pods else ()),
            *faults.of_cache(self._cache),
            *faults.of_unknown_pods(self.own.long_unknown()),
            *self.domains.warnings(),
            *faults.of_controllers(self._other_controllers.names),
        )

    def _bypassing(self) -> list[Family]:
        """Return the families of selected pods whose bridged packets bypass the packet filter."""
        return [each for each in self.rounds.tables.families if each not in self._filtered]

    # --- callbacks of the gossip channel ---------------------------------------------------------

    def on_knowledge(self) -> None:
        """Request a round and a new snapshot, because the view of the cluster has changed."""
        self._reconciler.request()
        self._saver.request()

    def on_claim(self, address: str, pod: PodRef, *, has: bool) -> None:
        """Handle the announcement that a pod has just been given an address, or has released it."""
        if address in self._local_pods:
            return
        if has:
            self.clean.lent(address)
            self._stale_flows.taken(address, pod)
            return
        self.clean.left(address)
        if self._may_filter:
            self._stale_flows.ended(address, pod, soon=self.holder(address) is not None)

    def holder(self, address: str) -> PodRef | None:
        """Return the watched pod that has an address."""
        return self.rounds.holder(address)

    # --- the rounds ------------------------------------------------------------------------------

    def _on_api_change(self) -> None:
        self.on_knowledge()
        self._conditions.request_check()
        self._api_changed.notify_all()

    async def _enforce(self) -> None:
        """Run rounds until cancelled.

        If an earlier process has left rules in the kernel, they may be newer than the saved
        snapshot. In that case, wait for the API server before the first round.
        """
        cache = self._cache
        if not cache.is_known or await self._enforcer.has_tables():
            while not cache.is_known:
                await self._api_changed.wait()
            with anyio.move_on_after(SYNC_TIMEOUT_S):
                while not (cache.synced or cache.problem()):
                    with anyio.move_on_after(_QUICK_POLL_S):
                        await self._api_changed.wait()
        await self._reconciler.run(at_once=True)

    async def _reconcile(self) -> None:
        self._urgent.clear()
        if self._attached is None or not self._cache.is_known:
            return
        number, synced = self._requested, self._cache.synced
        if await self._round(self._attached):
            self._done = number
            if synced:
                self.established.set()
            self._finished.notify_all()
            await self._urgent.wait(_PAUSE_S)
        else:
            self._reconciler.request()

    async def _round(self, attached: tuple[Attached, ...]) -> bool:
        """Run one round. Return whether the kernel has accepted the new rules."""
        api = self._cache.take_changes()
        claims, aliases = self._channel.claims.take_changes(api.pods), self._channel.aliases
        if api.policies or api.namespaces:
            self._saver.request(urgent=True)
        refused = self._refusals.current(api.policies)
        host = HostState(
            attached,
            aliases.current(),
            self._node_addresses,
            self._filtered,
            refused,
            self.ranges.possible,
            self.ranges.only_pods,
        )
        closed, has_failed, self._has_failed = self.rounds.compiler.closed, self._has_failed, True
        try:
            await self._enforcer.apply(partial(self.rounds.run, api, claims, host))
        except NftError:  # the enforcer has logged the reason
            if not await self._refusals.search():
                await anyio.sleep(_RETRY_S)
            return False
        finally:
            self.own.after_round(api, claims)
        self._follow_moves()
        self.applied.emit(None if has_failed else self.rounds.changed)
        self._has_failed = False
        await self.domains.intercept()
        for name, policy in self.rounds.compiler.closed.items():
            if name not in closed:
                log.warning("policy not installed", extra=kv(policy=name, reason=policy.problem))
        return True

    @property
    def _may_filter(self) -> bool:
        """False if no policy selects a local pod. Stale conntrack entries are harmless then."""
        return self.rounds.tables.pods > 0 or not self.rounds.has_run

    def _follow_moves(self) -> None:
        """Report to ``_stale_flows`` each address on another host whose pod has changed.

        This detects the reuse of an address even if the gossip about it was lost.
        """
        for address, old, new in self.rounds.take_moves():
            if address in self._local_pods:
                continue
            if old is not None and self._may_filter:
                self._stale_flows.lost(address, old)
            if new is not None:
                self._stale_flows.found(address, new)

    def _namespace_at(self, address: str) -> str:
        pod = self.rounds.pod_at(address)
        key = self._channel.claims.last_attached(address) if pod is None else pod.key
        return key.partition("/")[0]

    def _snapshot(self) -> ClusterSnapshot | None:
        if not self._cache.is_known:
            return None
        claims = self._channel.claims
        return msgspec.structs.replace(
            self._cache.snapshot(),
            announced=dict(claims.watched(has=True)),
            withdrawn=tuple(claims.watched(has=False)),
            outside_peers=self.ranges.outside_peers,
            records=self.ranges.records,
            hosts=self._channel.aliases.current(),
            node_addresses=self._node_addresses,
        )

    # --- other tasks -----------------------------------------------------------------------------

    async def _apply_request(self) -> None:
        """Apply the records of other Nodes, before this node confirms their requests."""
        if self._may_filter:
            await self.next_round()

    async def _poll_bridge(self) -> None:
        """Check whether bridged packets traverse the packet filter, and what nftables lacks."""
        await self._enforcer.probe_missing()
        found = await run_in_thread(bridges.read, self._settings.bridge)
        calls = (True, True) if found is None else (found.nf_call, found.nf_call6)
        if (filtered := tuple(compress(Family, calls))) != self._filtered:
            self._filtered = filtered
            self._reconciler.request()

    def _poll_s(self) -> float:
        return _POLL_S if Family.IPV4 in self._filtered and not self._bypassing() else _QUICK_POLL_S

    async def _refresh(self) -> None:
        """Expire old gossip about addresses, and poll this host's own addresses.

        The poll keeps these addresses current even while they cannot be written to the Node.
        """
        self._update_own_host()
        # Before the first round, restored claims are not yet tied to their pods, and would
        # expire wrongly.
        if self.rounds.has_run:
            self._channel.expire()

    def _update_own_host(self) -> None:
        host = node, _ = self._own_host()
        if node and node != self._node_addresses:
            self._node_addresses = node
            self.on_knowledge()
        self._channel.set_host(host)
