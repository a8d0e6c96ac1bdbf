"""Maintains host routes in containers that are on both an open and an isolated network.

An open network is one that is not isolated. A *foreign address* belongs to a container on an open
network, but lies in the subnet of an isolated network (see :class:`NamedNetwork`). In a container
that is on both networks, the isolated network's route has the longer prefix. Packets for a foreign
address would thus go to the isolated network, which drops them. A host route (/32 or /128) sends
them to the open network instead.

Ref: docs/protocol/attachments.md#named-networks.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Final, NamedTuple

from weftnet.base.attempts import attempt_all
from weftnet.base.ip import Address, Family
from weftnet.base.reconciler import Reconciler
from weftnet.containers.attachments import Attachments
from weftnet.containers.records import Attachment, is_of_docker_driver
from weftnet.linux import link_requests as req
from weftnet.linux.errors import NetnsError, NetnsGoneError
from weftnet.linux.links import find_link
from weftnet.linux.policy_routing import METRIC, change, marked_route, table_routes
from weftnet.linux.rtnetlink import RouteSocket
from weftnet.networks.service import NetworkService

_PAUSE_S: Final = 0.05
_RETRY_S: Final = 5.0


class _Route(NamedTuple):
    destination: Address
    source: Address


class ForeignRoutes:
    """The reconciler of these routes.

    It skips Docker's endpoints, because the Docker driver sets their routes.
    """

    def __init__(self, service: NetworkService, attachments: Attachments, bridge: str) -> None:
        self._service = service
        self._registry = attachments.registry
        self._host = attachments.host
        self._plan = attachments.allocations.mapping.plan
        self._bridge = bridge
        self._applied: dict[Attachment, set[_Route]] = {}
        self._is_settled = False  # an earlier run may have left routes

    async def run(self) -> None:
        """Follow attachments and networks until cancelled. The registry has to be open."""
        rounds = Reconciler(
            "route containers to foreign addresses",
            self._reconcile,
            debounce_s=_PAUSE_S,
            retry_s=(_PAUSE_S, _RETRY_S),
        )
        self._registry.changed.connect(lambda _: rounds.request())
        self._service.changed.connect(rounds.request)
        await rounds.run(at_once=True)

    async def _reconcile(self) -> None:
        """Apply the routes that have changed."""
        has_foreign = any(one.foreign_addresses for one in self._service.own())
        if self._is_settled and not has_foreign and not any(self._applied.values()):
            return
        by_container: dict[str, list[Attachment]] = {}
        for record in self._registry.records:
            if record.bridge == self._bridge and record.netns:
                by_container.setdefault(record.container, []).append(record)
        desired = dict(pair for each in by_container.values() for pair in self._desired(each))
        for record, routes in self._applied.items():
            if routes and (now := self._registry.get(*record.key)) is not None:
                desired.setdefault(now, set())
        before, self._applied, self._is_settled = self._applied, {}, False

        async def apply(record: Attachment, routes: set[_Route]) -> None:
            if before.get(record) != routes:
                await self._host.run(self._apply, record, routes)
            self._applied[record] = routes

        await attempt_all(apply(*each) for each in desired.items())
        self._is_settled = True

    def _desired(self, records: list[Attachment]) -> Iterator[tuple[Attachment, set[_Route]]]:
        """Yield each of a container's attachments on an open network, with its desired routes.

        Yield nothing if the container is on no isolated network.
        """
        networks = {
            address: self._service.network_of(address)
            for record in records
            for address in record.addresses
        }
        if not any(networks.values()) or all(map(is_of_docker_driver, records)):
            return
        foreign: set[Address] = {
            ipv4 if own.version == 4 else self._plan.mapped(ipv4)
            for own, network in networks.items()
            if network is not None
            for ipv4 in network.foreign_addresses
        }
        foreign -= {each.ip for each in networks}
        for record in records:
            if sources := [each for each in record.addresses if networks[each] is None]:
                found = {ip: own.ip for own in sources for ip in foreign if ip in own.network}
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
