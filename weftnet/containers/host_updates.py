"""The updates that the host service gets from the attachments: ports, and the use of gateways."""

from __future__ import annotations

import errno
from functools import partial
from ipaddress import IPv4Address, ip_address

from weftnet.base.errors import WeftError
from weftnet.base.ip import Address
from weftnet.containers.attachments import Attachments
from weftnet.containers.records import Attachment, has_link
from weftnet.host.addresses.actions import Use
from weftnet.host.files import HostFiles
from weftnet.host.service import HostService
from weftnet.ipam.addresses import EXPOSE_IDENT
from weftnet.ipam.service import IpamService
from weftnet.linux import link_requests as req
from weftnet.linux.links import find_link
from weftnet.linux.rtnetlink import RouteSocket


def connect_host(host: HostService, attachments: Attachments, ipam: IpamService | None) -> None:
    """Keep the host service up to date, and IPAM's list of IPv6 addresses outside the range."""
    registry, others = attachments.registry, attachments.allocations.other_ipams

    def list_fixed_ipv6(*_: object) -> None:
        if ipam is not None:
            exposed = ((EXPOSE_IDENT, each.address) for each in host.exposed)
            further = (*exposed, *others.ipv6_addresses())
            ipam.set_fixed_ipv6(attachments.allocations.fixed_ipv6(registry.records, further))

    host.addresses.read_use = partial(gateway_use, attachments, host.addresses.own)
    host.links_changed.connect(list_fixed_ipv6)
    registry.watch(host.set_ports)
    registry.watch(lambda _: host.set_published(others.published_ports(registry.records)))
    registry.watch(list_fixed_ipv6)


async def gateway_use(attachments: Attachments, bridge: str, number: IPv4Address) -> Use:
    """Return whether a container on ``bridge`` has a route through ``number``, in either family.

    Both the records and the containers' own routes count, because a route that was added by hand
    inside a container is in no record.
    """
    plan = attachments.allocations.mapping.plan
    addresses: set[Address] = {number} if plan.prefix is None else {number, plan.mapped(number)}
    near = [
        record
        for record in attachments.registry.records
        if record.bridge == bridge
        and any(one in each.network for each in record.addresses for one in addresses)
    ]
    if any(route.gateway in addresses for record in near for route in record.routes):
        return Use.USED
    uses = (_read_use(attachments.host.files, one, addresses) for one in near if has_link(one))
    return await attachments.host.run(
        lambda: next((each for each in uses if each is not Use.UNUSED), Use.UNUSED)
    )


def _read_use(files: HostFiles, record: Attachment, addresses: set[Address]) -> Use:
    def gateways() -> set[Address]:
        with RouteSocket() as inside:
            link = find_link(inside, record.ifname)
            if link is None:
                return set()
            requests = [req.list_routes(link.index, each.version) for each in addresses]
            found = [each for one in requests for each in inside.one(one, errno.EAFNOSUPPORT).found]
            return {ip_address(via) for each in found if (via := each.get_attr("RTA_GATEWAY"))}

    try:
        with files.netns(record.netns) as netns:
            is_used = netns.ident == record.netns_id and addresses & netns.run(gateways)
    except WeftError:
        return Use.UNKNOWN
    return Use.USED if is_used else Use.UNUSED
