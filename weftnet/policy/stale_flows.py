"""Deletes the conntrack entries of a pod's address, so that the next pod does not inherit them.

Established connections bypass the policy rules. A new pod with a reused address could therefore
continue the connections of the former pod.

To find the entries of one address, the kernel must walk its whole conntrack table. That is too slow
to do whenever a pod starts. IPAM waits for a while before it reuses a freed address, and the
entries are deleted in batches during that time. The BPF flow cache needs no separate cleanup,
because it follows conntrack.

Ref: docs/reference/policy.md#reused-addresses.
"""

from __future__ import annotations

import logging
import math
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Collection
from functools import partial
from typing import Final

import anyio

from weftnet.base.ip import unpack
from weftnet.base.log import kv
from weftnet.base.threads import run_in_thread
from weftnet.base.trigger import Trigger
from weftnet.linux.packet_filter.conntrack import delete_address_flows, flow_addresses
from weftnet.policy.knowledge.pod_addresses import PodRef
from weftnet.policy.rules.addresses import Range, is_within, number_of
from weftnet.policy.rules.fields import subtract

log = logging.getLogger(__name__)


#: Maximum delay of a deletion. IPAM waits longer than this before it reuses a freed address.
BATCH_S: Final = 20.0
#: The pause after a walk of the conntrack table, as a multiple of the walk's CPU time. The urgent
#: factor applies if an address already belongs to a new pod.
_PAUSE_FACTOR, _URGENT_PAUSE_FACTOR = 200, 4
_KEPT_MAX: Final = 1 << 14


class StaleFlows:
    """Schedules the deletion of conntrack entries for the addresses of pods that have ended."""

    def __init__(self) -> None:
        #: Address → its former pod, whose conntrack entries may still exist.
        self._former = OrderedDict[str, PodRef]()
        self._pending: set[str] = set()
        self._due_at = math.inf
        self._walked_at = self._cost_s = 0.0
        self._changed = Trigger()
        self._walking = anyio.Lock()

    def lost(self, address: str, pod: PodRef) -> None:
        """Remember the pod that was last known at an address, but do not delete its entries yet.

        The pod may still be running: this node may merely have stopped watching it.
        """
        self._former[address] = pod
        if len(self._former) > _KEPT_MAX:
            self._former.popitem(last=False)

    def ended(self, address: str, pod: PodRef, *, soon: bool) -> None:
        """Schedule the deletion of the entries of a pod that has released an address.

        They are deleted within BATCH_S, or with ``soon`` after the usual pause between two walks.
        """
        self.lost(address, pod)
        self._schedule(address, anyio.current_time() + BATCH_S)
        if soon or len(self._pending) > _KEPT_MAX:
            self._schedule(address, self._walked_at + self._cost_s * _PAUSE_FACTOR)

    def taken(self, address: str, pod: PodRef) -> None:
        """Note that a pod has got an address. If another pod had it, delete its entries soon."""
        if (former := self._former.pop(address, None)) is None:
            return
        if former.is_same(pod):
            self._pending.discard(address)
        else:
            self._schedule(address, self._walked_at + self._cost_s * _URGENT_PAUSE_FACTOR)

    def found(self, address: str, pod: PodRef) -> None:
        """Call :meth:`taken` for a pod that is shown at an address, unless it has just released it.

        The API server may still show an address after the pod's node has withdrawn it.
        """
        if not (address in self._pending and pod.is_same(self._former.get(address, pod))):
            self.taken(address, pod)

    def is_pending(self, address: str) -> bool:
        """Return whether the connections of an address are about to be deleted."""
        return address in self._pending

    async def delete(self, addresses: Collection[str]) -> None:
        """Delete the connections of these addresses now."""
        async with self._walking:
            await self._walk(addresses)

    async def run(self, wait_applied: Callable[[], Awaitable[None]]) -> None:
        """Delete the scheduled entries in batches, until cancelled.

        Before each batch, ``wait_applied`` waits until the rules no longer allow the former pods.
        """
        try:
            while True:
                while (wait_s := self._due_at - anyio.current_time()) > 0:
                    await self._changed.wait(wait_s)
                self._due_at, batch = math.inf, set(self._pending)
                await wait_applied()
                async with self._walking:
                    await self._walk(batch & self._pending)
        finally:
            if self._pending:  # the next process would not know about these addresses
                delete_address_flows(self._pending)

    async def _walk(self, addresses: Collection[str]) -> None:
        for each in addresses:
            self._pending.discard(each)
            self._former.pop(each, None)
        if addresses:
            try:
                _, self._cost_s = await _timed(partial(delete_address_flows, addresses))
            except Exception:
                for each in addresses:
                    self._schedule(each, anyio.current_time())
                raise
            self._walked_at = anyio.current_time()

    def _schedule(self, address: str, at: float) -> None:
        self._pending.add(address)
        if at < self._due_at:
            self._due_at = at
            self._changed.set()


class CleanAddresses:
    """The set of this node's addresses that are known to have no conntrack entries.

    An address is in the set if it had no entries at the last scan of the conntrack table, and no
    container has used it since. A pod that gets such an address can start without a deletion.
    """

    def __init__(self) -> None:
        self._owned: tuple[Range, ...] = ()
        self._scanned: tuple[Range, ...] = ()
        self._seen: set[str] = set()
        #: Address → the time at which a container released it; infinity while a remote pod has it.
        self._left: dict[str, float] = {}
        self._changed = Trigger()

    def __contains__(self, address: str) -> bool:
        is_used = address in self._seen or address in self._left
        return not is_used and is_within(number_of(address), self._scanned)

    def set_owned(self, ranges: tuple[Range, ...]) -> None:
        """Set the ranges from which this node allocates."""
        self._scanned = tuple(subtract(self._scanned, list(subtract(self._scanned, ranges))))
        self._owned = ranges
        if self._scanned != ranges:
            self._changed.set()

    def lent(self, address: str) -> None:
        """Note that a pod of another host has one of this node's addresses, as by an annotation."""
        if is_within(number_of(address), self._owned):
            self._left[address] = math.inf

    def left(self, address: str) -> None:
        """Note that a container of any host has released an address."""
        if is_within(number_of(address), self._owned):
            self._left[address] = anyio.current_time()
            self._changed.set()

    async def run(self) -> None:
        """Scan the conntrack table after each change, until cancelled."""
        while True:
            await self._changed.wait()
            if self._scanned == self._owned:
                # Wait for the next batch, which deletes the entries of freed addresses. Such an
                # address is then clean, unless other hosts keep sending to it.
                await anyio.sleep(BATCH_S + 1)
            self._changed.clear()
            owned, settled = self._owned, anyio.current_time() - BATCH_S
            try:
                self._seen, cost_s = await _timed(partial(_with_flows, owned))
            except OSError as err:
                log.debug("connection tracking entries not listed", extra=kv(err=str(err)))
                continue
            self._left = {each: at for each, at in self._left.items() if at > settled}
            self._scanned = owned
            self.set_owned(self._owned)
            if any(map(math.isfinite, self._left.values())):
                self._changed.set()
            await anyio.sleep(cost_s * _PAUSE_FACTOR)


def _with_flows(ranges: tuple[Range, ...]) -> set[str]:
    """Return the addresses in these ranges that have conntrack entries. Blocks."""
    return {each for each in map(unpack, flow_addresses()) if is_within(number_of(each), ranges)}


async def _timed[T](work: Callable[[], T]) -> tuple[T, float]:
    """Run a function in a worker thread; return its result and its CPU time."""

    def run() -> tuple[T, float]:
        begun_s = time.thread_time()
        return work(), time.thread_time() - begun_s

    return await run_in_thread(run)
