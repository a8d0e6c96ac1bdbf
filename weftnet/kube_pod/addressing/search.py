"""This module finds an address for an annotated pod, and attaches the pod with it.

For each candidate address, the search takes the address's Lease, checks that the IPAM ring has not
allocated the address, and attaches the pod. :mod:`weftnet.kube_pod.addressing.claims` explains the
Leases, and the terms *vacant*, *fixed* and *cooldown*.

Ref: docs/design/cluster.md#taking-an-address.
"""

from __future__ import annotations

import random
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from contextlib import aclosing, suppress
from ipaddress import ip_address
from typing import Final, NamedTuple

import anyio
import anyio.lowlevel

from weftnet.base.address_plan import AddressPlan
from weftnet.base.errors import ClaimConflictError, NoAddressError
from weftnet.base.names import PeerName
from weftnet.containers.records import Attachment
from weftnet.contract.advice import if_gone
from weftnet.ipam.allocator.context import AddressState
from weftnet.ipam.allocator.cooldown import COOLDOWN_S
from weftnet.ipam.rangeset import RangeSet
from weftnet.ipam.service import IpamService
from weftnet.kube_api import store
from weftnet.kube_api.errors import ApiError
from weftnet.kube_api.node_cache import NodeCache
from weftnet.kube_pod.addressing import claims
from weftnet.kube_pod.addressing.annotations import Pod, fixed_address, spellings
from weftnet.kube_pod.addressing.cache import AnnotationCache, Holding
from weftnet.kube_pod.addressing.claims import Claim
from weftnet.kube_pod.addressing.keeper import LeaseKeeper
from weftnet.kube_pod.addressing.owners import Owners

#: Maximum number of addresses that one CNI ADD tries to lease.
_TRIES_MAX: Final = 16
#: Number of attempts in the list's order. Later ones are random, or all nodes would keep colliding.
_ORDERED_TRIES: Final = 3
#: A node allocates its lowest free address, so its pods are expected among this many addresses at
#: the start of each part of the ring that it owns.
_LOWEST: Final = 256
_POLL_S: Final = 0.25
_HOLD_DOWN_MAX_S: Final = 10.0


class Parts(NamedTuple):
    """The parts of a node that a search uses."""

    nodes: NodeCache
    cache: AnnotationCache
    owners: Owners
    keeper: LeaseKeeper
    ipam: IpamService
    plan: AddressPlan
    #: The names of the Nodes by IP address, including the addresses of the Nodes' bridges.
    node_addresses: Mapping[str, Sequence[str]]


class Search:
    """One attempt to attach the pod ``key``. ``pool`` is a list, or the range of a subnet."""

    def __init__(
        self,
        parts: Parts,
        key: str,
        pod: Pod,
        pool: Sequence[int],
        attach: Callable[[int], Awaitable[Attachment]],
    ) -> None:
        self._nodes, self._cache, self._owners = parts.nodes, parts.cache, parts.owners
        self._keeper, self._ipam, self._plan = parts.keeper, parts.ipam, parts.plan
        self._node_addresses = parts.node_addresses
        self._key, self._pod, self._pool, self._attach = key, pod, pool, attach
        self._uid = pod.static_uid or pod.uid
        self._is_listed = not isinstance(pool, range)
        self._rng = random.Random()
        self._tries = 0
        #: Why the last address was refused.
        self._cause = "all its addresses are reserved for other namespaces"
        #: Addresses that are in use without a Lease, each with the text of its refusal.
        self._used: dict[int, str] = {}
        #: Addresses that their owners in the ring have recently freed. The search tries these last,
        #: and then sets this to None.
        self._cooling_down: set[int] | None = set() if len(pool) > 1 else None
        #: Maps each ring owner that has not responded to the pods that the API shows on its Node.
        self._pods_of: dict[int, dict[str, Pod]] = {}

    async def run(self, foreign: RangeSet) -> Attachment:
        """Attach the pod with an address of the pool that is not in the ranges ``foreign``.

        Raises:
            ClaimConflictError: all addresses are taken.
            NoAddressError: too many attempts have failed.
            ApiError: a request has failed.
        """
        async with aclosing(self._candidates(foreign)) as candidates:
            async for addr, before in candidates:
                try:
                    self._check_locally(addr)
                    return await self._take(addr, before)
                except ClaimConflictError as err:
                    self._cause = str(err)
                if self._tries >= _TRIES_MAX:
                    raise NoAddressError(f"{self._tries} addresses were taken; {self._cause}")
        raise ClaimConflictError(self._cause)

    async def _candidates(self, foreign: RangeSet) -> AsyncGenerator[tuple[int, Claim | None]]:
        """Yield candidate addresses with their Leases.

        Free addresses come first, then those in their cooldown, then possibly abandoned ones.
        """
        later: dict[int, Claim | None] = {}
        for batch_index, whole in enumerate(claims.batches(self._pool, self._rng)):
            if batch_index == 1 and self._owners.is_mixed:
                self._note(await self._cache.request_pods(store.pods(self._key.partition("/")[0])))
            batch = [addr for addr in reversed(whole) if addr not in foreign]
            leased = await self._leases_of(batch)
            while batch:
                is_ordered = self._tries < _ORDERED_TRIES
                addr = batch.pop(-1 if is_ordered else self._rng.randrange(len(batch)))
                claim = leased.get(addr)
                if claim is not None and self._is_unavailable(claim):
                    self._cause = self._belongs(claim)
                elif claim is not None and not self._is_free(claim):
                    later[addr] = claim
                else:
                    if addr not in (self._cooling_down or ()):
                        yield addr, claim
                    if addr in (self._cooling_down or ()):  # the attempt may have revealed this
                        later[addr] = claim
            await anyio.lowlevel.checkpoint()
        self._cooling_down = None
        for each in sorted(later.items(), key=lambda each: self._rank(each[1])):
            yield each

    def _rank(self, claim: Claim | None) -> tuple[bool, float]:
        """Return a sort key: vacant Leases oldest first, then held Leases in random order."""
        if claim is not None and claim.node:
            return True, self._rng.random()
        return False, 0.0 if claim is None else claim.since

    async def _leases_of(self, batch: list[int]) -> dict[int, Claim | None]:
        if len(batch) <= 1:
            return {addr: await self._keeper.get(addr) for addr in batch}
        pages = self._keeper.select(claims.around(batch))
        return {claim.addr: claim async for page in pages for claim in page}

    def _is_unavailable(self, claim: Claim) -> bool:
        if not claim.node:
            return claim.excludes(self._key, time.time(), is_asked_for=self._is_listed)
        keeper = self._keeper
        return not (len(self._pool) == 1 or keeper.is_ours(claim) or keeper.may_be_abandoned(claim))

    def _is_free(self, claim: Claim) -> bool:
        if claim.uid == self._uid:  # the pod gets a new sandbox
            return True
        return not claim.node and time.time() - claim.since >= COOLDOWN_S

    def _check_locally(self, addr: int) -> None:
        """Refuse an address that is known to be in use."""
        addresses = spellings(addr, self._plan)
        if addr in self._used:
            raise ClaimConflictError(f"{addresses[0]} {self._used[addr]}")
        if (holding := self._cache.holdings.get(addr)) is not None:
            raise ClaimConflictError(f"{addresses[0]} belongs to the pod {holding.pod}")
        if addr in self._keeper.taking or self._ipam.holder(addr) is not None:
            raise ClaimConflictError(f"{addresses[0]} is in use on {self._nodes.name}")
        if (user := self._owners.state_of(addr).user) is not None:
            raise ClaimConflictError(f"{addresses[0]} is in use on {user or 'another host'}")
        for each in addresses:
            if nodes := self._node_addresses.get(each):
                raise ClaimConflictError(f"{each} is an address of the Node {nodes[-1]}")

    async def _take(self, addr: int, before: Claim | None) -> Attachment:
        """Take the Lease and attach the pod; after a failure, leave the Lease as it was."""
        keeper, taken = self._keeper, None
        self._tries += 1
        keeper.taking[addr] = False
        try:
            before = before and await self._vacant(before)
            # Mark a new Lease as fixed only later, once the pod has really got the address.
            is_kept = before is not None and before.is_fixed and before.pod == self._key
            claim = keeper.claim_for(addr, self._key, self._uid, is_fixed=is_kept)
            if (taken := await keeper.write(claim, before)) is None:
                raise ClaimConflictError(f"{self._text(addr)} has just gone to another pod")
            is_confirmed = await self._check_ring(addr, was_leased=before is not None)
            keeper.update()
            record = await self._attach(addr)
            is_fixed = fixed_address(self._pod, self._plan) == addr
            holding = Holding(record.ident, self._key, self._uid, is_fixed, is_confirmed)
            self._cache.holdings[addr], taken = holding, None
            return record
        finally:
            if taken is not None:
                with anyio.CancelScope(shield=True), suppress(ApiError):
                    await (keeper.delete(taken) if before is None else keeper.write(before, taken))
            del keeper.taking[addr]
            keeper.update()

    async def _vacant(self, claim: Claim) -> Claim | None:
        """Return the Lease in its vacant form. Raises ClaimConflictError if it is unavailable."""
        keeper = self._keeper
        if claim.node and (reason := await keeper.why_held(claim)) is not None:
            if len(self._pool) == 1:  # its holder may be releasing it at this moment
                await anyio.sleep(_POLL_S)
                if (again := await keeper.get(claim.addr)) is None or not again.node:
                    return again and await self._vacant(again)
            raise ClaimConflictError("; ".join(filter(None, (self._belongs(claim), reason))))
        vacant = claim.vacated(time.time()) if claim.node else claim
        if self._is_unavailable(vacant) or (
            claim.pod != self._key and await keeper.is_awaited(claim)
        ):
            if claim.node:
                await keeper.write(vacant, claim)  # start the time for which the address is kept
            raise ClaimConflictError(self._belongs(claim))
        return vacant

    async def _check_ring(self, addr: int, *, was_leased: bool) -> bool:
        """Refuse an address that the ring has allocated.

        Return False if the address's owner in the ring has still to be notified of the Lease.

        If the address must still be claimed through the ring, its entry in ``taking`` stays False.
        """
        owners = self._owners
        with anyio.move_on_after(_HOLD_DOWN_MAX_S):
            while owners.state_of(addr).is_held_down:  # noqa: ASYNC110  rare
                await anyio.sleep(_POLL_S)
        state = owners.state_of(addr)
        if state.is_held_down or state.user is not None:
            raise ClaimConflictError(f"{self._text(addr)} may be in use on another host")
        owner, response = PeerName.from_int(state.owner), None
        if owners.is_reachable(owner) and state.owner not in self._pods_of:
            if not owners.has_leases(owner):
                return True
            response = await owners.query(owner, addr)
        if response is None:
            await self._check_absent_owner(addr, state, was_leased=was_leased)
        else:
            self._used |= dict.fromkeys(response.used, f"is in use on {state.nick}")
            if self._cooling_down is not None and not was_leased:
                self._cooling_down.update(response.resting)
        if addr in self._used or addr in (self._cooling_down or ()):
            cause = self._used.get(addr, "has just been freed")
            raise ClaimConflictError(f"{self._text(addr)} {cause}")
        self._keeper.taking[addr] = response is None or (
            response.is_certain and not owners.is_mixed
        )
        return response is not None

    async def _check_absent_owner(
        self, addr: int, state: AddressState, *, was_leased: bool
    ) -> None:
        """Use the API to find the addresses in use at a ring owner that does not respond.

        The API may not show all of them. If so, also mark as used the first addresses of the
        owner's part of the ring, since the owner allocates these first.
        """
        cache, nodes, peer = self._cache, self._nodes.nodes, str(PeerName.from_int(state.owner))
        node = next((each for each in nodes.values() if each.peer == peer), nodes.get(state.nick))
        node = node and await cache.request_node(node.name)  # the watch may lack its last changes
        if node is not None and set(node.bridge_addresses) & set(spellings(addr, self._plan)):
            self._used[addr] = f"is an address of the Node {node.name}"
        if state.owner not in self._pods_of:
            found = {} if node is None else await cache.request_pods(store.pods_on(node.name))
            self._pods_of[state.owner] = found
            self._note(found)
        for each in spellings(addr, self._plan):
            self._note(await cache.request_pods(store.pods(fields=f"status.podIP={each}")))
        is_unreported = any(not pod.address for pod in self._pods_of[state.owner].values())
        if node is None:
            count = 0 if was_leased else _LOWEST
        elif node.peer == peer and node.bridge_addresses:  # Weave Net omits these addresses
            count = _LOWEST if is_unreported and not (was_leased or cache.is_reserved(addr)) else 0
        elif (is_unreported and state.piece.size > 1) or node.is_ready:
            count = _LOWEST
        else:  # the Node does not show its bridge's address, which is the first that it allocated
            count = 2 if state.piece.size > 1 and not was_leased else 0
        cause = (
            f"may be in use on {state.nick or peer}, which is unreachable; check that its pod of "
            f"weave-net runs; {if_gone('delete its Node')}"
        )
        self._used = dict.fromkeys(range(*state.piece)[:count], cause) | self._used

    def _note(self, pods: dict[str, Pod]) -> None:
        """Note the addresses that the API shows at other pods."""
        for key, pod in pods.items():
            with suppress(ValueError):
                if key != self._key and (
                    ring_address := self._plan.ring_address(ip_address(pod.address))
                ):
                    self._used[int(ring_address)] = f"belongs to the pod {key}"

    def _text(self, addr: int) -> str:
        return spellings(addr, self._plan)[0]

    def _belongs(self, claim: Claim) -> str:
        return f"{self._text(claim.addr)} belongs to the pod {claim.pod}"
