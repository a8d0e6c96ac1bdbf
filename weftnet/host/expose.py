"""Exposed addresses, which connect the host to the overlay and the overlay to the host's network.

Only the kernel and the allocator's records store these addresses. At start each address on the
bridge is exposed again, and recorded addresses are restored if the bridge was lost. Only the
allocation of a new address waits for consensus.

Two kinds of addresses are removed from the bridge automatically:

- An address that has another owner, and so would be a duplicate (Weave Net's issue 3620). A peer
  may report this long after the start. The bridge then gets another address of the subnet instead.
- An address from a former address range, as soon as no container of this host is in its subnet.

Source of truth: docs/protocol/node.md#exposed-addresses, docs/protocol/node.md#commands;
docs/protocol/addresses.md#start.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterable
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
from weftnet.base.log import kv
from weftnet.base.warnings import NodeWarning, WarningCode
from weftnet.host import bridge as bridges
from weftnet.host.address_spec import AddressSpec, FixedAddress, FromSubnet, check_length
from weftnet.host.firewall.ruleset import Exposed
from weftnet.ipam.addresses import EXPOSE_IDENT, Addresses

log = logging.getLogger(__name__)

_NO_IPAM: Final = "IP address allocation must be enabled to use 'net:'"

#: How long to wait for another address when the bridge has lost one.
_REPLACE_S: Final = 60.0

#: Subnet for lookups of all addresses; without one the allocator uses the default subnet.
_EVERYWHERE: Final = IPv4Network("0.0.0.0/0")

#: Function that announces an address on an interface in the background.
Announce = Callable[[str, IPv4Interface], None]


class _Known(msgspec.Struct):
    """The exposed addresses in the order of exposure, and the ``index`` of their bridge."""

    entries: dict[IPv4Interface, Exposed]
    index: int = 0


class Exposer:
    """The manager of one bridge's exposed addresses. Calls may overlap; each sees earlier results.

    ``addresses`` is None if address allocation is off. ``unknown`` are addresses of the bridge that
    are outside of the network's range and have no record. ``apply_rules`` applies the rules for
    :attr:`exposed`.
    """

    def __init__(
        self,
        bridge: str,
        addresses: Addresses | None,
        apply_rules: Callable[[], Awaitable[None]],
        announce: Announce,
        unknown: Iterable[IPv4Interface] = (),
    ) -> None:
        self._bridge = bridge
        self._addresses = addresses
        self._apply_rules = apply_rules
        #: The addresses that the packet filter was last given.
        self._in_rules: list[Exposed] = []
        self._announce = announce
        self._known = _Known({})
        self._lock = anyio.Lock()
        self._refused: set[IPv4Interface] = set()
        #: Addresses outside of the range without a record, until a user exposes them.
        self._unknown = set(unknown)
        #: Addresses from a former range that containers still use.
        self._outdated: set[IPv4Interface] = set()

    @property
    def exposed(self) -> list[Exposed]:
        """The exposed addresses in the order of exposure."""
        return list(self._known.entries.values())

    async def expose(
        self, specs: Iterable[AddressSpec], *, masquerade: bool = True
    ) -> list[IPv4Interface]:
        """Expose an address for each of ``specs``; wait for allocation if necessary. Idempotent.

        Raises:
            ConfigError: allocation is off and an address from a subnet is wanted.
            AllocationError: the address cannot be allocated.
            NetlinkError: there is no bridge, or the kernel refused.
            NftError: the rules could not be installed; another attempt follows.
        """
        done: list[IPv4Interface] = []
        await self.yield_conflicts(at_once=True)
        for spec in specs:
            held = await self._held_ips()
            address = await self._obtain(spec)
            try:
                with anyio.CancelScope(shield=True):
                    await self._expose_address(address, masquerade=masquerade, recorded=True)
            except NetlinkError:
                if address.ip not in held:
                    await self._release(address)
                raise
            done.append(address)
        return done

    async def expose_address(self, address: IPv4Interface, *, masquerade: bool = True) -> None:
        """Expose this address without the allocator. Raises as :meth:`expose`."""
        with anyio.CancelScope(shield=True):  # address and rules belong together
            await self._expose_address(address, masquerade=masquerade)

    async def _expose_address(
        self, address: IPv4Interface, *, masquerade: bool, recorded: bool = False
    ) -> None:
        async with self._lock:
            if (
                recorded
                and self._addresses is not None
                and address.ip not in await self._held_ips()
            ):
                # the address may have another owner by now
                raise RequestCancelledError(f"{address} was hidden while it was being exposed")
            added = await self._add(address)
            self._known.index = await self._bridge_index()
            self._announce(self._bridge, address)
            self._known.entries[address] = Exposed(address, masquerade)
            self._unknown.discard(address)
            if added:
                log.info("address exposed", extra=kv(addr=str(address), masquerade=masquerade))
            await self._install()

    async def hide(self, specs: Iterable[AddressSpec]) -> list[IPv4Interface]:
        """Undo :meth:`expose`; return the hidden addresses. Never waits for other peers.

        Raises:
            ConfigError: as for :meth:`expose`.
            NetlinkError, NftError: the kernel refused.
        """
        gone: list[IPv4Interface] = []
        for spec in specs:
            for address in await self._matching(spec):
                await self.hide_address(address)
                gone.append(address)
        return gone

    async def hide_address(self, address: IPv4Interface) -> None:
        """Remove this address, its rules and its record. Raises as :meth:`hide`."""
        with anyio.CancelScope(shield=True):
            await self._hide_address(address)

    async def _hide_address(self, address: IPv4Interface) -> None:
        async with self._lock:
            await anyio.to_thread.run_sync(bridges.remove_address, self._bridge, address)
            if self._known.entries.pop(address, None) is not None:
                log.info("address hidden", extra=kv(addr=str(address)))
            try:
                await self._install()
            finally:  # the reconciler retries failed rules
                await self._release(address)

    async def adopt(self, plain: Iterable[str]) -> None:
        """Keep the bridge's present addresses exposed at start, so that no rule is ever missing.

        ``plain`` are addresses that the previous process had exposed without masquerade.

        Raises:
            NetlinkError: netlink failed.
        """
        state = await anyio.to_thread.run_sync(bridges.read, self._bridge)
        without = set(plain)
        for address in () if state is None else state.addresses:
            masquerade = str(address.ip) not in without
            self._known.entries[address] = Exposed(address, masquerade)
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
            wanted = dict(self._known.entries)
            for address in (*state.addresses, *await self._held()):
                wanted.setdefault(address, Exposed(address))
            for address in list(wanted):
                if not await self._is_ours(address):
                    del wanted[address]
                    await anyio.to_thread.run_sync(bridges.remove_address, self._bridge, address)
                    log.warning(
                        "address removed from the bridge",
                        extra=kv(addr=str(address), reason="it is allocated to another owner"),
                    )
                    continue
                await self._add(address)
                self._announce(self._bridge, address)
            self._known = _Known(wanted, state.index)
            if wanted:
                log.info("addresses exposed again", extra=kv(addr=_listed(wanted)))
            await self._install()

    async def reconcile(self, bridge: bridges.BridgeState) -> None:
        """Restore the exposed addresses if the bridge is a new one, or has lost an address.

        A program that manages the host's network may have removed the addresses, which are the
        containers' gateway.
        """
        flushed = self._known.entries.keys() - set(bridge.addresses)
        if flushed or bridge.index != self._known.index:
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
            lost = [each for each in self._known.entries.values() if each.address.ip == address.ip]
            reason = "a peer has allocated it to another owner"
            for each in lost:
                await self._remove(each.address, reason)
            await self._release(address)
            for each in lost:
                await self._replace(each)

    async def _replace(self, lost: Exposed) -> None:
        spec = FromSubnet(lost.address.network)
        try:
            with anyio.fail_after(_REPLACE_S):
                await self.expose([spec], masquerade=lost.masquerade)
        except (AllocationError, TimeoutError) as err:
            log.warning(
                "no replacement address for the bridge", extra=kv(subnet=spec.subnet, err=err)
            )

    async def drop_outdated(self, in_use: Iterable[IPv4Interface]) -> None:
        """Remove addresses from a former range once no container of this host is in their subnet.

        ``in_use`` are the addresses of this host's containers.

        Raises:
            AllocationError: the change cannot be written to disk.
            NetlinkError, NftError: the kernel refused.
        """
        if self._addresses is None:
            return
        universe = self._addresses.universe
        if all(each.ip in universe for each in self._known.entries):
            self._outdated = set()
            return  # containers come and go often, and reading the bridge takes time
        state = await anyio.to_thread.run_sync(bridges.read, self._bridge)
        marked = () if state is None else state.of_range
        outdated = {each for each in marked if each.ip not in universe}
        used = set(in_use)
        self._outdated = {one for one in outdated if any(each.ip in one.network for each in used)}
        for address in outdated - self._outdated:
            await self._remove(address, f"it is from a former range, not from {universe}")
            await self._release(address)

    async def _remove(self, address: IPv4Interface, reason: str) -> None:
        with anyio.CancelScope(shield=True):
            async with self._lock:
                await anyio.to_thread.run_sync(bridges.remove_address, self._bridge, address)
                self._known.entries.pop(address, None)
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
            for each in sorted(self._outdated)
        ]
        unknown = [
            self._stale(
                each,
                "is outside the allocation range, and no request accounts for it",
                "if nothing needs it any more,",
            )
            for each in sorted(self._unknown & self._known.entries.keys() - self._outdated)
        ]
        return outdated + unknown

    def _stale(self, address: IPv4Interface, why: str, advice: str) -> NodeWarning:
        return NodeWarning(
            WarningCode.STALE_BRIDGE_ADDRESS,
            f"{address} on bridge {self._bridge} {why}",
            f"{advice} remove it with 'weft hide {address}'",
            str(address),
        )

    # ---------------------------------------------------------------------------------------------

    async def _add(self, address: IPv4Interface) -> bool:
        of_range = self._addresses is not None and address.ip in self._addresses.universe
        add = partial(bridges.add_address, self._bridge, address, of_range=of_range)
        return await anyio.to_thread.run_sync(add)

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

    async def _obtain(self, spec: AddressSpec) -> IPv4Interface:
        if isinstance(spec, FixedAddress):
            check_length(spec.address, (*self._known.entries, *await self._held()))
            if self._addresses is not None:
                await self._addresses.claim(EXPOSE_IDENT, spec.address, no_error_on_unknown=True)
            return spec.address
        if self._addresses is None:
            raise ConfigError(_NO_IPAM)
        return await self._addresses.allocate(EXPOSE_IDENT, spec.subnet)

    async def _matching(self, spec: AddressSpec) -> list[IPv4Interface]:
        match spec:
            case FixedAddress(address):
                state = await anyio.to_thread.run_sync(bridges.read, self._bridge)
                present = () if state is None else state.addresses
                held = await self._held()
                known = address in present or address in self._known.entries or address in held
                return [address] if known else []
            case FromSubnet(subnet):
                if self._addresses is None:
                    raise ConfigError(_NO_IPAM)
                where = self._addresses.default_subnet if subnet is None else subnet
                entries = self._known.entries
                held = await self._addresses.lookup(EXPOSE_IDENT, where)
                # an address recorded with one prefix length may be exposed with others
                found = [each for each in entries if each.network == where]
                ips = {each.ip for each in entries}
                found += [each for each in held if each in entries or each.ip not in ips]
                return list(dict.fromkeys(found))

    async def _is_ours(self, address: IPv4Interface) -> bool:
        if self._addresses is None:
            return True
        try:
            await self._addresses.claim(EXPOSE_IDENT, address, no_error_on_unknown=True)
        except ClaimConflictError:
            return False
        except AllocationError as err:
            log.warning("bridge address not yet claimed", extra=kv(addr=str(address), err=str(err)))
        return True

    async def _release(self, address: IPv4Interface) -> None:
        # the same address may still be exposed in a nested subnet
        if self._addresses is None or any(each.ip == address.ip for each in self._known.entries):
            return
        try:
            await self._addresses.free(EXPOSE_IDENT, address.ip)
        except NotHeldError:
            return


def _listed(addresses: Iterable[IPv4Interface]) -> str:
    return " ".join(str(each) for each in addresses)
