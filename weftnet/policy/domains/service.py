"""The service that enforces ``domainNames`` rules on one node, by reading pods' DNS responses.

    kernel's queue ─▶ reader ─▶ learned addresses ─▶ journal ─▶ a round of the policy service
           ▲                                                                  │
           └──────────────────────── the response passes ◀────────────────────┘

The kernel diverts DNS responses to a netfilter queue. The reader extracts their addresses, which
are saved in the journal file. A *round*, one pass of the policy service's main loop, then adds them
to nftables sets. Only after that is the response passed on, so the pod's first packet to such an
address is allowed.

While no local pod has a rule with domain names, nothing is diverted, watched or saved.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Awaitable, Callable, Collection, Iterator
from contextlib import suppress
from http import HTTPStatus
from typing import Final

import anyio
import msgspec

from weftnet.base.ip import Family, pack, unpack
from weftnet.base.log import kv
from weftnet.base.readiness import readiness_of
from weftnet.base.reconciler import Reconciler, keep_running
from weftnet.base.threads import run_in_thread
from weftnet.base.trigger import Trigger
from weftnet.base.user_namespace import in_user_namespace
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.host.firewall.ruleset import DIVERSION_TABLE
from weftnet.kube_api.api import Api
from weftnet.kube_api.store import ApiSource, ApiStore
from weftnet.kube_api.watching import reflect
from weftnet.linux.packet_filter.conntrack import flow_ends
from weftnet.linux.packet_filter.nft import ask_kernel
from weftnet.linux.packet_filter.nft_counters import list_counters, read_packets
from weftnet.linux.packet_filter.table_watch import delete_tables
from weftnet.linux.packet_filter.tables import name_in
from weftnet.policy.domains import resolvers
from weftnet.policy.domains.interception import (
    HEARTBEAT_S,
    QUEUE,
    UNREAD,
    Diverted,
    Interception,
)
from weftnet.policy.domains.journal import Journal
from weftnet.policy.domains.learned import LearnedAddresses
from weftnet.policy.domains.reader import HOLD_S, ResponseReader
from weftnet.policy.domains.resolvers import NAMESPACE, Resolvers, find_resolvers
from weftnet.policy.domains.sets import DomainSets
from weftnet.policy.kernel.layout import NAME, ROUTED
from weftnet.policy.kernel.matches import USED_SET
from weftnet.policy.rules.model import Resolved
from weftnet.policy.status import DomainCounts

log = logging.getLogger(__name__)

#: Interval at which extended lifetimes of addresses are saved, and a failed diversion is retried.
_RETRY_S: Final = 5.0
#: Interval at which the service checks which addresses are in use, and expires the others. It must
#: be shorter than the timeout of the kernel's set of recently used addresses.
SWEEP_S: Final = 30.0
_DNS_PORT: Final = 53
#: How long the first pod with a ``domainNames`` rule waits for the list of DNS servers.
_FIRST_LIST_S: Final = 2.0


class ResolverCache:
    """The DNS servers whose responses are trusted. They are watched only once a pod needs them.

    The servers ``saved`` by the last run are used until the API server has listed the current ones.
    ``on_change`` is called when :attr:`current` or :attr:`is_awaited` has changed.
    """

    def __init__(
        self, api: Api, configured: Collection[str], saved: Resolvers, on_change: Callable[[], None]
    ) -> None:
        self._api = api
        self._configured = configured
        self._on_change = on_change
        self._services = ApiStore(ApiSource(resolvers.SERVICES), resolvers.read_service)
        self._slices = ApiStore(ApiSource(resolvers.SLICES), resolvers.read_slice)
        self._needed = anyio.Event()
        self._synced = anyio.Event()
        fixed = find_resolvers((), (), configured)
        self.current = Resolvers(
            saved.backends, fixed.configured, saved.node_local | fixed.node_local
        )
        self._announced = self.current, self.is_awaited

    async def run(self) -> None:
        """Wait for the first call of :meth:`require`, then watch the API until cancelled."""
        await self._needed.wait()
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(reflect, self._api, self._services, self._update)
            tasks.start_soon(reflect, self._api, self._slices, self._update)

    async def require(self) -> None:
        """Begin to watch. If no resolvers were saved, the first call waits briefly for them."""
        if not self._needed.is_set():
            self._needed.set()
            with anyio.move_on_after(0 if self.current.backends else _FIRST_LIST_S):
                await self._synced.wait()

    @property
    def is_awaited(self) -> bool:
        """True while no resolvers of the cluster are known, and their lists may still arrive."""
        return not (self.current.backends or self._synced.is_set() or self.is_forbidden)

    @property
    def is_forbidden(self) -> bool:
        """True while this service account may not list the Services or EndpointSlices."""
        return HTTPStatus.FORBIDDEN in (self._services.failure_status, self._slices.failure_status)

    def problem(self) -> str:
        """Return why the resolvers may be stale; "" if they are not."""
        return self._services.problem or self._slices.problem

    def _update(self) -> None:
        if self._services.synced and self._slices.synced:
            self._synced.set()
            services, slices = self._services.items.values(), self._slices.items.values()
            self.current = find_resolvers(services, slices, self._configured)
        if (self.current, self.is_awaited) != self._announced:
            self._announced = self.current, self.is_awaited
            self._on_change()


def read_usage(pods: Collection[str], learned: Collection[str]) -> set[tuple[str, str]]:
    """Return the (pod address, learned address) pairs that are in use, and possibly other pairs.

    There are two sources. The ``domainNames`` rules record each new connection in an nftables set.
    Conntrack has the connections that have been open for longer. These count because a client may
    later reconnect to the same address without a new DNS query.

    Raises:
        OSError: the kernel refused.
    """
    pairs = flow_ends(set(map(pack, pods)), map(pack, learned))
    for family in Family:
        with suppress(FileNotFoundError):  # no rule for this family has domain names
            keys, length = read_packets(ROUTED, NAME, name_in(family, USED_SET)), family.bits // 8
            pairs.update((key[:length], key[length:]) for key in keys)
    return {(unpack(pod), unpack(address)) for pod, address in pairs}


class Enforcement(msgspec.Struct, frozen=True):
    """What this service needs of the policy service.

    ``request`` asks for a round, and ``enforce`` also waits for it. ``namespace_at`` returns the
    namespace of the pod that has an address, "" if none has it.
    """

    request: Callable[[], None]
    enforce: Callable[[], Awaitable[None]]
    namespace_at: Callable[[str], str]


class DomainService:
    """Allows pods to reach the addresses that they have resolved. The constructor reads a file.

    Each round of the policy service updates ``sets`` while it computes the tables. It calls
    :meth:`divert` before it installs the tables, and :meth:`intercept` afterwards. ``resolvers``
    are the addresses of DNS servers to trust in addition to the cluster's. An address stays allowed
    for ``minimum_s`` after its last use.
    """

    def __init__(
        self,
        api: Api,
        journal: Journal,
        resolvers: Collection[str],
        policy: Enforcement,
        minimum_s: float,
    ) -> None:
        self._policy = policy
        self._journal = journal
        saved, entries = self._journal.load()
        self._resolvers = ResolverCache(api, resolvers, saved, policy.request)
        self._learned = LearnedAddresses(entries, time.monotonic(), minimum_s)
        self.sets = DomainSets(self._learned)
        self._reader = ResponseReader(self._learned, policy.namespace_at)
        self._interception: Interception | None = None
        #: What the tables divert. None means unknown: an earlier process may have left tables.
        self._diverted: Diverted | None = None
        #: Held while the tables are changed, opened or closed.
        self._changing = anyio.Lock()
        self._opened = Trigger()
        self._checks = Reconciler("check the diversion of DNS responses", self._check)
        self._commits = Reconciler("allow the addresses of domain names", self._commit)
        self._over_limit = 0
        self._problem = ""

    async def run(self) -> None:
        """Read DNS responses until cancelled."""
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self._resolvers.run)
            tasks.start_soon(keep_running, "read DNS responses", self._serve)
            tasks.start_soon(self._checks.run)
            tasks.start_soon(self._commits.run)
            tasks.start_soon(
                Reconciler("follow the resolvers", self._retry, interval_s=_RETRY_S).run
            )
            await Reconciler("expire learned addresses", self._sweep, interval_s=SWEEP_S).run()

    # --- called by the policy service in each round ----------------------------------------------

    async def intercept(self) -> None:
        """Wait briefly for the resolvers if they are needed, and divert their responses."""
        if self.sets.pods:
            await self._resolvers.require()
        await self.divert(False)

    async def divert(self, may_be_damaged: bool) -> None:
        """Divert the DNS responses to the pods that need it. A failure becomes a warning."""
        if self._wanted() == self._diverted and not (self._problem or may_be_damaged):
            return
        async with self._changing:
            wanted = self._diverted = self._wanted()
            self._reader.keep(wanted.pods)
            try:
                if wanted.pods and self._interception is None:
                    self._interception = await run_in_thread(Interception)
                    self._opened.set()
                if (interception := self._interception) is None:  # _serve may clear the attribute
                    await run_in_thread(delete_tables, DIVERSION_TABLE)
                else:
                    await run_in_thread(interception.divert, wanted)
                    await self._repair(interception)
            except OSError as err:
                if (problem := err.strerror or str(err)) != self._problem:
                    log.error("cannot divert DNS responses", extra=kv(err=problem))
                self._problem = problem
            else:
                self._problem = ""

    def _wanted(self) -> Diverted:
        if not self.sets.pods:
            return Diverted()
        ports = frozenset([_DNS_PORT] if self._resolvers.is_awaited else [])
        return Diverted(self.sets.pods, self._resolvers.current.all, self.sets.patterns, ports)

    async def _repair(self, interception: Interception) -> None:
        if await run_in_thread(interception.repair):
            self._reader.keep(())  # forget all TCP streams, since segments may have passed unread

    # --- status and queries ----------------------------------------------------------------------

    def resolved(self) -> Resolved:
        """Return what the pods under rules with domain names have resolved."""
        with self.sets.lock:
            return {pod: self._learned.names_of(pod) for pod in self.sets.pods}

    def counts(self) -> DomainCounts:
        """Return the numbers for metrics."""
        with self.sets.lock:
            entries, evicted = len(self._learned), self._learned.evicted
        read, late = self._reader.read, self._reader.late
        return DomainCounts(
            entries, evicted, read, self._over_limit + self._reader.over_limit, late
        )

    async def read_counter(self) -> None:
        """Read the nftables counter of DNS responses that were dropped for exceeding a rate limit.

        Raises:
            NftError: the counter cannot be listed.
        """
        if self._interception is not None:
            tables = self._interception.families
            found = [await ask_kernel(list_counters, each.nft, DIVERSION_TABLE) for each in tables]
            self._over_limit = sum(each.get(UNREAD, 0) for each in found)

    def warnings(self) -> Iterator[NodeWarning]:
        """Yield warnings that say why ``domainNames`` rules may fail to allow new addresses."""
        if not self.sets.pods:
            return
        # In a user namespace, the kernel may drop a queued packet that was rewritten to a
        # TCP reset.
        if in_user_namespace():
            text = "in a user namespace, DNS over TCP may time out where domainNames would reset it"
            yield NodeWarning(WarningCode.USER_NAMESPACE, text, subject="domainNames")
        known = self._resolvers.current
        if self._problem:
            text = f"cannot divert DNS responses to netfilter queue {QUEUE}: {self._problem}"
            remedy = "use Linux 5.12 or newer with nfnetlink_queue and nft_queue"
        elif problem := self._resolvers.problem():
            text = f"changes of the cluster's DNS servers do not arrive: {problem}"
            remedy = "check that this node reaches the API server"
            if self._resolvers.is_forbidden:
                remedy = (
                    f"let the account list and watch services and endpointslices in {NAMESPACE}"
                )
        elif not (known.backends or known.configured):
            text = f"the Service {NAMESPACE}/kube-dns is missing, or has no endpoints"
            remedy = "name the cluster's DNS servers in POLICY_RESOLVERS"
        else:
            return
        yield NodeWarning(
            WarningCode.POLICY_DOMAIN_NAMES, f"rules with domainNames may not match: {text}", remedy
        )

    # --- tasks -----------------------------------------------------------------------------------

    async def _serve(self) -> None:
        """Read the queue for as long as responses are diverted to it."""
        while True:
            await self._opened.wait()
            interception = self._interception
            assert interception is not None
            try:
                while self._interception is interception:
                    await self._read(interception)
                    async with self._changing:
                        if self._diverted == Diverted():
                            self._reader.add(interception.queue.packets(), 0)
                            self._reader.release()
                            interception.queue.decide(self._reader.take_verdicts())
                            self._interception = None
                            interception.close()
                            await run_in_thread(delete_tables, DIVERSION_TABLE)
            except Exception:
                self._reader.release()
                self._reader.take_verdicts()  # discard them: closing the queue drops the packets
                self._diverted = None
                self._policy.request()  # the round opens another queue
                raise
            finally:  # if cancelled, the tables stay for the next process
                self._interception = None
                interception.close()

    async def _read(self, interception: Interception) -> None:
        reader, queue, beat_at = self._reader, interception.queue, 0.0
        with readiness_of(queue.fileno()) as readiness:
            while self._diverted != Diverted():
                reader.resolvers = self._resolvers.current
                if (now := time.monotonic()) >= beat_at:
                    interception.beat()
                    self._checks.request()
                    beat_at = now + HEARTBEAT_S
                reader.add(queue.packets(), now)
                with self.sets.lock:
                    if reader.take_turn(now):
                        self._commits.request()
                queue.decide(reader.take_verdicts())
                if reader.is_busy:  # leave half of the time to all other tasks
                    await anyio.sleep(time.monotonic() - now)
                else:
                    with anyio.move_on_after(beat_at - now):
                        await anyio.wait_readable(readiness.fileno())

    async def _check(self) -> None:
        """Restore the tables after a flush or a reload of the host's ruleset."""
        if self._interception is not None:
            try:
                await self._repair(self._interception)
            except OSError as err:
                self._problem = err.strerror or str(err)

    async def _commit(self) -> None:
        """Save the learned addresses, wait until the kernel allows them, and pass the responses."""
        number, is_awaited = self._reader.begin_commit(), self._reader.has_pending
        await self._save()
        if not is_awaited:
            return
        with anyio.move_on_after(HOLD_S) as waiting:
            await self._policy.enforce()
            self._reader.end_commit(number)
        if waiting.cancelled_caught:
            self._commits.request()
        elif self._interception is not None:
            self._interception.queue.decide(self._reader.take_verdicts())

    async def _save(self) -> None:
        resolvers = self._resolvers.current
        with self.sets.lock:
            entries = self._learned.take_unsaved()
            if is_whole := self._journal.needs_rewrite(resolvers, len(self._learned)):
                entries = list(self._learned)
        if entries or is_whole:
            header = resolvers if is_whole else None
            await run_in_thread(self._journal.write, entries, header)

    async def _retry(self) -> None:
        if self.sets.pods:
            self._commits.request()
        # Request the round that updates the diversion. If the API server refuses to list the
        # resolvers, no other event would request it.
        if self._problem or self._diverted not in (None, self._wanted()):
            self._policy.request()

    async def _sweep(self) -> None:
        """Extend the lifetime of the addresses that pods are using, and then expire the others."""
        with self.sets.lock:
            targets = self._learned.targets()
        used = set[tuple[str, str]]()
        try:
            if targets:
                used = await run_in_thread(read_usage, self.sets.pods, targets)
        except OSError as err:
            log.warning("cannot read which learned addresses are used", extra=kv(err=str(err)))
        with self.sets.lock:
            self._learned.note_use(used, time.monotonic())
            has_expired = self._learned.expire(time.monotonic())
        if has_expired:
            self._commits.request()
            self._policy.request()
