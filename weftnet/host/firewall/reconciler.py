"""The loop that keeps the packet filters of all the node's bridges in their desired state.

The kernel reports changes of nftables on a netlink socket, and each affected bridge is checked soon
afterwards. Legacy iptables and ebtables send no notifications, so the sizes of their tables are
polled. Every bridge is also checked once a minute, and sooner after a failure.
"""

from __future__ import annotations

import logging
import math
from collections import defaultdict
from contextlib import suppress
from functools import partial
from typing import Final

import anyio
from anyio.abc import TaskStatus

from weftnet.base.backoff import Backoff
from weftnet.base.errors import NftError
from weftnet.base.log import kv
from weftnet.base.reconciler import keep_running
from weftnet.base.signals import Signal
from weftnet.base.trigger import Notification, Trigger
from weftnet.host.firewall.firewall import RECONCILE_S, Firewall
from weftnet.host.firewall.flush_guard import FlushGuard
from weftnet.host.firewall.ruleset import HostRules
from weftnet.host.firewall.third_party import LEGACY_NAT, Backend, legacy_chains
from weftnet.linux.packet_filter.iptables import table_size
from weftnet.linux.packet_filter.nft_events import NftEvents
from weftnet.options.common import DEFAULT_BRIDGE

log = logging.getLogger(__name__)

#: Delay between a change and the check, since changes come in bursts.
_DEBOUNCE_S: Final = 0.1
_RETRY_S: Final = 5.0
_POLL_S: Final = 2.0


class FirewallKeeper:
    """Owns the :class:`Firewall` of each bridge. It touches only bridges passed to apply()."""

    def __init__(self, backend: Backend = Backend.AUTO, own_bridge: str = DEFAULT_BRIDGE) -> None:
        self._backend = backend
        self.firewalls: dict[str, Firewall] = {}
        #: Emitted when :attr:`Firewall.missing` of any bridge has changed.
        self.missing_changed = Signal[[]]()
        #: Emitted when a table has been restored that another program had changed.
        self.restored = Signal[[]]()
        self._added = Notification()
        #: Bridge → time of its next check.
        self._due: dict[str, float] = {}
        self._rescheduled = Trigger()
        self._retries = defaultdict[str, Backoff](lambda: Backoff(_RETRY_S, RECONCILE_S))
        self._interval_s = RECONCILE_S
        self.guard = FlushGuard(own_bridge)

    async def apply(self, rules: HostRules) -> None:
        """Apply the rules of a bridge, and keep them applied from then on.

        Raises:
            NftError: the rules could not be applied; the loop tries again.
        """
        bridge = rules.bridge
        if bridge not in self.firewalls:
            self.firewalls[bridge] = Firewall(rules, self._backend)
            self.firewalls[bridge].missing_changed.connect(self.missing_changed.emit)
            self.firewalls[bridge].restored.connect(self.restored.emit)
            self.guard.restorers.insert(0, self.firewalls[bridge].reconcile)
            self._added.notify_all()
        firewall = self.firewalls[bridge]
        before = firewall.rules
        needs_check = (rules.joined, rules.exposed) != (before.joined, before.exposed)
        try:
            await firewall.apply(rules)
            if bridge == self.guard.bridge:
                is_protective = rules.port_security or rules.revoked_flows or bool(rules.isolation)
                is_protective |= not all(each.is_open for each in rules.exposed)
                await self.guard.want(is_wanted=is_protective)
        finally:
            if needs_check:  # third-party chains may need other accept rules
                self._schedule(bridge, 0.0)
            else:
                self._schedule(bridge, _RETRY_S if firewall.problem else self._interval_s)

    async def wait_applied(self, bridge: str) -> None:
        """Wait until the rules of a bridge have been applied for the first time."""
        while bridge not in self.firewalls:
            await self._added.wait()
        await self.firewalls[bridge].applied.wait()

    async def run(self, *, task_status: TaskStatus[None] = anyio.TASK_STATUS_IGNORED) -> None:
        """Check and repair until cancelled; a failure is kept in the firewall's ``problem``."""
        async with anyio.create_task_group() as tasks:
            await tasks.start(self._watch)
            if self._backend is not Backend.NFT:
                poll = partial(self._poll_legacy, _legacy_sizes())
                tasks.start_soon(keep_running, "poll legacy iptables", poll)
            task_status.started()
            await keep_running("check the packet filter", self._check_due)

    async def _check_due(self) -> None:
        while True:
            next_s = min(self._due.values(), default=math.inf)
            await self._rescheduled.wait(next_s - anyio.current_time())
            for bridge in list(self._due):
                if self._due[bridge] <= anyio.current_time():
                    await self._check(bridge)

    async def _check(self, bridge: str) -> None:
        del self._due[bridge]
        firewall, retry = self.firewalls[bridge], self._retries[bridge]
        try:
            with suppress(NftError):
                await firewall.reconcile()
        except Exception:
            self._schedule(bridge, 0.0)  # Check again as soon as the loop is restarted.
            raise
        if not firewall.problem:
            retry.reset()
        self._schedule(bridge, retry.next_delay() if firewall.problem else self._interval_s)

    async def _watch(self, *, task_status: TaskStatus[None]) -> None:
        try:
            events = NftEvents()
        except OSError as err:
            log.error("nftables not watched, polling instead", extra=kv(err=str(err)))
            self._interval_s = _RETRY_S
            task_status.started()
            return
        with events:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(self.guard.run)
                task_status.started()
                await keep_running("watch nftables", partial(self._follow, events))

    async def _follow(self, events: NftEvents) -> None:
        while True:
            changes, lost = await events.wait()
            self.guard.notify(changes, lost=lost)
            for bridge, firewall in list(self.firewalls.items()):
                if await firewall.is_damaged() or lost:
                    self._schedule_repair(bridge, 0.0)
                elif any(map(firewall.is_affected, changes)):
                    self._schedule_repair(bridge, firewall.recheck_delay_s)

    async def _poll_legacy(self, sizes: list[object]) -> None:
        while True:
            await anyio.sleep(_POLL_S)
            before, sizes = sizes, _legacy_sizes()
            for bridge, firewall in self.firewalls.items() if sizes != before else ():
                self._schedule_repair(bridge, firewall.recheck_delay_s)

    def _schedule_repair(self, bridge: str, recheck_delay_s: float) -> None:
        # if another program reverts each repair, do not race it at full speed
        pause_s = _RETRY_S if self.firewalls[bridge].has_conflict else 0.0
        self._schedule(bridge, _DEBOUNCE_S + max(pause_s, recheck_delay_s))

    def _schedule(self, bridge: str, delay_s: float) -> None:
        """Schedule a check of a bridge in ``delay_s``, unless one is due earlier."""
        due_s = anyio.current_time() + delay_s
        if due_s < self._due.get(bridge, math.inf):
            self._due[bridge] = due_s
            self._rescheduled.set()


def _legacy_sizes() -> list[object]:
    tables = {(each.family, each.table) for each in legacy_chains()}
    has_nat = [each.family.encode() for each in legacy_chains(LEGACY_NAT)]
    return [*(table_size(*each) for each in sorted(tables)), *has_nat]
