"""Decides which addresses the host's bridges should have.

All I/O goes through the methods of an :class:`Environment`. Terms:

- A *ring address* is the IPv4 address under which IPAM records an address of either family.
- The *mapped* address of a ring address is the corresponding address in the overlay's IPv6 prefix.
- An *exposed* address is on the node's bridge, and connects the host to the overlay. To *hide* it
  is to remove it. A ring address and its mapped address are exposed and hidden together.
- An exposed address is *open* if the user has asked the host to route into its subnet. Any other is
  a *closed gateway*. The settings list the open addresses, so an address without an entry is
  closed. Hiding an address that containers route through only closes it.
- A *retained* ring address was hidden while an attach may have chosen it as its gateway. If a new
  container got that address, it would receive the other's outbound packets. So the address stays
  allocated, under a separate ident (the name under which IPAM records an allocation). It is freed
  if no container routes through it, and otherwise returns as a closed gateway.
- A *gateway* is an address on a bridge that the user created. The node restores it for as long as
  that bridge has containers.
- A *round* is one run of the ``reconcile_*`` methods.

An address is first recorded in the allocator, then added to the bridge, and then given its packet
filter rules. A closed gateway gets its rules before it is added. On removal, the allocator's record
goes last. So after a crash at any step, the next start finds the record and restores the address.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from errno import EACCES
from ipaddress import IPv4Address, IPv4Interface, IPv4Network, ip_interface
from typing import Final

import msgspec

from weftnet.base.errors import (
    AllocationError,
    ClaimConflictError,
    ConfigError,
    NetlinkError,
    NftError,
    NotHeldError,
    RequestCancelledError,
    WeftError,
)
from weftnet.base.ip import Family, Interface
from weftnet.base.log import kv
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.host.address_spec import Access, AddressSpec, FixedAddress, FromSubnet, check_length
from weftnet.host.addresses.environment import Environment, Use
from weftnet.host.bridge import BridgeState
from weftnet.host.firewall.ports import Ports
from weftnet.ipam.idents import EXPOSE_IDENT, GATEWAY_IDENT, expose_ident
from weftnet.ipam.mapping import AddressMapping, ring_address_of
from weftnet.linux.errors import BridgeMissingError

log = logging.getLogger(__name__)

#: Key of the setting that maps each open address to whether it is masqueraded. It also stores the
#: IPv6 addresses that are not mapped addresses, of which the allocator has no record.
_EXPOSED: Final = "exposed"
#: Key of the setting that is "1" once ``_EXPOSED`` lists all open addresses. Without this
#: setting all addresses are open, as they are in Weave Net, and the list may lack some.
_IS_LISTED: Final = "exposed-complete"
#: Keys of the settings that list the gateways as ``<bridge>=<address>``, by IP version. The stored
#: format has one for each version, so the first must hold only IPv4.
_GATEWAYS: Final = {4: "gateways", 6: "gateways6"}
SETTINGS: Final = (_EXPOSED, _IS_LISTED, *_GATEWAYS.values())

#: How long to wait for a replacement after a peer has refused an address of the bridge.
_REPLACE_S: Final = 60.0


class AddressCore:
    """The desired addresses of all bridges; ``own`` is the node's bridge.

    ``mapping`` is None if allocation is off. ``unknown`` are addresses of the bridge that are
    outside the range and have no record. With ``is_routable``, as on Kubernetes, the gateways that
    the node makes by itself are open. Run :meth:`start` first. After that, run each request
    inside :meth:`Environment.exclusive`; others run only while it awaits ``unlocked``.

    A request's ``access`` is None if the node itself needs the address as a gateway. Such a request
    neither opens nor closes an address that is exposed already.
    """

    def __init__(
        self,
        own: str,
        env: Environment,
        mapping: AddressMapping | None,
        unknown: Iterable[Interface] = (),
        is_routable: bool = False,
    ) -> None:
        self.own, self._env = own, env
        self._is_routable = is_routable
        self._allocates = mapping is not None
        self._mapping = mapping or AddressMapping()
        #: Observations, which may be set at any time: the host's containers, and the node's bridge
        #: at its last check. None means unknown.
        self.ports: Ports | None = None
        self.last_seen: BridgeState | None = None
        #: For each attach in progress, the ring addresses that were released since it began. The
        #: attach may have chosen one of them as its gateway, so they are retained until it ends.
        #: Attaches that begin later do not count, so even a busy node frees them eventually.
        self.attaches: dict[object, set[IPv4Address]] = {}
        #: Whether each exposed address is masqueraded, in the order of exposure.
        self.exposed: dict[Interface, bool] = {}
        #: For each bridge, the addresses that need rules, and whether each is masqueraded.
        self.routed = {own: self.exposed}
        #: The exposed addresses whose rules have been applied.
        self.ready: set[Interface] = set()
        self.stored_exposed: dict[Interface, bool] = {}
        #: Until ``stored_exposed`` lists all open addresses, these are the only closed ones.
        self._found_closed: Collection[Interface] | None = ()
        #: The interface index of the bridge that was last restored.
        self._index = 0
        self._refused: set[IPv4Interface] = set()
        self._unknown = set(unknown)
        #: Addresses from a former allocation range, in subnets that containers still use.
        self._outdated: set[Interface] = set()
        self._may_have_retained = True
        #: The result of :meth:`_served` in the last round; None before the first.
        self._last_served: dict[str, set[int]] | None = None
        self._gateways: set[tuple[str, Interface]] = set()
        self._stored_gateways: set[tuple[str, Interface]] = set()

    def start(
        self,
        settings: Mapping[str, str],
        present: Mapping[Interface, bool | None],
        closed: Collection[Interface] = (),
    ) -> None:
        """Load the settings, and treat the ``present`` addresses as exposed to keep their rules.

        ``present`` maps each address to whether it is masqueraded. For None, the settings decide.
        ``closed`` are those that the previous process's rules list as closed gateways.
        """
        self._found_closed = None if settings.get(_IS_LISTED) else {*map(self._key, closed)}
        for word in " ".join(settings.get(name, "") for name in _GATEWAYS.values()).split():
            bridge, _, address = word.partition("=")
            with suppress(ValueError):  # Skip a damaged entry. It is found again on its bridge.
                self._stored_gateways.add((bridge, ip_interface(address)))
        self._gateways |= self._stored_gateways
        try:
            stored = msgspec.json.decode(settings.get(_EXPOSED) or "{}", type=dict[str, bool])
            self.stored_exposed = {ip_interface(key): value for key, value in stored.items()}
        except (msgspec.DecodeError, ValueError) as err:
            log.warning("cannot read the exposed addresses", extra=kv(err=err))
        for each, masquerade in present.items():
            recorded = self.stored_exposed.get(self._key(each), True)
            is_known = masquerade is not None and self.is_open(self.own, each)
            self.exposed[each] = bool(masquerade) if is_known else recorded

    def is_open(self, bridge: str, address: Interface) -> bool:
        """Return whether the host routes from other networks into the subnet of an address."""
        if bridge != self.own:  # An address that the node has not added is the user's own choice.
            return self._is_routable or (bridge, address) not in self._gateways
        if self._found_closed is not None:
            return self._key(address) not in self._found_closed
        return self._key(address) in self.stored_exposed

    # Requests ------------------------------------------------------------------------------------

    async def expose(self, specs: Iterable[AddressSpec], access: Access | None) -> list[Interface]:
        """Record and expose an address for each of ``specs``; return them in all families."""
        done: list[Interface] = []
        for spec in specs:
            if isinstance(spec, FromSubnet):
                ring_address = await self.allocate(self.own, self._subnet(spec), None, access)
                done += self._mapping.addresses(ring_address)
                continue
            known = (*self.exposed, *(await self._env.lookup(EXPOSE_IDENT)))
            for each in self._mapping.addresses(spec.address):
                check_length(each, known)
                done.append(each)
            await self.claim(spec.address, access)
        return done

    async def allocate(
        self,
        bridge: str,
        subnet: IPv4Network,
        timeout_s: float | None,
        access: Access | None = None,
        pool: IPv4Network | None = None,
    ) -> IPv4Interface:
        """Allocate a ring address in ``subnet``, add it to a bridge, and return it.

        A new address of the node's bridge comes from ``pool``, which is a part of the subnet.
        """
        if bridge != self.own:
            ident = expose_ident(bridge)
            gateway = await self._env.unlocked(self._env.allocate(ident, subnet, timeout_s))
            await self.add(bridge, gateway)
            return gateway
        await self._list_open()
        held = await self.reclaim(subnet)
        if pool and pool != subnet and not await self._held_for(subnet):
            found = await self._env.unlocked(self._env.allocate(EXPOSE_IDENT, pool, timeout_s))
            # The address is restored with the prefix length of its record, so use the subnet's.
            # A request that has waited at the same time may have done that already.
            if not self._is_exposed(found.ip):
                await self._env.release(EXPOSE_IDENT, found.ip)
                if not await self._held_for(subnet):
                    await self._env.claim(IPv4Interface((found.ip, subnet.prefixlen)))
        known = await self._held_for(subnet)
        ring_address = known or await self._env.unlocked(
            self._env.allocate(EXPOSE_IDENT, subnet, timeout_s)
        )
        await self._expose_recorded(ring_address, access, held)
        return ring_address

    async def claim(
        self, address: Interface, access: Access | None, confirmed: bool = False
    ) -> None:
        """Record and expose a specific address."""
        await self._list_open()
        if self._allocates and (ring_address := self._mapping.ring_address(address)):
            held = await self.reclaim(IPv4Network(ring_address.ip))
            await self._env.unlocked(self._env.claim(ring_address, confirmed))
            await self._expose_recorded(address, access, held)
        else:
            await self._expose(address, access)

    async def add(self, bridge: str, address: Interface, access: Access | None = None) -> None:
        """Give a bridge an address without the allocator."""
        if bridge == self.own:
            await self._list_open()
            await self._expose(address, access)
            return
        for each in self._mapping.addresses(address):
            await self._env.add(bridge, each)
            self._gateways.add((bridge, each))
            await self.route(bridge, each)

    async def route(self, bridge: str, address: Interface) -> None:
        """Apply the rules for an address that was seen on a bridge."""
        if bridge != self.own:
            self.routed.setdefault(bridge, {})[address] = True
            await self._env.apply_rules(bridge)
        elif address in self.exposed:
            await self._apply_rules()
        # An address that is no longer on the bridge was hidden meanwhile, and may be free again.
        elif await self._is_present(address):
            await self.add(bridge, address)

    async def hide(self, specs: Iterable[AddressSpec]) -> list[Interface]:
        """Undo :meth:`expose`; return the hidden addresses."""
        gone: list[Interface] = []
        for spec in specs:
            for address in await self._matching(spec):
                if address not in gone:
                    gone += self._with_siblings(address)
                    await self.hide_address(address)
        return gone

    async def matching(self, specs: Iterable[AddressSpec]) -> set[Interface]:
        """Return the addresses that :meth:`hide` would hide."""
        found = [address for spec in specs for address in await self._matching(spec)]
        return {each for address in found for each in self._with_siblings(address)}

    async def hide_address(self, address: Interface) -> None:
        """Remove an address together with its mapped address, its rules and its record.

        If containers route through the address, only close it.
        """
        await self._list_open()
        siblings, ring_address = self._with_siblings(address), self._ring_ip(address)
        if address in self.exposed and ring_address and await self._is_used(ring_address):
            await self._expose(address, Access.CLOSED)
        else:
            await self._store({}, self._key(address), *siblings)
            await self._withdraw(siblings, address)

    async def reclaim(self, subnet: IPv4Network) -> set[IPv4Address]:
        """Reassign the retained ring address of ``subnet`` to the bridge. A /32 names one address.

        Do nothing if the bridge already holds an address for that subnet.

        Return the ring addresses that the bridge held before.
        """

        def fits(record: IPv4Interface) -> bool:
            return subnet in (record.network, IPv4Network(record.ip))

        held = await self._env.lookup(EXPOSE_IDENT)
        retained = [*filter(fits, await self._env.lookup(GATEWAY_IDENT))]
        if retained and not any(map(fits, held)):
            await self._env.release(GATEWAY_IDENT, retained[-1].ip, to=EXPOSE_IDENT)
        return {each.ip for each in held}

    async def release(self, ring_address: IPv4Address) -> None:
        """Free a ring address of the bridge.

        Retain it instead if this peer owns it and containers may still route through it.
        """
        for released in self.attaches.values():
            released.add(ring_address)
        if self._env.owns(ring_address) and not await self._is_unused(ring_address):
            self._may_have_retained = True
            await self._env.release(EXPOSE_IDENT, ring_address, to=GATEWAY_IDENT)
            reason = "containers use it as their gateway"
            log.info("former gateway address kept", extra=kv(addr=str(ring_address), reason=reason))
        else:
            await self._env.release(EXPOSE_IDENT, ring_address)

    # Reconciliation ------------------------------------------------------------------------------

    def differs(self, state: BridgeState | None, *, has_ipv6: bool = True) -> bool:
        """Return whether the node's bridge is a new one, or has lost an address.

        A network manager may flush addresses, and a bridge that goes down loses those of IPv6.
        """
        possible = (each for each in self.exposed if has_ipv6 or each.version == 4)
        return state is not None and not (
            state.index == self._index and all(map(state.has, possible))
        )

    async def reconcile_exposed(self) -> None:
        """Restore the exposed addresses; then remove outdated ones that no container needs.

        An address is outdated if it is from a former allocation range, or if it is an IPv4 address
        and the overlay is now IPv6-only.
        """
        is_restored = self._index and not self.differs(self.last_seen)
        if is_restored and all(map(self._is_current, self.exposed)):
            return  # Nothing to do. Avoid reading the bridge, since every container causes a round.
        state, no_ipv6 = await self._env.read_bridge()
        if state is None or state.kind != "bridge":
            return
        if self.differs(state, has_ipv6=not no_ipv6):
            await self._restore(state, has_ipv6=not no_ipv6)
        if self.ports is None:
            return
        marked = (each for each in self.exposed if each in state.of_range or self._in_range(each))
        outdated = [each for each in marked if not self._is_current(each)]
        used = [each.ip for port in self.ports.values() for each in port.addresses]
        self._outdated = {
            address for address in outdated if any(ip in address.network for ip in used)
        }
        ranges = " or ".join(map(str, self._mapping.plan.networks(self._mapping.universe)))
        for each in outdated:
            if each not in self._outdated:
                reason = f"it is from a former range, not from {ranges}"
                await self._withdraw([each], each, reason)

    async def reconcile_retained(self) -> None:
        """Free each retained ring address, or restore it if containers route through it."""
        retained = await self._env.lookup(GATEWAY_IDENT) if self._may_have_retained else []
        self._may_have_retained = bool(retained)
        for each in retained:
            if await self._is_unused(each.ip):
                await self._env.release(GATEWAY_IDENT, each.ip)
            elif await self._is_used(each.ip):
                await self._list_open()
                await self._env.release(GATEWAY_IDENT, each.ip, to=EXPOSE_IDENT)
                await self._expose_recorded(each, None, ())

    async def reconcile_gateways(self) -> None:
        """Restore the gateways of the user's bridges that have containers, and their rules."""
        if self._last_served == self._served() == {} and not self._gateways | self._stored_gateways:
            return
        marked = {each for each in await self._env.read_gateways() if each[0] != self.own}
        self._gateways |= marked
        failure = None if self.ports is None else await self._restore_gateways(marked)
        for bridge, address in sorted(marked, key=str):
            if address not in self.routed.get(bridge, ()):
                with suppress(NftError):
                    await self.route(bridge, address)
        if self.ports is not None:
            await self._store_gateways()
        if failure:
            raise failure

    async def replace_refused(self, refused: Iterable[IPv4Interface], *, at_once: bool) -> None:
        """Replace the ring addresses that their owning peer has allocated to someone else.

        Weave Net's issue 3620 describes this conflict. A refusal may be wrong while this node's
        copy of the IPAM ring is out of date. So an address is replaced only if it was also refused
        at the previous call, or if ``at_once`` is true.
        """
        before, self._refused = self._refused, set(refused)
        subnets: dict[IPv4Network, Access] = {}
        for ring_address in self._refused if at_once else self._refused & before:
            lost = [each for each in self.exposed if self._ring_ip(each) == ring_address.ip]
            subnets |= {self._mapping.subnet(each.network): self._access(each) for each in lost}
            await self._withdraw(lost, ring_address, "a peer has allocated it to another owner")
        for subnet, access in subnets.items():
            try:
                await self.allocate(self.own, subnet, _REPLACE_S, access)
            except AllocationError as err:
                fields = kv(subnet=subnet, err=err)
                log.warning("no replacement address for the bridge", extra=fields)

    def warnings(self) -> Iterator[NodeWarning]:
        """Yield a warning for each exposed address that is probably stale."""
        for addresses, why, advice in (
            (
                self._outdated,
                "is from a range that this network had before, as are addresses of containers here",
                "restart these, or",
            ),
            (
                self._unknown - self._outdated,
                "is outside the allocation range, and no request accounts for it",
                "if nothing needs it any more,",
            ),
        ):
            for each in sorted(addresses & self.exposed.keys(), key=_order):
                text = f"{each} on bridge {self.own} {why}"
                remedy = f"{advice} remove it with 'weft hide {each}'"
                yield NodeWarning(WarningCode.STALE_BRIDGE_ADDRESS, text, remedy, str(each))

    async def _restore(self, state: BridgeState, *, has_ipv6: bool) -> None:
        """Make the bridge's addresses, the records and the rules agree."""
        wanted = self._wanted(state, await self._env.lookup(EXPOSE_IDENT))
        unmapped = [each for each in state.addresses if each not in wanted]
        taken = []
        for address in list(wanted):
            try:
                if self._allocates and (ring_address := self._mapping.ring_address(address)):
                    await self.reclaim(IPv4Network(ring_address.ip))
                    await self._env.claim(ring_address)
            except ClaimConflictError:
                del wanted[address]
                taken.append(address)
            except AllocationError as err:
                fields = kv(addr=str(address), err=str(err))
                log.warning("bridge address not yet claimed", extra=fields)
        await self._remove(unmapped, "the network no longer has such IPv6 addresses")
        await self._remove(taken, "it is allocated to another owner")
        with suppress(NftError):  # Containers need their gateway; the rules are retried below.
            await self._close_first(wanted)
        for each, masquerade in wanted.items():
            if has_ipv6 or each.version == 4:
                await self._env.add(self.own, each, each in state.of_range or self._in_range(each))
            self.exposed[each] = masquerade
        self._index = state.index
        with suppress(ConfigError):  # The next request tries again, and reports the error.
            await self._list_open()
        if wanted:
            log.info("addresses exposed again", extra=kv(addr=" ".join(map(str, wanted))))
        if wanted or unmapped or taken:
            await self._apply_rules()

    def _wanted(self, state: BridgeState, held: list[IPv4Interface]) -> dict[Interface, bool]:
        """Return the addresses that the bridge should have, each with whether it is masqueraded.

        These are the exposed, present and recorded addresses, in the families that are now in use.
        """
        plan, wanted = self._mapping.plan, dict(self.exposed)
        for address in state.addresses:
            wanted.setdefault(address, True)
        mapped: set[Interface] = {each for each in state.of_range if each.version == 6}
        stored = {} if self._index else self.stored_exposed
        plain = {
            ring_address_of(each.ip)
            for each, masquerade in (*wanted.items(), *stored.items())
            if not masquerade and (each.version == 4 or each in mapped)
        }
        wanted |= {one: stored[one] for one in stored if one.version == 6 and one not in wanted}
        for each in mapped:
            if Family.IPV6 not in plan.families or plan.ring_address(each) is None:
                del wanted[each]
        present = [(self._mapping.ring_address(each), each.version) for each in wanted]
        for ring_address in filter(None, (*(each for each, _ in present), *held)):
            for each in self._mapping.addresses(ring_address):
                if (ring_address, each.version) not in present:
                    wanted[each] = ring_address.ip not in plain
        return wanted

    def _served(self) -> dict[str, set[int]]:
        """Return the user's bridges that have containers, with the containers' IP versions."""
        served: dict[str, set[int]] = {}
        for port in (self.ports or {}).values():
            if port.bridge != self.own:
                served.setdefault(port.bridge, set()).update(one.version for one in port.addresses)
        return served

    async def _restore_gateways(self, marked: set[tuple[str, Interface]]) -> NetlinkError | None:
        """Add missing gateways to their bridges and to ``marked``, the gateways that are present.

        Forget the gateways of bridges without containers. Return the last netlink error instead of
        raising it, so that the other bridges are still repaired.
        """
        served, failure = self._served(), None
        for bridge, versions in served.items() if served != self._last_served else ():
            # A state file may have a gateway only among the allocations, so look there too.
            held = self._mapping.of_all(await self._env.lookup(expose_ident(bridge)))
            self._gateways |= {(bridge, each) for each in held if each.version in versions}
        self._last_served = served
        for bridge, address in sorted(self._gateways - marked, key=str):
            try:
                if bridge not in self._served():  # Ask again: the containers may have changed.
                    self._gateways.remove((bridge, address))
                elif await self._env.add(bridge, address):
                    marked.add((bridge, address))
                    fields = kv(bridge=bridge, addr=str(address))
                    log.warning("missing gateway address restored", extra=fields)
            except BridgeMissingError:
                continue
            except NetlinkError as err:
                failure = err
        return failure

    async def _store_gateways(self) -> None:
        served = self._served()
        needed = {each for each in self._gateways if each[0] in served}
        if needed != self._stored_gateways:
            settings = {}
            for version, name in _GATEWAYS.items():
                words = (f"{bridge}={each}" for bridge, each in needed if each.version == version)
                settings[name] = " ".join(sorted(words))
            await self._env.store(settings)
            self._stored_gateways = needed

    # Changes of the node's bridge ----------------------------------------------------------------

    async def _expose_recorded(
        self, address: Interface, access: Access | None, held_before: Collection[IPv4Address]
    ) -> None:
        """Expose an address that was just allocated or claimed.

        If the kernel refuses, free the address, unless it is among ``held_before``.
        """
        ring_address = ring_address_of(address.ip)
        if ring_address not in {each.ip for each in await self._env.lookup(EXPOSE_IDENT)}:
            # The record was released during the wait, so the address may have another owner by now.
            raise RequestCancelledError(f"{address} was hidden while it was being exposed")
        try:
            await self._expose(address, access)
        except NetlinkError:
            if ring_address not in held_before:
                await self._withdraw([], address)
            raise

    async def _expose(self, address: Interface, access: Access | None) -> None:
        together, key = self._mapping.addresses(address), self._key(address)
        if any(each.version == 6 for each in together):
            _, no_ipv6 = await self._env.read_bridge()
            if no_ipv6:
                raise NetlinkError("expose", str(address), str(no_ipv6), EACCES)
        if access is None:
            is_open = self._is_routable or key in self.stored_exposed
            access = Access.of(is_open, self.stored_exposed.get(key, True))
        masquerade = access is not Access.ROUTED
        new = [each for each in together if each not in self.exposed]
        try:
            if access is Access.CLOSED:
                await self._store({}, key, *together)
                await self._close_first(together)
            for each in together:
                if await self._env.add(self.own, each, self._in_range(each)):
                    log.info("address exposed", extra=kv(addr=str(each), access=access.value))
                new = [one for one in new if one != each]
                self.exposed[each] = masquerade
                self._unknown.discard(each)
            if access is not Access.CLOSED:
                await self._store({key: masquerade})
        except WeftError:
            for each in new:
                self.exposed.pop(each, None)
            await self._apply_rules()  # The addresses added so far need their rules.
            raise
        await self._apply_rules()

    async def _close_first(self, addresses: Iterable[Interface]) -> None:
        """Apply the rules of new closed gateways, before the host gets a route to their subnets."""
        closed = (each for each in addresses if not self.is_open(self.own, each))
        if new := [each for each in closed if each not in self.exposed]:
            self.exposed |= dict.fromkeys(new, True)
            await self._env.apply_rules(self.own)

    async def _withdraw(
        self, addresses: list[Interface], recorded: Interface, reason: str = ""
    ) -> None:
        """Remove addresses and their rules, and then the record of ``recorded``.

        The record stays if its ring address is still exposed with another prefix length, or in the
        other address family.
        """
        had_rules, failure = self.exposed.keys() & addresses, None
        await self._remove(addresses, reason)
        try:
            if had_rules:
                await self._apply_rules()
        except WeftError as err:
            failure = err
        ring_address = self._ring_ip(recorded)
        if self._allocates and ring_address and not self._is_exposed(ring_address):
            with suppress(NotHeldError):
                await self.release(ring_address)
        if failure:
            raise failure

    async def _remove(self, addresses: list[Interface], reason: str) -> None:
        """Remove addresses from the bridge; ``reason`` is "" if the user has asked for it."""
        self.ready.difference_update(addresses)
        for each in addresses:
            await self._env.remove(each)
            was_exposed = self.exposed.pop(each, None) is not None
            if reason:
                fields = kv(addr=str(each), reason=reason)
                log.warning("address removed from the bridge", extra=fields)
            elif was_exposed:
                log.info("address hidden", extra=kv(addr=str(each)))
        # A link has an IPv6 address with only one prefix length. If the same address is still
        # exposed with another length, add it back.
        for other in self.exposed:
            if other.version == 6 and any(each.ip == other.ip for each in addresses):
                await self._env.add(self.own, other, self._in_range(other))

    async def _apply_rules(self) -> None:
        await self._env.apply_rules(self.own)
        self.ready = set(self.exposed)

    async def _list_open(self) -> None:
        """Make the settings list exactly the open addresses, before the bridge gets another one.

        An entry that has outlived its address would open the next gateway with that address.
        """
        held = await self._env.lookup(EXPOSE_IDENT)
        ips, stored = {each.ip for each in held}, self.stored_exposed
        known: dict[Interface, bool] = dict.fromkeys(held, True)
        known |= {each: stored[each] for each in stored if each.version == 6 or each.ip in ips}
        known |= {self._key(each): self.exposed[each] for each in self.exposed}
        listed = {each: known[each] for each in known if self.is_open(self.own, each)}
        await self._store(listed, *self.stored_exposed)

    async def _store(self, new: dict[Interface, bool], *obsolete: Interface) -> None:
        stored = {key: one for key, one in self.stored_exposed.items() if key not in obsolete} | new
        if stored != self.stored_exposed or self._found_closed is not None:
            text = msgspec.json.encode({str(key): one for key, one in stored.items()}).decode()
            await self._env.store({_EXPOSED: text, _IS_LISTED: "1"})
            self.stored_exposed, self._found_closed = stored, None

    # Queries -------------------------------------------------------------------------------------

    async def _matching(self, spec: AddressSpec) -> list[Interface]:
        """List the addresses that ``spec`` names among the exposed, present and recorded ones."""
        if isinstance(spec, FixedAddress):
            is_known = (
                self.exposed.keys() & self._with_siblings(spec.address)
                or self._mapping.ring_address(spec.address) in await self._env.lookup(EXPOSE_IDENT)
                or await self._is_present(spec.address)
            )
            return [spec.address] if is_known else []
        subnet = self._subnet(spec)
        inside = await self._env.lookup(EXPOSE_IDENT, subnet)
        held = [each for each in inside if each.network.subnet_of(subnet)]
        ring_addresses = list(filter(None, map(self._mapping.ring_address, self.exposed)))
        # an address recorded with one prefix length may be exposed with others
        found = [each for each in ring_addresses if each.network == subnet]
        found += [each for each in held if each in ring_addresses or not self._is_exposed(each.ip)]
        return [self._with_siblings(each)[0] for each in found]

    async def _held_for(self, subnet: IPv4Network) -> IPv4Interface | None:
        """Return the ring address that the bridge holds for exactly this subnet, if any.

        An exposed address counts even if its record is for another subnet. Weave Net gives nested
        subnets one address, and a state file may have such a record too.
        """
        held = await self._env.lookup(EXPOSE_IDENT, subnet)
        exposed = {*map(self._key, self.exposed)}
        for record in held:
            address = IPv4Interface((record.ip, subnet.prefixlen))
            if address == record or address in exposed:
                return address
        return None

    async def _is_present(self, address: Interface) -> bool:
        state, _ = await self._env.read_bridge()
        return state is not None and address in state.addresses

    async def _is_used(self, ring_address: IPv4Address) -> bool:
        """Return whether containers route through an address, or their routes cannot be read."""
        return bool(self.ports) and await self._env.read_use(ring_address) is not Use.UNUSED

    async def _is_unused(self, ring_address: IPv4Address) -> bool:
        """Return whether it is certain that neither the bridge nor a container uses an address."""
        may_be_chosen = any(ring_address in released for released in self.attaches.values())
        if self.ports is None or may_be_chosen or self._is_exposed(ring_address):
            return False
        return await self._env.read_use(ring_address) is Use.UNUSED

    def _subnet(self, spec: FromSubnet) -> IPv4Network:
        if not self._allocates:
            raise ConfigError("IP address allocation must be enabled to use 'net:'")
        return self._mapping.subnet(spec.subnet or self._mapping.default_subnet)

    def _key(self, address: Interface) -> Interface:
        """Return the address under which the settings list an address and its mapped address."""
        return self._mapping.ring_address(address) or address

    def _access(self, address: Interface) -> Access:
        return Access.of(self.is_open(self.own, address), self.exposed[address])

    def _ring_ip(self, address: Interface) -> IPv4Address | None:
        ring_address = self._mapping.ring_address(address)
        return None if ring_address is None else ring_address.ip

    def _is_exposed(self, ring_address: IPv4Address) -> bool:
        return ring_address in map(self._ring_ip, self.exposed)

    def _in_range(self, address: Interface) -> bool:
        ring_address = self._ring_ip(address)
        return (
            self._allocates and ring_address is not None and ring_address in self._mapping.universe
        )

    def _is_current(self, address: Interface) -> bool:
        """Return whether an address fits the network's range and families, if it has a range."""
        fits = self._in_range(address) and Family.of(address) in self._mapping.plan.families
        return fits or not self._allocates

    def _with_siblings(self, address: Interface) -> list[Interface]:
        """List the exposed addresses that share the ring address of ``address``, IPv4 first.

        If there are none, return only ``address``.
        """
        ring_address = self._mapping.ring_address(address)
        same = [
            each
            for each in self.exposed
            if ring_address and self._mapping.ring_address(each) == ring_address
        ]
        return sorted(same, key=_order) or [address]


def _order(address: Interface) -> tuple[int, int]:
    return address.version, int(address)
