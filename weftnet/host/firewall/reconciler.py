"""Keeps the packet filters of all the node's bridges in their desired state.

The kernel reports changes of nftables on a netlink socket, and the bridges are checked soon
afterwards. Legacy iptables and ebtables send no notifications, so the sizes of their tables are
polled. The bridges are also checked once a minute, and sooner after a failure.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final

import anyio
from anyio.abc import TaskStatus

from weftnet.base.backoff import Backoff
from weftnet.base.errors import NftError
from weftnet.base.ip import Network
from weftnet.base.reconciler import Reconciler, keep_running
from weftnet.base.signals import Signal
from weftnet.host.firewall.firewall import RECONCILE_S, Firewall
from weftnet.host.firewall.flush_guard import FlushGuard
from weftnet.host.firewall.network_spans import Isolation
from weftnet.host.firewall.ruleset import HostRules
from weftnet.host.firewall.third_party import LEGACY_NAT, Backend, legacy_chains
from weftnet.linux.packet_filter.iptables import table_size
from weftnet.linux.packet_filter.nft_events import NftEvents, TableChange

#: Delay between a change and the check, since changes come in bursts.
_DEBOUNCE_S: Final = 0.1
_RETRY_S: Final = 5.0
_POLL_S: Final = 2.0


class FirewallKeeper:
    """Owns the :class:`Firewall` of each bridge. It touches only bridges passed to apply().

    It also collects the parts of the desired state for the node's own bridge that do not follow the
    containers or addresses. The setters return at once, and emit ``changed``.
    """

    def __init__(self, rules: HostRules | None = None, backend: Backend = Backend.AUTO) -> None:
        self.desired = rules or HostRules()
        self.changed = Signal[[]]()
        self._backend = backend
        #: The firewall of the node's own bridge, and those whose rules were passed to apply().
        self.own = Firewall(self.desired, backend)
        self.firewalls: dict[str, Firewall] = {}
        self.guard = FlushGuard(self.desired.bridge)
        self._retries = Backoff(_RETRY_S, RECONCILE_S)
        self._checks = Reconciler(
            "check the packet filter", self._check, interval_s=self._wait_s, debounce_s=_DEBOUNCE_S
        )
        self._rechecks = Reconciler("follow other firewalls", self._recheck)

    def set_isolation(self, isolation: Isolation | None) -> None:
        """Set the isolated networks of all hosts."""
        self._want(replace(self.desired, isolation=isolation))

    def expect_dockers_ports(self) -> None:
        """Make the node's accept rules in third-party chains exclude Docker's published ports.

        The change is applied in the background, but always before such a port gets its DNAT rule.
        """
        self._want(replace(self.desired, has_docker=True))

    def add_outbound(self, subnets: Iterable[Network]) -> None:
        """Give outbound access to these subnets of networks that are not isolated."""
        outbound = tuple(dict.fromkeys((*self.desired.outbound, *subnets)))
        self._want(replace(self.desired, outbound=outbound))

    def set_routers(self, neighbours: Iterable[tuple[str, int]]) -> None:
        """Set the address and port of each neighbour's router, to block containers from them."""
        others = {one for one in neighbours if one[1] not in (0, self.desired.router_port, 0xFFFF)}
        self._want(replace(self.desired, other_routers=tuple(sorted(others))))

    def _want(self, rules: HostRules) -> None:
        if rules != self.desired:
            self.desired = rules
            self.changed.emit()

    async def apply(self, rules: HostRules) -> None:
        """Apply the rules of a bridge, and keep them applied from then on.

        Raises:
            NftError: the rules could not be applied; the loop tries again.
        """
        is_own = rules.bridge == self.desired.bridge
        if (firewall := self.firewalls.get(rules.bridge)) is None:
            firewall = self.own if is_own else Firewall(rules, self._backend)
            firewall.rules, self.firewalls[rules.bridge] = rules, firewall
            self.guard.restorers.insert(0, firewall.reconcile)
        before = firewall.rules.joined, firewall.rules.exposed, firewall.problem
        try:
            await firewall.apply(rules)
            if is_own:
                is_protective = rules.port_security or rules.revoked_flows or bool(rules.isolation)
                is_protective |= not all(each.is_open for each in rules.exposed)
                await self.guard.want(is_wanted=is_protective)
        finally:
            # Third-party chains may need other accept rules, or a failure needs a retry.
            if before != (rules.joined, rules.exposed, firewall.problem):
                self._checks.request()

    async def run(self, *, task_status: TaskStatus[None] = anyio.TASK_STATUS_IGNORED) -> None:
        """Check and repair until cancelled; a failure is kept in the firewall's ``problem``."""
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self.guard.run)
            tasks.start_soon(self._rechecks.run)
            tasks.start_soon(keep_running, "watch nftables", self._follow)
            if self._backend is not Backend.NFT:
                poll = partial(self._poll_legacy, _legacy_sizes())
                tasks.start_soon(keep_running, "poll legacy iptables", poll)
            await anyio.lowlevel.checkpoint()  # Let the guard and the watch begin.
            task_status.started()
            await self._checks.run()

    def _wait_s(self) -> float:
        if any(each.problem for each in self.firewalls.values()):
            return self._retries.next_delay()
        self._retries.reset()
        return RECONCILE_S

    async def _check(self) -> None:
        # If another program reverts each repair, do not race it at full speed.
        if any(each.has_conflict for each in self.firewalls.values()):
            await anyio.sleep(_RETRY_S)
        for firewall in list(self.firewalls.values()):
            with suppress(NftError):
                await firewall.reconcile()

    async def _recheck(self) -> None:
        await anyio.sleep(
            max((each.recheck_delay_s for each in self.firewalls.values()), default=0)
        )
        self._checks.request()

    async def _follow(self) -> None:
        with NftEvents() as events:
            # If this is a restart, changes may have been missed.
            changes, lost = list[TableChange](), bool(self.firewalls)
            while True:
                self.guard.notify(changes, lost=lost)
                for firewall in list(self.firewalls.values()):
                    if await firewall.is_damaged() or lost:
                        self._checks.request()
                    elif any(map(firewall.is_affected, changes)):
                        self._rechecks.request()
                changes, lost = await events.wait()

    async def _poll_legacy(self, sizes: list[object]) -> None:
        while True:
            await anyio.sleep(_POLL_S)
            before, sizes = sizes, _legacy_sizes()
            if sizes != before:
                self._rechecks.request()


def _legacy_sizes() -> list[object]:
    tables = {(each.family, each.table) for each in legacy_chains()}
    has_nat = [each.family.encode() for each in legacy_chains(LEGACY_NAT)]
    return [*(table_size(*each) for each in sorted(tables)), *has_nat]
