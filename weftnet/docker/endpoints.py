"""The network driver's endpoints, each of which is an attachment of the node.

Docker does not say which container an endpoint is for, and its API does not respond while it starts
containers at boot. So an attachment begins under the endpoint's id, and gets the container's when
Docker can be asked (:mod:`weftnet.docker.sync`). The name of its host end, which has the beginning
of the endpoint's id, never changes.

Source of truth: docs/protocol/docker.md#endpoints.
"""

from __future__ import annotations

import errno
import re
from ipaddress import IPv4Interface, IPv6Interface
from typing import Final

import anyio
from anyio.abc import TaskGroup
from msgspec.structs import replace

from weftnet.base.errors import ClaimConflictError, ConfigError
from weftnet.base.ip import Family, Interface
from weftnet.base.keyed_locks import KeyedLocks
from weftnet.containers.attaching import AttachRequest
from weftnet.containers.interfaces import logged
from weftnet.containers.inventory import ContainerEnd, container_end
from weftnet.containers.records import Attachment
from weftnet.containers.service import ContainerService
from weftnet.docker.messages import WAIT_S, EndpointInterface, EndpointRequest, Reply, parsed
from weftnet.docker.networks import Networks
from weftnet.docker.pools import Pools
from weftnet.docker.sandboxes import Sandboxes
from weftnet.docker.settings import Network, check_endpoint_options
from weftnet.linux import link_requests as req
from weftnet.linux.interface_names import host_ifname
from weftnet.linux.links import find_link, read_link

#: The beginning of ``Attachment.network``; no name of a CNI network has a colon.
_NETWORK_PREFIX: Final = "docker:"
#: The container's end while it is on the host, named as Weave Net names it.
_OFFERED: Final = re.compile("vethwg[0-9a-z]{9}")


def port_of(endpoint: str) -> str:
    """Return the name of an endpoint's host end."""
    return host_ifname(endpoint, "", legacy=True)


def is_endpoint(record: Attachment) -> bool:
    """Return whether an attachment is known to be an endpoint of the driver."""
    return record.network.startswith(_NETWORK_PREFIX)


class Endpoints:
    """The endpoints on the node's own bridge.

    Methods raise WeftError if a request is invalid, or the kernel, allocator or disk fails.
    """

    def __init__(
        self,
        containers: ContainerService,
        pools: Pools,
        networks: Networks,
        sandboxes: Sandboxes,
        tasks: TaskGroup,
    ) -> None:
        attachments = self._attachments = containers.attachments
        self._registry = attachments.registry
        self._host = attachments.host
        self._pools = pools
        self._plan = pools.addresses.plan
        self._networks = networks
        self._sandboxes = sandboxes
        self._bridge = containers.bridge
        self._bridge_ready = containers.bridge_ready
        self._tasks = tasks
        self._locks = KeyedLocks()
        #: The host ends after Leave, which a late description must not put back.
        self.left: set[str] = set()
        self._deleting: dict[str, anyio.Event] = {}

    def find(self, port: str) -> Attachment | None:
        """Return the attachment with this host end."""
        return next((each for each in self._registry.records if each.host_ifname == port), None)

    async def restore(self) -> None:
        """Serve the namespaces of the endpoints that the node had before its start."""
        for record in filter(is_endpoint, self._registry.records):
            if record.netns:
                await self._sandboxes.join(record.netns, record)

    async def create(self, request: EndpointRequest) -> Reply:
        """Attach an endpoint, with the container's end left on the host."""
        endpoint, given = request.endpoint, request.interface or EndpointInterface()
        network = self._networks.get(request.network)
        number, addresses = self._addresses(given, network)
        await self._await_deletions()
        ident = self._pools.ident_for(number)
        try:
            network = await self._networks.settings_for(request.network, number.network)
            if not network.inherited:
                check_endpoint_options(request.options or {})
                await self._networks.acquire(request.network)
            with anyio.move_on_after(WAIT_S):
                await self._bridge_ready.wait()
            async with self._locks.hold(port_of(endpoint)):
                for each in dict.fromkeys(filter(None, map(self._plan.number, addresses))):
                    if each != number:  # by --ip6, or from a pool of its own
                        await self._pools.end_lease(self._pools.ident_for(each), is_attached=False)
                    await self._claim(ident, each, network)
                record = await self._attachments.attach(
                    AttachRequest(
                        container=endpoint,
                        netns=None,
                        ifname=offered(endpoint),
                        bridge=self._bridge,
                        fixed=addresses,
                        mtu=network.mtu,
                        mac=given.mac_address or None,
                        multicast_route=False,
                        network=_NETWORK_PREFIX + request.network,
                        ident=ident,
                    )
                )
        finally:
            await self._pools.end_lease(ident, is_attached=self._registry.has_ident(ident))
        # Docker refuses a response that repeats what it has given
        added = {} if given.mac_address else {"MacAddress": record.mac}
        if addresses[-1].version == 6 and not given.address6:
            added["AddressIPv6"] = str(addresses[-1])
        return {"Interface": added} if added else {}

    def _addresses(
        self, given: EndpointInterface, network: Network
    ) -> tuple[IPv4Interface, tuple[Interface, ...]]:
        """Return the number that was leased for an endpoint, and the addresses for its record.

        The driver adds the mapped address on a network without ``--ipv6``, such as one that is
        older than the prefix. With that option, Docker omits it only for a container with IPv6
        turned off.
        """
        ipv6 = None
        if given.address6:
            ipv6 = parsed(IPv6Interface, given.address6, "the endpoint's IPv6 address")
            if not given.address and (number := self._plan.number(ipv6)) is not None:
                return number, (ipv6,)
        ipv4 = parsed(IPv4Interface, given.address, "the endpoint's IPv4 address")
        number = self._pools.number_of(ipv4)
        adds_mapped = Family.IPV6 in self._plan.families and network.fits_ipv6 and not network.ipv6
        if ipv6 is None and adds_mapped:
            ipv6 = self._plan.mapped(number)
        if Family.IPV4 in self._plan.families:
            return number, (number,) if ipv6 is None else (number, ipv6)
        if ipv6 is None:
            raise ConfigError("the node has only IPv6, which is off in this container or network")
        return number, (ipv6,)

    async def _claim(self, ident: str, address: IPv4Interface, network: Network) -> None:
        try:
            await self._pools.addresses.claim(ident, address, timeout_s=WAIT_S)
        except ClaimConflictError as err:
            options = "--ip6 or --ip" if Family.IPV6 in self._plan.families else "--ip"
            remedy = f"give another {options}"
            if network.dockers_ipam:
                remedy += ", or create the network with --ipam-driver weave"
            raise ClaimConflictError(f"{err}; {remedy}") from err

    async def delete(self, request: EndpointRequest) -> Reply:
        """Begin to detach an endpoint; one that is unknown is no error.

        Docker need not wait while the kernel deletes the pair, which takes tens of milliseconds. It
        ignores a failure anyway, which the next comparison with its endpoints makes up for.
        """
        port = port_of(request.endpoint)
        if port not in self._deleting:
            self._deleting[port] = anyio.Event()
            self._tasks.start_soon(self._delete, port)
        return {}

    async def _delete(self, port: str) -> None:
        try:
            with logged("cannot detach an endpoint of Docker"):
                await self.remove(port)
        finally:
            self._deleting.pop(port).set()

    async def _await_deletions(self) -> None:
        """Wait for the detaches that have begun, whose addresses Docker takes for free."""
        for done in list(self._deleting.values()):
            await done.wait()

    async def remove(self, port: str) -> None:
        """Detach the endpoint with this host end."""
        async with self._locks.hold(port):
            if (record := self.find(port)) is not None:
                await self._attachments.detach(*record.key, everything=True)

    async def identify(
        self, endpoint: str, network: str, container: str, name: str, sandbox: str
    ) -> bool:
        """Record the container of an endpoint; return False if it has no interface there yet."""
        port = port_of(endpoint)
        await self._sandboxes.place(port)
        async with self._locks.hold(port):
            record = self.find(port)
            if record is None or (seen := await self._host.run(self._container_end, port)) is None:
                return False
            with self._host.files.netns(sandbox) as netns:
                known = replace(
                    record,
                    container=container,
                    ifname=seen.ifname,
                    label=name,
                    network=_NETWORK_PREFIX + network,
                    netns=sandbox,
                    netns_id=netns.ident,
                    # a container may have IPv6 turned off
                    addresses=_present(record.addresses, seen),
                )
            if known != record:
                await self._attachments.rename(record, known)
            if port in self.left:
                return False
            await self._sandboxes.join(sandbox, known)
        return True

    async def remove_unclaimed(self) -> None:
        """Delete the pairs without a record that Docker has moved back to the host."""
        for link in map(read_link, (await self._host.run(self._list_links))):
            port = port_of(link.name.removeprefix("vethwg"))
            if _OFFERED.fullmatch(link.name) and not (self._locks.is_held(port) or self.find(port)):
                request = req.delete_link(link.index, link.name)
                await self._host.run(self._host.netlink.one, request, errno.ENODEV)

    def _list_links(self) -> list[bytes]:
        return self._host.netlink.one(req.list_links()).found

    def _container_end(self, port: str) -> ContainerEnd | None:
        link = find_link(self._host.netlink, port)
        seen = None if link is None else container_end(self._host.netlink, link)
        return seen if seen is not None and seen.up else None


def _present(addresses: tuple[Interface, ...], seen: ContainerEnd) -> tuple[Interface, ...]:
    found = tuple(each for each in addresses if each.version == 4 or each in seen.addresses)
    return found or addresses


def offered(endpoint: str) -> str:
    """Return the name that the container's end of an endpoint has while it is on the host."""
    return f"vethwg{endpoint[:9]}"
