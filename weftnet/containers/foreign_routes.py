"""Host routes to foreign addresses, in containers that are on an open and on an isolated network.

A foreign address (one of ``NamedNetwork.outsiders``) is on an open network, but lies in an isolated
subnet. In such a container the longer prefix would lead its packets to the isolated network, which
drops them.

Source of truth: docs/protocol/attachments.md#named-networks.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import suppress
from typing import Final, NamedTuple

from weftnet.base.errors import WeftError
from weftnet.base.ip import Address, Family
from weftnet.base.log import kv
from weftnet.base.trigger import Trigger
from weftnet.containers.attachments import Attachments
from weftnet.containers.records import Attachment, is_of_docker_driver
from weftnet.linux import link_requests as req
from weftnet.linux.errors import NetnsError, NetnsGoneError
from weftnet.linux.links import find_link
from weftnet.linux.policy_routing import METRIC, change, marked_route, table_routes
from weftnet.linux.rtnetlink import RouteSocket
from weftnet.networks.service import NetworkService

log = logging.getLogger(__name__)

_PAUSE_S: Final = 0.05
_RETRY_S: Final = 5.0


class _Route(NamedTuple):
    destination: Address
    source: Address


class ForeignRoutes:
    """The reconciler of these routes, but for Docker's endpoints, whose driver has all routes."""

    def __init__(self, service: NetworkService, attachments: Attachments, bridge: str) -> None:
        self._service = service
        self._registry = attachments.registry
        self._host = attachments.host
        self._plan = attachments.allocations.mapping.plan
        self._bridge = bridge
        self._applied: dict[Attachment, set[_Route]] = {}

    async def run(self) -> None:
        """Follow attachments and networks until cancelled. The registry has to be open."""
        changed = Trigger()
        self._registry.changed.connect(lambda _: changed.set())
        self._service.changed.connect(changed.set)
        is_settled = await self._reconcile()  # an earlier run may have left routes
        while True:
            await changed.wait(None if is_settled else _RETRY_S, debounce_s=_PAUSE_S)
            has_foreign = any(one.outsiders for one in self._service.own())
            if has_foreign or not is_settled or any(self._applied.values()):
                is_settled = await self._reconcile()

    async def _reconcile(self) -> bool:
        """Apply the routes that have changed; return False after a failure."""
        by_container: dict[str, list[Attachment]] = {}
        for record in self._registry.records:
            if record.bridge == self._bridge and record.netns:
                by_container.setdefault(record.container, []).append(record)
        desired = dict(pair for each in by_container.values() for pair in self._desired(each))
        for record, routes in self._applied.items():
            if routes and (now := self._registry.get(*record.key)) is not None:
                desired.setdefault(now, set())
        before, self._applied = self._applied, {}
        for record, routes in desired.items():
            try:
                if before.get(record) != routes:
                    await self._host.run(self._apply, record, routes)
                self._applied[record] = routes
            except WeftError as err:
                fields = kv(container=record.container, err=err)
                log.warning("cannot change a container's routes, will retry", extra=fields)
        return len(self._applied) == len(desired)

    def _desired(self, records: list[Attachment]) -> Iterator[tuple[Attachment, set[_Route]]]:
        """Yield the routes of each interface on an open network, if the container has both."""
        networks = {
            each: self._service.network_of(each) for one in records for each in one.addresses
        }
        if not any(networks.values()) or all(map(is_of_docker_driver, records)):
            return
        foreign: set[Address] = {
            number if address.version == 4 else self._plan.mapped(number)
            for address, network in networks.items()
            if network is not None
            for number in network.outsiders
        }
        foreign -= {each.ip for each in networks}
        for record in records:
            if sources := [each for each in record.addresses if networks[each] is None]:
                found = {one: own.ip for own in sources for one in foreign if one in own.network}
                foreign -= found.keys()
                yield record, set(map(_Route._make, found.items()))

    def _apply(self, record: Attachment, desired: set[_Route]) -> None:
        """Set the routes of an interface, unless its container has stopped. This blocks."""
        with suppress(NetnsGoneError, NetnsError), self._host.files.netns(record.netns) as netns:
            if netns.ident == record.netns_id:
                with netns.run(RouteSocket) as inside:
                    if (link := find_link(inside, record.ifname)) is not None:
                        families = {Family.of(each) for each in record.addresses}
                        _set_routes(inside, link.index, families, desired)


def _set_routes(
    inside: RouteSocket, index: int, families: set[Family], desired: set[_Route]
) -> None:
    present = [
        each
        for family in families
        for each in table_routes(inside, family)
        if each.destination.prefixlen and (each.index, each.metric) == (index, METRIC)
    ]
    wanted = (marked_route(req.host_network(to), index, None, source) for to, source in desired)
    change(inside, present, wanted)
