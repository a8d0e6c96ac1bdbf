"""The HTTP routes that attach, detach, list and audit containers: ``/attach`` and ``/audit``.

These routes are served only on the Unix socket. They make the node enter network namespaces, which
must not be possible through the TCP port, since every user of this host can reach that port.

    POST   /attach/{id}     takes an :class:`AttachBody` as JSON, and returns the attachment.
                            "Requested" lists those of its addresses that this request named, and
                            "Created" lists the networks that this request created.
    DELETE /attach/{id}     ?ifname= &addr=SPEC… &network=NAME… &all=true &netns=PATH; returns the
                            removed addresses
    GET    /attach          {"Attachments": […], "Stopped": […], "Expose": {"Mac", "Addresses"},
                            "NamedNetworks": whether the node has networks by name}
    GET    /audit           reports leftovers: {"Leaks", "Problems", "Unattached", "Notes"}

For the syntax of SPEC, see :mod:`weftnet.host.address_spec`. A POST that waits for addresses is
cancelled when its client disconnects.

    400  the request is invalid
    409  the interface name is already in use
    500  the kernel refused an operation
    503  no address or bridge port is free, or a disk write failed; the client should try again
"""

from __future__ import annotations

from collections.abc import Callable, Container
from contextlib import AbstractAsyncContextManager, nullcontext
from typing import Any

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from weftnet.api.caller import caller_of
from weftnet.api.guard import RefusedError, read_body
from weftnet.api.routing import CLIENT_GONE, JSON, Endpoint, route
from weftnet.api.views.printable import json_bytes
from weftnet.base.errors import ConfigError
from weftnet.containers.attaching import AttachRequest
from weftnet.containers.attachments import Attachments
from weftnet.containers.audit import Audit, Owned, audit
from weftnet.containers.inventory import read_addresses
from weftnet.containers.liveness.origins import Origin
from weftnet.containers.local_networks import Entered, NetworkReferences
from weftnet.containers.persistent.hosts_file import HostsOptions
from weftnet.containers.persistent.operations import PersistentAttachments, Wanted
from weftnet.containers.records import Attachment, Key, has_link
from weftnet.host.address_spec import AddressSpec, parse_specs
from weftnet.linux.addresses import list_addresses
from weftnet.linux.interface_names import DEFAULT_IFNAME
from weftnet.linux.links import find_link
from weftnet.linux.netns import Netns
from weftnet.linux.rtnetlink import RouteSocket
from weftnet.options.common import DEFAULT_BRIDGE


class AttachBody(msgspec.Struct, forbid_unknown_fields=True):
    """The body of a request to attach a container.

    The network namespace is given by ``netns``, a path on the host, or by ``pid``. ``addresses``
    are SPECs; without any, the container gets an address of the default subnet. An empty ``bridge``
    means the node's own bridge. ``networks`` has the names of the networks to join. If it names a
    single network, ``addresses`` may give that network's subnet.

    If ``runtime`` is set, the attachment is persistent: the node restores it whenever the container
    starts. For ``runtime``, ``hosts`` and ``aliases``, see
    :mod:`weftnet.containers.persistent.entries`.
    """

    netns: str = ""
    pid: int = 0
    ifname: str = DEFAULT_IFNAME
    bridge: str = ""
    addresses: list[str] = []
    multicast_route: bool = True
    mtu: int | None = None
    hairpin: bool = True
    label: str = ""
    timeout_s: float | None = None
    runtime: Origin | None = None
    hosts: HostsOptions | None = None
    aliases: tuple[str, ...] | None = None
    networks: list[str] = []
    default_route: bool = True


class ContainerHost(msgspec.Struct, frozen=True):
    """The parts of the node that the routes need.

    ``owned`` lists the addresses that this node has allocated; it is None on a node without IPAM.
    If ``persistent`` is None, every attachment ends with its network namespace.
    """

    attachments: Attachments
    bridge: str = DEFAULT_BRIDGE
    owned: Callable[[], Owned] | None = None
    persistent: PersistentAttachments | None = None
    networks: NetworkReferences | None = None
    overdue: Container[Key] = ()

    async def audit(self) -> Audit:
        """Search for leftovers of attachments."""
        persistent = () if self.persistent is None else set(self.persistent.entries)
        return await audit(self.attachments, self.bridge, self.owned, persistent, self.overdue)

    def running(self) -> list[Attachment]:
        """Return the records of all attachments, without those of stopped containers."""
        stopped = (
            set() if self.persistent is None else {one.key for one in self.persistent.stopped()}
        )
        return [one for one in self.attachments.registry.records if one.key not in stopped]


def routes(host: ContainerHost | None) -> list[Route]:
    """Return the routes. Without ``host`` there are none, and the paths respond with 404."""
    if host is None:
        return []
    endpoints = _Endpoints(host)
    return [
        _route("/attach/{id}", endpoints.attach, "POST"),
        _route("/attach/{id}", endpoints.detach, "DELETE"),
        _route("/attach", endpoints.listed, "GET"),
        _route("/audit", endpoints.audit, "GET"),
    ]


def record(attachment: Attachment) -> dict[str, Any]:
    """Return an attachment as a record for JSON."""
    return {
        "Container": attachment.container,
        "Interface": attachment.ifname,
        "Mac": attachment.mac,
        "MTU": attachment.mtu,
        "Addresses": list(map(str, attachment.addresses)),
        "Bridge": attachment.bridge,
        "HostInterface": attachment.host_ifname,
        "Network": attachment.network,
        "Netns": attachment.netns,
        "Label": attachment.label,
    }


class _Endpoints:
    """The handlers of the routes, one method each."""

    def __init__(self, host: ContainerHost) -> None:
        self._host = host
        self._attachments = host.attachments
        self._persistent = {} if host.persistent is None else host.persistent.entries

    async def attach(self, request: Request) -> Response:
        """Attach a container."""
        body = _decoded(await read_body(request))
        specs = () if body.networks and not body.addresses else tuple(parse_specs(body.addresses))
        with self._netns(body.netns, body.pid) as netns, caller_of(request).while_present():
            async with self._entering(body, specs) as entered:
                return _json(await self._attach(request.path_params["id"], netns, body, entered))
        return Response(status_code=CLIENT_GONE)

    def _entering(
        self, body: AttachBody, specs: tuple[AddressSpec, ...]
    ) -> AbstractAsyncContextManager[Entered]:
        is_own = body.bridge in ("", self._host.bridge)
        if body.networks and not is_own:
            raise ConfigError("--network: networks are on the node's bridge; leave out --bridge")
        if body.networks or (is_own and self._host.networks is not None):
            return self._networks().entering(body.networks, specs, body.timeout_s)
        return nullcontext(Entered(specs))

    def _networks(self) -> NetworkReferences:
        if self._host.networks is None:
            raise ConfigError(
                "--network: a node on Kubernetes or without --ipalloc-range has no networks by "
                "name; give an address instead"
            )
        return self._host.networks

    async def _attach(
        self, container: str, netns: Netns, body: AttachBody, entered: Entered
    ) -> dict[str, Any]:
        asked = AttachRequest(
            container=container,
            netns=netns,
            ifname=body.ifname,
            bridge=body.bridge or self._host.bridge,
            addresses=entered.specs,
            mtu=body.mtu,
            hairpin=body.hairpin,
            multicast_route=body.multicast_route,
            label=body.label,
            timeout_s=body.timeout_s,
        )
        if (persistent := self._host.persistent) is None:
            made, problem = await self._attachments.attach(asked), ""
        else:
            default_route = None if body.default_route and not body.networks else body.default_route
            wanted = Wanted(body.runtime, body.hosts, body.aliases, default_route)
            made, problem = await persistent.attach(asked, wanted)
        requested = self._attachments.allocations.requested(made, entered.specs)
        found = self._record(made) | {"Requested": list(map(str, requested))}
        if entered.created:
            plan = self._attachments.allocations.mapping.plan
            found["Created"] = {
                one.name: list(map(str, plan.networks(one.subnet))) for one in entered.created
            }
        return found | {"NotLasting": problem} if problem else found

    async def detach(self, request: Request) -> Response:
        """Detach a container, or remove some of its addresses."""
        query = request.query_params
        addresses = query.getlist("addr")
        specs = parse_specs(addresses) if addresses else []
        if names := query.getlist("network"):
            specs += self._networks().specs_of(names)
            if not specs and query.get("all") != "true":
                return _json([])
        ident, ifname = request.path_params["id"], query.get("ifname", DEFAULT_IFNAME)
        everything = query.get("all") == "true"
        path = query.get("netns", "")
        netns = self._netns(path, 0) if path else None
        try:
            gone = await (self._host.persistent or self._attachments).detach(
                ident, ifname, specs, everything=everything, netns=netns
            )
        finally:
            if netns is not None:
                netns.close()
        if self._host.networks is not None:
            await self._host.networks.drop_unused()
        return _json(list(map(str, gone)))

    async def listed(self, _: Request) -> Response:
        """Return all attachments, and the bridge's own addresses."""
        host = self._attachments.host
        expose = await host.run(_expose, host.netlink, self._host.bridge)
        found: dict[str, list[dict[str, Any]]] = {"Attachments": [], "Stopped": []}
        for each in self._attachments.registry.records:
            # An attachment that a container runtime made is listed until that runtime removes it,
            # even if its interface is gone.
            is_attached = each.network or has_link(each)
            found["Attachments" if is_attached else "Stopped"].append(self._record(each))
        return _json({**found, "Expose": expose, "NamedNetworks": bool(self._host.networks)})

    async def audit(self, _: Request) -> Response:
        """Return the result of an audit."""
        return _json((await self._host.audit()).to_json())

    def _record(self, attachment: Attachment) -> dict[str, Any]:
        return record(attachment) | {"Lasting": attachment.key in self._persistent}

    def _netns(self, path: str, pid: int) -> Netns:
        if bool(path) == bool(pid):
            raise ConfigError("netns: give the path of a network namespace or a pid, one of them")
        if path and not path.startswith("/"):
            raise ConfigError(f'netns: "{path}" is not an absolute path')
        if pid < 0:
            raise ConfigError(f"pid: {pid} is not the id of a process")
        return self._attachments.host.files.netns(path or f"/proc/{pid}/ns/net")


def _expose(netlink: RouteSocket, bridge: str) -> dict[str, Any]:
    link = find_link(netlink, bridge)
    if link is None:
        return {"Mac": "", "Addresses": []}
    found = list_addresses(netlink, link.index)
    return {"Mac": link.mac, "Addresses": list(map(str, read_addresses(found, link.index)))}


def _decoded(body: bytes) -> AttachBody:
    try:
        return msgspec.json.decode(body, type=AttachBody)
    except (msgspec.DecodeError, UnicodeError) as err:
        raise ConfigError(f"the request's body: {err}") from err


def _route(path: str, endpoint: Endpoint, method: str) -> Route:
    async def guarded(request: Request) -> Response:
        if not caller_of(request).is_unix:
            raise RefusedError(403, f"{path.split('/')[1]} is served on the Unix socket only")
        return await endpoint(request)

    return route(path, guarded, method)


def _json(value: Any) -> Response:
    return Response(json_bytes(value), media_type=JSON)
