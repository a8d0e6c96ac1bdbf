"""The kernel calls that give a container's namespace its layout. They block.

Source of truth: docs/protocol/docker.md#overlapping-subnets.
"""

from __future__ import annotations

import errno
from collections.abc import Mapping
from functools import partial
from typing import Final

import msgspec

from weftnet.base.errors import NetlinkError
from weftnet.containers.interfaces import has_ipv6
from weftnet.containers.inventory import container_end
from weftnet.docker.messages import EndpointOptions
from weftnet.docker.routes import DEFAULT, Layout, UpLink, Veth, entries
from weftnet.linux import link_requests as req
from weftnet.linux import policy_routing
from weftnet.linux.links import Link, find_link, find_link_of
from weftnet.linux.netns import Netns
from weftnet.linux.rtnetlink import RouteSocket
from weftnet.linux.settings.interfaces import enable_ipv6, guard_container_end, set_all

#: Docker numbers its interfaces without a look at the namespace, so these need another prefix.
_NAMES: Final = "ethwex%d"


class Applied(msgspec.Struct, frozen=True):
    """The host ends whose placement is complete, and whether IPv6 has only the node's route.

    ``routes_ipv6`` is None until the interface for that route is ready.
    """

    placed: tuple[str, ...]
    routes_ipv6: bool | None


def apply_layout(
    host: RouteSocket, netns: Netns, layout: Layout, unplaced: Mapping[str, EndpointOptions]
) -> Applied:
    """Place the interfaces with the host ends ``unplaced``, and reconcile the routes.

    Raises:
        WeftError: the kernel refused, or the namespace is the host's.
    """
    netns.refuse_own()
    with netns.run(RouteSocket) as inside:
        up = {veth.port: link for veth in layout.veths if (link := _up_link(host, veth.port))}
        placed = []
        for veth in (each for each in layout.veths if each.port in unplaced):
            options, is_early = unplaced[veth.port], layout.is_early(veth, up)
            end = _move(host, inside, netns, veth.port, options.ifname or _NAMES)
            netns.run(partial(_configure, inside, end, veth, options, is_early=is_early))
            if link := _up_link(host, veth.port):
                up[veth.port] = link
            if not is_early:
                placed.append(veth.port)
        others = policy_routing.reconcile(inside, list(entries(layout, up)))
    if any(
        one.fallback and (one.port not in up or layout.is_early(one, up)) for one in layout.veths
    ):
        return Applied(tuple(placed), None)
    has_ours = any(
        one.fallback and 6 in up[one.port].versions for one in layout.veths if one.port in up
    )
    has_other = any(
        (one.destination, one.table) == (DEFAULT[6], policy_routing.MAIN) for one in others
    )
    return Applied(tuple(placed), has_ours and not has_other)


def is_up(host: RouteSocket, port: str) -> bool:
    """Return whether the container's end of a pair is up in a container."""
    return _up_link(host, port) is not None


def _up_link(host: RouteSocket, port: str) -> UpLink | None:
    link = find_link(host, port)
    if link is None or (seen := container_end(host, link)) is None or not seen.up:
        return None
    return UpLink(link.peer_index, frozenset(each.version for each in seen.addresses))


def _move(host: RouteSocket, inside: RouteSocket, netns: Netns, port: str, name: str) -> Link:
    if (link := find_link(host, port)) is not None and link.peer_nsid is None:
        host.one(req.move(link.peer_index, name, netns.fileno()))
        link = find_link(host, port)  # the index changes if the container has it already
    if link is None or (end := find_link_of(inside, link.peer_index)) is None:
        raise NetlinkError("find", port, "no such interface", errno.ENODEV)
    return end


def _configure(
    inside: RouteSocket, end: Link, veth: Veth, options: EndpointOptions, *, is_early: bool
) -> None:
    # Docker before 28 turns IPv6 off in a new namespace, which would remove an early address
    addresses = [each for each in veth.addresses if each.version == 4 or not is_early]
    guard_container_end(end.name)
    if has_ipv6(addresses):
        enable_ipv6(end.name)
    for each in addresses:
        request = req.add_address(end.index, each, has_route=each.version == 6)
        inside.one(request, errno.EEXIST)
    set_all(end.name, filter(None, options.sysctls.split(",")))
    inside.one(req.set_up(end.index, end.name))
