"""The task that decides whether floods are limited, and keeps router and record up to date.

Source of truth: docs/protocol/floods.md.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from typing import Final

import anyio
import msgspec

from weftnet.api.node_view import FloodsView
from weftnet.base.address_plan import PREFIX_BITS, AddressPlan
from weftnet.base.log import kv
from weftnet.base.trigger import Trigger
from weftnet.containers.derived_macs import DerivedMacs
from weftnet.contract.ipc import AddressesClaimed, FloodSettings, FloodUpdate, Listeners
from weftnet.control.floods.own_groups import OwnGroups
from weftnet.control.floods.receivers import Receivers
from weftnet.control.floods.wire import CHANNEL, encode_groups
from weftnet.ipam.service import IpamService
from weftnet.ipam.store import Change
from weftnet.mesh.interface import Mesh

#: Flooded requests per second of all nodes together, and the least that one node may flood.
FLOODS_PER_S: Final = 4000
FLOODS_PER_S_MIN: Final = 2
#: Pause after a round for each peer, since a round may compare all records.
_PAUSE_PER_PEER_S: Final = 0.00005
_NO_SNOOPING: Final = "--no-multicast-snooping is set"
_STARTING: Final = Listeners(None, "the router is starting")

log = logging.getLogger(__name__)


class FloodOptions(msgspec.Struct, frozen=True):
    """The user's settings. ``other_filter``: another controller enforces network policy."""

    limit: int
    plan: AddressPlan
    multicast: bool = True
    other_filter: bool = False


class FloodService:
    """The flood limits of one node; ``ipam`` is None without a range.

    ``has_lan`` returns whether the bridge has a port that leads to other hosts or bridges.
    """

    def __init__(
        self,
        options: FloodOptions,
        mesh: Mesh,
        ipam: IpamService | None,
        macs: DerivedMacs,
        has_lan: Callable[[], bool],
        to_router: Callable[[FloodUpdate], None],
    ) -> None:
        self._options = options
        self._mesh = mesh
        self._ipam = ipam
        self._macs = macs
        self._has_lan = has_lan
        self._to_router = to_router
        self._changed = Trigger()
        self._is_large = self._has_old_peers = False
        self._records_changed = self._lists_changed = True
        #: Whether the connected router can limit floods; None without one.
        self._router_can: bool | None = None
        #: What that router has; both None while it floods everything.
        self._settings: FloodSettings | None = None
        self._receivers: Receivers | None = None
        self._listeners = _STARTING
        self._groups = OwnGroups()
        self._set_feature(takes_directed=True)
        if ipam is not None:
            ipam.committed.connect(self._ring_changed)
            ipam.allocator.outside.changed.connect(self._note_lists)

    @property
    def is_active(self) -> bool:
        """True while the router limits floods."""
        return self._settings is not None

    def view(self) -> FloodsView:
        """Return the state for status and reports."""
        if self._settings is None:
            reason = self._why_flooded()
            return FloodsView(reason, reason, None, reason)
        groups = self._groups.published
        why_all = (
            self._why_not_snooping() or self._listeners.reason or "its groups change too often"
        )
        return FloodsView(
            multicast_flooded=self._why_multicast_flooded(),
            groups=None if groups is None else len(groups),
            listens_to_all=why_all if groups is None else "",
        )

    # --- inputs ----------------------------------------------------------------------------------

    def reconcile_soon(self) -> None:
        """Follow a change of the peers, or of the bridge's ports."""
        self._changed.set()

    def directory_changed(self) -> None:
        """Follow a change of the peers' records."""
        self._records_changed = True
        self._changed.set()

    def set_router(self, can_limit: bool | None) -> None:
        """Follow the router's link: whether a new one can limit floods, or None when it is lost."""
        self._router_can = can_limit
        self._settings = self._receivers = None
        self._listeners = _STARTING
        if can_limit is not None:
            self._set_feature(takes_directed=can_limit)
        self._changed.set()

    def handle_router_event(self, event: Listeners | AddressesClaimed) -> None:
        """Take what the router has seen on the bridge."""
        if isinstance(event, AddressesClaimed):
            self._macs.forget(event.numbers)
        elif self._settings is not None and self._settings.snoops:
            self._listeners = event
            self._changed.set()

    def _ring_changed(self, change: Change) -> None:
        if self._receivers is not None:
            self._receivers.apply(change)
            if self._receivers.has_changes:
                self._changed.set()

    def _note_lists(self) -> None:
        self._lists_changed = True
        if self._receivers is not None:
            self._changed.set()

    # --- the task --------------------------------------------------------------------------------

    async def run(self) -> None:
        """Reconcile until cancelled."""
        while True:
            self.reconcile()
            await anyio.sleep(_PAUSE_PER_PEER_S * len(self._mesh.peers))
            wait_s = self._groups.deadline - self._mesh.now()
            await self._changed.wait(None if wait_s == math.inf else max(0.0, wait_s))

    def reconcile(self) -> None:
        """Bring router and record in line with the inputs."""
        limit, count = self._options.limit, len(self._mesh.peers)
        self._is_large = limit > 0 and count > (limit * 3 // 4 if self._is_large else limit)
        if self._is_large and self._router_can:
            self._update_router(count)
        elif self._settings is not None:
            log.info("floods are no longer limited", extra=kv(peers=count))
            self._settings = self._receivers = None
            self._to_router(FloodUpdate(None, replace=True))
        self._macs.enabled = self.is_active
        if self._settings is None or not self._settings.snoops:
            self._listeners = _STARTING
        wanted = self._listeners.groups
        self._groups.update(None if wanted is None else frozenset(wanted), self._mesh.now())
        groups = self._groups.published
        self._mesh.describe(
            groups=None if groups is None else encode_groups(groups),
            lan=self._is_large and self._has_lan(),
        )

    def _update_router(self, count: int) -> None:
        ipam, is_new = self._ipam, self._receivers is None
        if self._receivers is None:
            log.info("floods are limited", extra=kv(peers=count))
            self._receivers = Receivers(() if ipam is None else ipam.allocator.durable_ring)
        if is_new or self._records_changed:
            records = self._mesh.peer_infos()
            self._receivers.set_peers(records)
            lacking = (CHANNEL not in each.features for each in records.values())
            self._has_old_peers = any(lacking) or bool(self._mesh.old_routers())
        if ipam is not None and (is_new or self._lists_changed):
            self._receivers.set_lists(ipam.allocator.outside.lists())
        self._records_changed = self._lists_changed = False
        settings = self._desired_settings(count)
        if settings != self._settings or self._receivers.has_changes:
            self._settings = settings
            self._to_router(FloodUpdate(settings, is_new, *self._receivers.take_changes()))

    def _desired_settings(self, count: int) -> FloodSettings:
        settings = FloodSettings(
            self._macs.prefix, self._options.multicast, snoops=not self._why_not_snooping()
        )
        if self._ipam is None:
            return settings  # no address has a known host, so a rate limit would cut off all
        start, end = self._ipam.universe.range
        prefix = self._options.plan.prefix
        return msgspec.structs.replace(
            settings,
            first=start,
            last=end - 1,
            prefix=b"" if prefix is None else prefix.network_address.packed[: PREFIX_BITS // 8],
            floods_per_s=max(FLOODS_PER_S_MIN, FLOODS_PER_S // count),
        )

    def _set_feature(self, *, takes_directed: bool) -> None:
        own = self._mesh.own_info()
        features = () if own is None else own.features
        if (CHANNEL in features) != takes_directed:
            others = tuple(each for each in features if each != CHANNEL)
            self._mesh.describe(features=(*others, CHANNEL) if takes_directed else others)

    # --- reasons ---------------------------------------------------------------------------------

    def _why_flooded(self) -> str:
        if not self._options.limit:
            return "--flood-limit is 0"
        if not self._is_large:
            return f"the network has no more than {self._options.limit} peers"
        return "the router is older than control" if self._router_can is False else _STARTING.reason

    def _why_multicast_flooded(self) -> str:
        if not self._options.multicast:
            return _NO_SNOOPING
        if self._has_old_peers:
            return "the network has old routers"
        is_complete = len(self._mesh.peer_infos()) == len(self._mesh.peers) - 1
        return "" if is_complete else "some peers have not said what they listen to"

    def _why_not_snooping(self) -> str:
        reasons = {
            _NO_SNOOPING: not self._options.multicast,
            "the bridge is joined to a LAN": self._has_lan(),
            "another policy controller may drop IGMP and MLD": self._options.other_filter,
            "the network has old routers": self._has_old_peers,
        }
        return next((reason for reason, applies in reasons.items() if applies), "")
