"""Exposed addresses, which connect the host to the overlay and the overlay to the host's network.

At start each address on the bridge is exposed again. If the bridge was lost, they are restored from
the allocator's records and :mod:`weftnet.host.exposed_store`. Only the allocation of a new address
waits for consensus.

A number of the range and its mapped IPv6 address are exposed and hidden together. The allocator
records the number, so the bridge gets the mapped address when the network gets a prefix, and loses
it with the prefix.

Two kinds of addresses are removed from the bridge automatically:

- An address that has another owner, and so would be a duplicate (Weave Net's issue 3620). A peer
  may report this long after the start. The bridge then gets another address of the subnet instead.
- An address from a former address range, as soon as no container of this host is in its subnet.
  So is an IPv4 address of the range on a network that has become IPv6-only.

Source of truth: docs/protocol/bridge.md#exposed-addresses, docs/reference/scripting.md#output;
docs/protocol/addresses.md#start.
"""

from __future__ import annotations

import errno
import logging
from collections.abc import Awaitable, Callable, Collection, Iterable
from functools import partial
from ipaddress import IPv4Address, IPv4Interface, IPv4Network
from typing import Final

import anyio
import anyio.to_thread
import msgspec

from weftnet.base.errors import (
    AllocationError,
    ClaimConflictError,
    ConfigError,
    NetlinkError,
    NotHeldError,
    RequestCancelledError,
)
from weftnet.base.ip import Family, Interface
from weftnet.base.log import kv
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.host import bridge as bridges
from weftnet.host.address_spec import AddressSpec, FixedAddress, FromSubnet, check_length
from weftnet.host.exposed_store import ExposedStore
from weftnet.host.firewall.ruleset import Exposed
from weftnet.ipam.addresses import EXPOSE_IDENT, Addresses
from weftnet.ipam.mapping import AddressMapping, number_of
from weftnet.linux.settings.ipv6 import ipv6_problem
from weftnet.state.store import StateStore

log = logging.getLogger(__name__)

_NO_IPAM: Final = "IP address allocation must be enabled to use 'net:'"

#: How long to wait for another address when the bridge has lost one.
_REPLACE_S: Final = 60.0

#: Subnet for lookups of all addresses; without one the allocator uses the default subnet.
_EVERYWHERE: Final = IPv4Network("0.0.0.0/0")

#: Function that announces an address on an interface in the background.
Announce = Callable[[str, Interface], None]


class _Known(msgspec.Struct):
    """The exposed addresses in the order of exposure, and the ``index`` of their bridge."""

    entries: dict[Interface, Exposed]
    index: int = 0


class Exposer:
    """The manager of one bridge's exposed addresses. Calls may overlap; each sees earlier results.

    ``addresses`` is None if address allocation is off. ``unknown`` are addresses of the bridge that
    are outside of the network's range and have no record. ``apply_rules`` applies the rules for
    :attr:`exposed`. ``state`` keeps what the allocator does not record across a reboot.
    """

    def __init__(
        self,
        bridge: str,
        addresses: Addresses | None,
        apply_rules: Callable[[], Awaitable[None]],
        announce: Announce,
        unknown: Iterable[Interface] = (),
        state: StateStore | None = None,
    ) -> None:
        self._stored = ExposedStore(state)
        self._bridge = bridge
        self._addresses = addresses
        self._mapping = AddressMapping.of(addresses)
        self._apply_rules = apply_rules
        #: The addresses that the packet filter was last given.
        self._in_rules: list[Exposed] = []
        self._announce = announce
        self._known = _Known({})
        self._lock = anyio.Lock()
        self._is_restored = False
        self._refused: set[IPv4Interface] = set()
        #: Addresses outside of the range without a record, until a user exposes them.
        self._unknown = set(unknown)
        #: Addresses from a former range that containers still use.
        self._outdated: set[Interface] = set()

    @property
    def exposed(self) -> list[Exposed]:
        """The exposed addresses in the order of exposure."""
        return list(self._known.entries.values())

    async def is_exposed(self, address: Interface) -> bool:
        """Return whether an address is exposed; first wait for rules that are being applied."""
        async with self._lock:
            return address in self._known.entries

    def addresses_for(self, address: Interface) -> tuple[Interface, ...]:
        """Return the addresses that a bridge gets together with ``address``, IPv4 first.

        Raises:
            ConfigError: it is a mapped address, and containers get only IPv4.
        """
        return self._mapping.addresses(address)

    async def expose(
        self, specs: Iterable[AddressSpec], *, masquerade: bool = True
    ) -> list[Interface]:
        """Expose an address for each of ``specs``; wait for allocation if necessary. Idempotent.

        Raises:
            ConfigError: allocation is off and an address from a subnet is wanted, or the state
                cannot be written.
            AllocationError: the address cannot be allocated.
            NetlinkError: there is no bridge, or the kernel refused.
            NftError: the rules could not be installed; another attempt follows.
        """
        done: list[Interface] = []
        await self.yield_conflicts(at_once=True)
        for spec in specs:
            held = await self._held_ips()
            address = await self._obtain(spec)
            try:
                with anyio.CancelScope(shield=True):
                    await self._expose_address(address, masquerade=masquerade, recorded=True)
            except NetlinkError:
                if number_of(address.ip) not in held:
                    await self._release(address)
                raise
            done += self.addresses_for(address)
        return done

    async def expose_address(self, address: Interface, *, masquerade: bool = True) -> None:
        """Expose this address without the allocator. Raises as :meth:`expose`."""
        with anyio.CancelScope(shield=True):  # address and rules belong together
            await self._expose_address(address, masquerade=masquerade)

    async def _expose_address(
        self, address: Interface, *, masquerade: bool, recorded: bool = False
    ) -> None:
        together, number = self.addresses_for(address), self._mapping.number(address)
        if not all(map(self._is_possible, together)):
            raise NetlinkError(
                "expose", str(address), str(ipv6_problem(self._bridge)), errno.EACCES
            )
        async with self._lock:
            is_recorded = recorded and self._addresses is not None
            if is_recorded and number is not None and number.ip not in await self._held_ips():
                # the address may have another owner by now
                raise RequestCancelledError(f"{address} was hidden while it was being exposed")
            for each in together:
                if await self._add(each):
                    log.info("address exposed", extra=kv(addr=str(each), masquerade=masquerade))
                self._known.entries[each] = Exposed(each, masquerade)
                self._unknown.discard(each)
            self._known.index = await self._bridge_index()
            try:
                # a gateway in the IPv6 subnet of another IPAM must not return after a reboot
                if recorded or number is not None:
                    await self._stored.put(number or address, masquerade=masquerade)
            finally:
                await self._install()

    async def hide(self, specs: Iterable[AddressSpec]) -> list[Interface]:
        """Undo :meth:`expose`; return the hidden addresses. Never waits for other peers.

        Raises:
            ConfigError: as for :meth:`expose`.
            NetlinkError, NftError: the kernel refused.
        """
        gone: list[Interface] = []
        for spec in specs:
            for address in await self._matching(spec):
                if address not in gone:
                    gone += self._with_siblings(address)
                    await self.hide_address(address)
        return gone

    async def hide_address(self, address: Interface) -> None:
        """Remove this address, its mapped address, rules and record. Raises as :meth:`hide`."""
        with anyio.CancelScope(shield=True):
            await self._hide_address(address)

    async def _hide_address(self, address: Interface) -> None:
        async with self._lock:
            siblings = self._with_siblings(address)
            await self._stored.discard(self._mapping.number(address) or address, *siblings)
            for each in siblings:
                if await self._take_off(each):
                    log.info("address hidden", extra=kv(addr=str(each)))
            try:
                await self._install()
            finally:  # the reconciler retries failed rules
                await self._release(address)

    def adopt(self, present: Iterable[Interface], plain: Collection[str]) -> None:
        """Keep the bridge's present addresses exposed at start, so that no rule is ever missing.

        ``plain`` are addresses that the previous process had exposed without masquerade.
        """
        for address in present:
            self._known.entries[address] = Exposed(address, str(address.ip) not in plain)
        self._in_rules = self.exposed

    async def restore(self) -> None:
        """Make the bridge's addresses, the records and the rules agree.

        This is done at start, and when the bridge has changed.

        Raises:
            NetlinkError, NftError: the kernel refused.
        """
        async with self._lock:
            state = await anyio.to_thread.run_sync(bridges.read, self._bridge)
            if state is None or state.kind != "bridge":
                return
            wanted = self._wanted(state, await self._held())
            unwanted = {
                each: "the network no longer has such IPv6 addresses"
                for each in state.addresses
                if each not in wanted
            }
            for address in list(wanted):
                if not await self._is_ours(address):
                    del wanted[address]
                    unwanted[address] = "it is allocated to another owner"
            for address, reason in unwanted.items():
                await anyio.to_thread.run_sync(bridges.remove_address, self._bridge, address)
                fields = kv(addr=str(address), reason=reason)
                log.warning("address removed from the bridge", extra=fields)
            for address in filter(self._is_possible, wanted):
                await self._add(address, of_range=address in state.of_range)
            self._known, self._is_restored = _Known(wanted, state.index), True
            if wanted:
                log.info("addresses exposed again", extra=kv(addr=_listed(wanted)))
            await self._install()

    def _wanted(
        self, state: bridges.BridgeState, held: list[IPv4Interface]
    ) -> dict[Interface, Exposed]:
        """Return what is exposed, on the bridge or recorded, as mapped by the current plan."""
        plan, wanted = self._mapping.plan, dict(self._known.entries)
        for address in state.addresses:
            wanted.setdefault(address, Exposed(address))
        all_mapped = {each for each in state.of_range if Family.of(each) is Family.IPV6}
        plain = {
            number_of(each.address.ip)
            for each in wanted.values()
            if not each.masquerade
            and (Family.of(each.address) is Family.IPV4 or each.address in all_mapped)
        }
        for address, masquerade in () if self._is_restored else self._stored.entries.items():
            if Family.of(address) is Family.IPV6:
                wanted.setdefault(address, Exposed(address, masquerade))
            elif not masquerade:
                plain.add(number_of(address.ip))
        for mapped in all_mapped:
            if Family.IPV6 not in plan.families or plan.number(mapped) is None:
                del wanted[mapped]
        present = {(self._mapping.number(each), Family.of(each)): each for each in wanted}
        for number in dict.fromkeys(filter(None, (*(key[0] for key in present), *held))):
            for each in self.addresses_for(number):
                if (number, Family.of(each)) not in present:
                    wanted[each] = Exposed(each, number.ip not in plain)
        return wanted

    async def reconcile(self, bridge: bridges.BridgeState) -> None:
        """Restore the exposed addresses if the bridge is a new one, or has lost an address.

        A program that manages the host's network may have removed the addresses, which are the
        containers' gateway. A bridge also loses those of IPv6 when it goes down.
        """
        flushed = (each for each in self._known.entries if not bridge.has(each))
        if any(map(self._is_possible, flushed)) or bridge.index != self._known.index:
            await self.restore()

    async def yield_conflicts(self, *, at_once: bool = False) -> None:
        """Replace addresses that the owning peer has allocated to another owner.

        Call this regularly. A peer's refusal counts only if it still stands at the next call, since
        the ring may not have arrived yet. With ``at_once`` it counts immediately, as when a user
        asks for an address anyway.

        Raises:
            AllocationError: the change cannot be written to disk.
            NetlinkError, NftError: the kernel refused.
        """
        if self._addresses is None:
            return
        before, self._refused = self._refused, set(self._addresses.refused(EXPOSE_IDENT))
        for address in self._refused if at_once else self._refused & before:
            lost = [each for each in self.exposed if self._number_ip(each.address) == address.ip]
            reason = "a peer has allocated it to another owner"
            for each in lost:
                await self._remove(each.address, reason)
            await self._release(address)
            subnets = {self._mapping.subnet(each.address.network): each.masquerade for each in lost}
            for subnet, masquerade in subnets.items():
                await self._replace(FromSubnet(subnet), masquerade=masquerade)

    async def _replace(self, spec: FromSubnet, *, masquerade: bool) -> None:
        try:
            with anyio.fail_after(_REPLACE_S):
                await self.expose([spec], masquerade=masquerade)
        except (AllocationError, TimeoutError) as err:
            log.warning(
                "no replacement address for the bridge", extra=kv(subnet=spec.subnet, err=err)
            )

    async def drop_outdated(self, in_use: Iterable[Interface]) -> None:
        """Remove addresses from a former range once no container of this host is in their subnet.

        ``in_use`` are the addresses of this host's containers.

        Raises:
            AllocationError: the change cannot be written to disk.
            NetlinkError, NftError: the kernel refused.
        """
        if self._addresses is None:
            return
        if all(map(self._is_current, self._known.entries)):
            self._outdated = set()
            return  # containers come and go often, and reading the bridge takes time
        if not self._is_restored:  # a number must have its new addresses before it loses the old
            await self.restore()
        state = await anyio.to_thread.run_sync(bridges.read, self._bridge)
        marked = () if state is None else state.of_range
        outdated = {each for each in marked if not self._is_current(each)}
        used = set(in_use)
        self._outdated = {one for one in outdated if any(each.ip in one.network for each in used)}
        ranges = " or ".join(map(str, self._mapping.plan.networks(self._mapping.universe)))
        for address in outdated - self._outdated:
            await self._remove(address, f"it is from a former range, not from {ranges}")
            await self._release(address)

    async def _remove(self, address: Interface, reason: str) -> None:
        with anyio.CancelScope(shield=True):
            async with self._lock:
                await self._take_off(address)
                fields = kv(addr=str(address), reason=reason)
                log.warning("address removed from the bridge", extra=fields)
                await self._install()

    def warnings(self) -> list[NodeWarning]:
        """Return a warning for each address on the bridge that is probably stale."""
        outdated = [
            self._stale(
                each,
                "is from a range that this network had before, as are addresses of containers here",
                "restart these, or",
            )
            for each in sorted(self._outdated, key=_order)
        ]
        unknown = [
            self._stale(
                each,
                "is outside the allocation range, and no request accounts for it",
                "if nothing needs it any more,",
            )
            for each in sorted(
                self._unknown & self._known.entries.keys() - self._outdated, key=_order
            )
        ]
        return outdated + unknown

    def _stale(self, address: Interface, why: str, advice: str) -> NodeWarning:
        return NodeWarning(
            WarningCode.STALE_BRIDGE_ADDRESS,
            f"{address} on bridge {self._bridge} {why}",
            f"{advice} remove it with 'weft hide {address}'",
            str(address),
        )

    # ---------------------------------------------------------------------------------------------

    def _number_ip(self, address: Interface) -> IPv4Address | None:
        number = self._mapping.number(address)
        return None if number is None else number.ip

    def _is_of_range(self, address: Interface) -> bool:
        number = self._number_ip(address)
        return (
            self._addresses is not None and number is not None and number in self._mapping.universe
        )

    def _is_current(self, address: Interface) -> bool:
        """Return whether the address is of the range, and in a family that containers get."""
        return self._is_of_range(address) and Family.of(address) in self._mapping.plan.families

    def _is_possible(self, address: Interface) -> bool:
        return Family.of(address) is Family.IPV4 or ipv6_problem(self._bridge) is None

    def _with_siblings(self, address: Interface) -> list[Interface]:
        """List the exposed addresses of the same number, IPv4 first, or else only ``address``."""
        number = self._mapping.number(address)
        same = [
            one for one in self._known.entries if number and self._mapping.number(one) == number
        ]
        return sorted(same, key=_order) or [address]

    async def _add(self, address: Interface, *, of_range: bool = False) -> bool:
        """Add an address to the bridge and announce it; return False if the bridge had it."""
        of_range = of_range or self._is_of_range(address)
        add = partial(bridges.add_address, self._bridge, address, of_range=of_range)
        added = await anyio.to_thread.run_sync(add)
        self._announce(self._bridge, address)
        return added

    async def _take_off(self, address: Interface) -> bool:
        """Remove an address from the bridge; return whether it was exposed."""
        await anyio.to_thread.run_sync(bridges.remove_address, self._bridge, address)
        was_exposed = self._known.entries.pop(address, None) is not None
        for other in self._known.entries:  # the bridge had only the widest of nested IPv6 subnets
            if other.ip == address.ip and Family.of(other) is Family.IPV6:
                await self._add(other)
        return was_exposed

    async def _install(self) -> None:
        if self.exposed != self._in_rules:
            self._in_rules = self.exposed
            await self._apply_rules()

    async def _bridge_index(self) -> int:
        state = await anyio.to_thread.run_sync(bridges.read, self._bridge)
        return 0 if state is None else state.index

    async def _held(self) -> list[IPv4Interface]:
        if self._addresses is None:
            return []
        return await self._addresses.lookup(EXPOSE_IDENT, _EVERYWHERE)

    async def _held_ips(self) -> set[IPv4Address]:
        """Return the recorded addresses without prefix lengths.

        An address that is exposed in nested subnets is recorded only once.
        """
        return {each.ip for each in await self._held()}

    async def _obtain(self, spec: AddressSpec) -> Interface:
        if isinstance(spec, FixedAddress):
            known = (*self._known.entries, *await self._held())
            for each in self.addresses_for(spec.address):
                check_length(each, known)
            await self._claim(spec.address)
            return spec.address
        if self._addresses is None:
            raise ConfigError(_NO_IPAM)
        subnet = None if spec.subnet is None else self._mapping.subnet(spec.subnet)
        return await self._addresses.allocate(EXPOSE_IDENT, subnet)

    async def _claim(self, address: Interface) -> None:
        if self._addresses is not None and (number := self._mapping.number(address)) is not None:
            await self._addresses.claim(EXPOSE_IDENT, number, no_error_on_unknown=True)

    async def _matching(self, spec: AddressSpec) -> list[Interface]:
        match spec:
            case FixedAddress(address):
                state = await anyio.to_thread.run_sync(bridges.read, self._bridge)
                present = () if state is None else state.addresses
                held = await self._held()
                exposed = self._known.entries.keys() & self._with_siblings(address)
                known = address in present or exposed or self._mapping.number(address) in held
                return [address] if known else []
            case FromSubnet(subnet):
                if self._addresses is None:
                    raise ConfigError(_NO_IPAM)
                where = (
                    self._mapping.default_subnet if subnet is None else self._mapping.subnet(subnet)
                )
                entries = dict.fromkeys(
                    filter(None, map(self._mapping.number, self._known.entries))
                )
                held = await self._addresses.lookup(EXPOSE_IDENT, where)
                # an address recorded with one prefix length may be exposed with others
                found = [each for each in entries if each.network == where]
                ips = {each.ip for each in entries}
                found += [each for each in held if each in entries or each.ip not in ips]
                return list(dict.fromkeys(self._with_siblings(each)[0] for each in found))

    async def _is_ours(self, address: Interface) -> bool:
        try:
            await self._claim(address)
        except ClaimConflictError:
            return False
        except AllocationError as err:
            log.warning("bridge address not yet claimed", extra=kv(addr=str(address), err=str(err)))
        return True

    async def _release(self, address: Interface) -> None:
        number = self._number_ip(address)
        if self._addresses is None or number is None:
            return
        if number in map(self._number_ip, self._known.entries):
            return  # it is still exposed in a nested subnet, or by its mapped address
        try:
            await self._addresses.free(EXPOSE_IDENT, number)
        except NotHeldError:
            return


def _order(address: Interface) -> tuple[int, int]:
    return address.version, int(address)


def _listed(addresses: Iterable[Interface]) -> str:
    return " ".join(str(each) for each in addresses)
