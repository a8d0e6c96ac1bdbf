"""This module is the CNI plugin ``weave-net``, which connects a container to the bridge.

:mod:`weftnet.containers.attachments` creates the attachment, gets its addresses from Weave's IPAM,
keeps its record and cleans up after a crash. This module does the CNI part: it turns the
configuration into a request, calls other IPAMs, and turns the record into a result.

Ref: docs/reference/cni.md#configuration, docs/protocol/cni.md#add, #del,
#other-commands.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from ipaddress import IPv4Network
from pathlib import Path
from typing import Any, Final, Protocol

import anyio
import msgspec
from msgspec.structs import replace

from weftnet.base.attempts import attempt_together
from weftnet.base.errors import CniError, NetlinkError, WeftError
from weftnet.base.ip import Interface, Network
from weftnet.base.log import kv
from weftnet.base.threads import run_in_thread
from weftnet.cni import fields
from weftnet.cni.cni_networks import CniNetworks
from weftnet.cni.cni_record import CniRecord, compose, expected_state
from weftnet.cni.codes import CniCode, invalid, unsupported
from weftnet.cni.config import (
    BUILT_IN_IPAM,
    WeaveIpamConfig,
    WeaveNetConfig,
    allocation_timeout,
    gateways_of,
    parse_static,
    parse_weave_ipam,
    parse_weave_net,
    routes_of,
    subnet_of,
    valid_attachments,
)
from weftnet.cni.gateway import Bridges, Gateways, RoutePlan
from weftnet.cni.host_ports import with_ports
from weftnet.cni.hostlocal.config import directory_of
from weftnet.cni.ipams import HOST_LOCAL_TYPES, NEEDS_INTERFACE, AddressClaims, Ipams, no_allocation
from weftnet.cni.network_lists import may_add_qdisc
from weftnet.cni.plugin import Call, PodAddressing
from weftnet.cni.readiness import Readiness
from weftnet.cni.result import Ip, Result, merge
from weftnet.containers.attaching import AttachRequest
from weftnet.containers.attachments import Attachments
from weftnet.containers.inventory import Overlap, overlaps
from weftnet.containers.records import Attachment, has_link
from weftnet.containers.verify import problems
from weftnet.host.address_spec import AddressSpec, FixedAddress, FromSubnet
from weftnet.linux import link_requests as req
from weftnet.linux.links import find_link
from weftnet.linux.netns import Netns
from weftnet.linux.routes import is_local
from weftnet.linux.rtnetlink import RouteSocket

#: The fraction of an ADD's timeout for which it waits for the bridge while the node is not ready.
_BRIDGE_SHARE: Final = 0.5
_BRIDGE_STEP_S: Final = 0.05
#: CHECK waits this long for the expected state, since a change right after ADD may take a moment.
_CHECK_WAIT_S: Final = 1.0
_CHECK_STEP_S: Final = 0.05
_POD_KEYS: Final = (
    "K8S_POD_NAMESPACE",
    "K8S_POD_NAME",
    "K8S_POD_UID",
    "K8S_POD_INFRA_CONTAINER_ID",
)

log = logging.getLogger(__name__)

#: Registers the DNS names in the attachments of a container, and serves its queries.
Naming = Callable[[str, list[Attachment], Netns], Awaitable[None]]


class Resolvers(Protocol):
    """The source of the node's resolver settings."""

    def __call__(self, subnet: IPv4Network | None = None) -> dict[str, Any]:
        """Return the settings for a container in a subnet, under the keys of a CNI result."""


class WeaveNet:
    """The plugin ``weave-net``.

    ``readiness`` returns the node's problem, if it has one. ``mtu`` and ``dns`` return the default
    MTU and resolver settings of containers on the node's own bridge. ``networks`` is the directory
    of the runtime's CNI configuration files, or None for a runtime that chains no plugins.

    ``naming`` is None on a node without DNS. ``addressing`` is None outside a Kubernetes cluster.
    ``named`` is None on a node without named networks.
    """

    def __init__(
        self,
        attachments: Attachments,
        ipams: Ipams,
        gateways: Gateways,
        bridges: Bridges,
        own_bridge: str,
        readiness: Readiness | None = None,
        mtu: Callable[[], int] | None = None,
        dns: Resolvers | None = None,
        naming: Naming | None = None,
        addressing: PodAddressing | None = None,
        networks: Path | None = None,
        named: CniNetworks | None = None,
    ) -> None:
        self._named = named
        self._networks = networks
        self._naming = naming
        self._addressing = addressing
        self._mtu = mtu or int
        self._dns = dns
        self._attachments = attachments
        self._registry = attachments.registry
        self._host = attachments.host
        self._allocations = attachments.allocations
        self._ipams = ipams
        self._gateways = gateways
        self._bridges = bridges
        self._own_bridge = own_bridge
        self._readiness = readiness

    def _config(self, call: Call) -> WeaveNetConfig:
        return parse_weave_net(call.base, call.environment.args, self._own_bridge)

    def _netns(self, call: Call) -> Netns:
        """Open the container's network namespace, by the stub's descriptor if there is one.

        Without a descriptor the path of CNI_NETNS is used.

        Raises:
            NetnsError, NetnsGoneError, PlatformError: as :meth:`Netns.open`.
        """
        path, fd = call.environment.netns, call.netns_fd
        files = self._host.files
        netns = files.netns(path) if fd is None else Netns.from_fd(fd, path)
        try:
            netns.refuse_own()
        except BaseException:
            netns.close()
            raise
        return netns

    # --- ADD -------------------------------------------------------------------------------------

    async def add(self, call: Call) -> Result:
        """Attach the container; if it is attached already, return the same result again."""
        config = self._config(call)
        is_overlay = config.bridge == self._own_bridge and call.base.ipam_type in BUILT_IN_IPAM
        if config.needs_network and not (is_overlay and self._named):
            key = "internal" if config.internal else "network"
            remedy = "it needs the node's own bridge and IPAM, outside of Kubernetes"
            raise unsupported(key, call.base.raw[key], remedy)
        await await_bridge(self._bridges, config, self._own_bridge, self._readiness)
        with self._netns(call) as netns, self._gateways.attaching():
            known = self._registry.get(call.container_id, call.ifname)
            if known is not None and known.network not in ("", call.base.name):
                raise CniError(
                    CniCode.INTERFACE_EXISTS,
                    f"interface {call.ifname} belongs to network {known.network}",
                )
            if (
                known is not None
                and known.memo
                and known.netns_id == netns.ident
                and await self._host.run(_has_link, netns, call.ifname)
            ):
                return await self._result(config, known)
            if call.base.ipam_type in BUILT_IN_IPAM:
                record = await self._attach_built_in(call, config, netns)
            else:
                record = await self._attach_delegated(call, config, netns)
            if self._naming is not None:
                await self._naming(call.container_id, self._records_of(call.container_id), netns)
        await self._warn_of_overlaps(call, record)
        return await self._result(config, record)

    def _records_of(self, container: str) -> list[Attachment]:
        return self._registry.by_container.find(container)

    async def _warn_of_overlaps(self, call: Call, record: Attachment) -> None:
        """Warn of overlapping subnets in the log and to the runtime.

        Without the warning nothing shows why packets take the wrong interface.
        """
        for one in await self._host.run(_overlaps, self._host.netlink, record):
            if self._named is not None and self._named.is_harmless(one):
                continue
            text = (
                f"subnet {one.subnet} of {record.ifname} overlaps with {one.other} of "
                f"{one.other_ifname}: packets to addresses in both leave by one interface only; "
                "give the networks subnets that do not overlap"
            )
            call.notes.append(f"warning: {text}")
            log.warning("subnets overlap", extra=kv(container=call.container_id, reason=text))

    async def _attach_built_in(
        self, call: Call, config: WeaveNetConfig, netns: Netns
    ) -> Attachment:
        """Attach the container with addresses from Weave's own IPAM."""
        if self._allocations.allocator is None:
            raise no_allocation()
        ipam = parse_weave_ipam(call.base, call.environment.args)
        if self._named is None or config.bridge != self._own_bridge:
            return await self._attach_in_subnet(call, config, netns, ipam)
        async with self._named.entering(call, config, ipam) as completed:
            return await self._attach_in_subnet(call, config, netns, completed)

    async def _attach_in_subnet(
        self, call: Call, config: WeaveNetConfig, netns: Netns, ipam: WeaveIpamConfig
    ) -> Attachment:
        mapping = self._allocations.mapping
        subnet, static = subnet_of(ipam, mapping), parse_static(ipam, mapping)
        specs: list[AddressSpec] = [FixedAddress(one) for one in static]
        if static:
            # Choose the gateway by the IPv4 subnet that IPAM records (the ring subnet), whatever
            # IPv6 prefix length was requested, because the gateway's address is allocated there.
            asked = mapping.of_all([mapping.ring_address(one) or one for one in static])
            networks = [one.network for one in asked]
        else:
            networks = list(mapping.plan.networks(subnet))
        gateways = gateways_of(ipam, mapping)
        served = [(one, gateways.get(one.version)) for one in self._served(call, netns, networks)]
        plan = await self._gateways.plan(
            call, config.bridge, routes_of(ipam, mapping), served, gateways
        )
        chosen = await self._attach_pod(call, config, netns, plan, None if static else subnet)
        return chosen or await self._attach(
            call, config, netns, plan, addresses=tuple(specs or [FromSubnet(subnet)])
        )

    def _served(self, call: Call, netns: Netns, networks: Iterable[Network]) -> list[Network]:
        """Return the first network of each IP family.

        If the interface already exists in ``netns``, leave out the families in which it has no
        address, because a running container gets no new family.
        """
        first: dict[int, Network] = {}
        for network in networks:
            first.setdefault(network.version, network)
        known = self._registry.get(call.container_id, call.ifname)
        if known is None or known.netns_id not in (None, netns.ident) or not has_link(known):
            return list(first.values())
        versions = {each.version for each in known.addresses}
        return [network for version, network in first.items() if version in versions]

    async def _attach_pod(
        self,
        call: Call,
        config: WeaveNetConfig,
        netns: Netns,
        plan: RoutePlan,
        network: IPv4Network | None,
    ) -> Attachment | None:
        """Attach a pod whose address the cluster chooses; see :class:`PodAddressing`."""

        async def attach(spec: AddressSpec) -> Attachment:
            return await self._attach(call, config, netns, plan, addresses=(spec,))

        return None if self._addressing is None else await self._addressing(call, network, attach)

    async def _attach_delegated(
        self, call: Call, config: WeaveNetConfig, netns: Netns
    ) -> Attachment:
        """Attach the container with addresses from another IPAM; release them after a failure."""
        ipam_type = call.base.ipam_type
        if ipam_type == NEEDS_INTERFACE:
            raise unsupported(
                "ipam.type",
                ipam_type,
                "it needs the interface, which is created only once the address is known",
            )
        # Without a subnet, this call attaches nothing. It only refuses a pod whose annotations ask
        # for a particular address, because the other IPAM would silently ignore the annotations.
        await self._attach_pod(call, config, netns, RoutePlan({}, ()), None)
        ipam = self._ipams.of_type(ipam_type)
        ident = self._attachments.ident_for(call.container_id, call.ifname)
        claims = AddressClaims(self._allocations.allocator, ident)
        given = await claims.obtain(call, ipam)
        try:
            ips = [ip for ip in given.ips if _is_for(ip, given, call.ifname)]
            plan = await self._gateways.plan_delegated(call, config.bridge, given, ips)
            gateways = {str(ip.address): str(ip.gateway) for ip in ips if ip.gateway}
            fixed = tuple(ip.address for ip in ips)
            return await self._attach(
                call, config, netns, plan, fixed=fixed, gateways=gateways, dns=given.dns
            )
        except BaseException:
            await claims.release(call, ipam)
            raise

    async def _attach(
        self,
        call: Call,
        config: WeaveNetConfig,
        netns: Netns,
        plan: RoutePlan,
        *,
        addresses: tuple[AddressSpec, ...] = (),
        fixed: tuple[Interface, ...] = (),
        gateways: dict[str, str] | None = None,
        dns: Any = None,
        cni_record: CniRecord | None = None,
    ) -> Attachment:
        args = call.environment.args
        cni_record = replace(
            cni_record or await self._requested_ports(call, config, plan),
            ipam_type=call.base.ipam_type,
            sandbox=call.environment.netns,
            gateway=str(plan.gateways.get(4) or ""),
            gateway6=str(plan.gateways.get(6) or ""),
            gateways=gateways or {},
            dns=dict(config.dns or dns or self._usual_dns(config, self._subnet_in(addresses))),
            pod={key: args[key] for key in _POD_KEYS if key in args},
            names=fields.requested_names(call.base.raw, args),
            directory=str(directory_of(call.base))
            if call.base.ipam_type in HOST_LOCAL_TYPES
            else "",
        )
        may_get_qdisc = self._networks is not None and await run_in_thread(
            may_add_qdisc, self._networks, call.base.name
        )
        record = await self._attachments.attach(
            AttachRequest(
                container=call.container_id,
                netns=netns,
                ifname=call.ifname,
                bridge=config.bridge,
                addresses=addresses,
                fixed=fixed,
                routes=tuple(req.Route(one.destination, one.gateway) for one in plan.routes),
                mtu=config.mtu or self._usual_mtu(config) or None,
                mac=config.mac or None,
                hairpin=config.hairpin,
                multicast_route=config.multicast_route,
                network=call.base.name,
                label=_label(call),
                memo=msgspec.json.encode(cni_record).decode(),
                timeout_s=allocation_timeout(config.timeout_s),
                arrived_at=call.arrived_at,
                may_get_qdisc=may_get_qdisc,
            )
        )
        if cni_record.ports or cni_record.ports6:
            await self._publish(record)
        return record

    async def _requested_ports(
        self, call: Call, config: WeaveNetConfig, plan: RoutePlan
    ) -> CniRecord:
        """Return a record with the call's host ports, and whether their replies pass this host."""
        found = with_ports(CniRecord(), fields.table(call.base.raw, "runtimeConfig"))
        hops = [str(one.gateway) for one in plan.routes if not one.destination.prefixlen]
        if hops and (found.ports or found.ports6) and config.bridge == self._own_bridge:
            return replace(found, routed_here=await run_in_thread(all, map(is_local, hops)))
        return found

    async def _publish(self, record: Attachment) -> None:
        """Apply the rules for the published ports. If that fails, detach the container.

        netavark sends no teardown after a failed setup.
        """
        try:
            await self._gateways.publish()
        except BaseException:
            with anyio.CancelScope(shield=True):
                await self._attachments.detach(*record.key, everything=True)
            raise

    def _usual_mtu(self, config: WeaveNetConfig) -> int:
        """Return the MTU for a configuration that names none; 0 on bridges that are not ours."""
        return self._mtu() if config.bridge == self._own_bridge else 0

    def _subnet_in(self, addresses: tuple[AddressSpec, ...]) -> IPv4Network | None:
        """Return the ring subnet of the first requested address, or None if there is none."""
        match addresses:
            case (FromSubnet(subnet), *_) if subnet is not None:
                return self._allocations.mapping.plan.ring_subnet(subnet)
            case (FixedAddress(address), *_):
                return self._allocations.mapping.plan.ring_subnet(address.network)
        return None

    def _usual_dns(
        self, config: WeaveNetConfig, subnet: IPv4Network | None = None
    ) -> dict[str, Any]:
        """Return the resolver settings to use if neither the configuration nor IPAM has any."""
        return self._dns(subnet) if self._dns and config.bridge == self._own_bridge else {}

    async def _result(self, config: WeaveNetConfig, record: Attachment) -> Result:
        bridge = await self._bridges.get(record.bridge)
        outer = await self._host.run(find_link, self._host.netlink, record.host_ifname)
        ours = compose(record, bridge.mac, "" if outer is None else outer.mac)
        return ours if config.previous is None else merge(config.previous, ours)

    # --- DEL -------------------------------------------------------------------------------------

    async def delete(self, call: Call) -> None:
        """Detach the container and release its addresses."""
        known = self._registry.get(call.container_id, call.ifname)
        if known is not None and known.network not in ("", call.base.name):
            call.notes.append(
                f"{call.ifname} belongs to network {known.network}, so nothing is released"
            )
            return
        netns: Netns | None = None
        if known is None and call.environment.netns:
            try:
                netns = self._netns(call)
            except WeftError as err:
                call.notes.append(str(err))
        try:
            await self._attachments.detach(
                call.container_id, call.ifname, everything=True, netns=netns
            )
        finally:
            if netns is not None:
                netns.close()
        if known is not None:
            await self._hand_over_routes(call, known)
        types = {call.base.ipam_type, CniRecord.of(known).ipam_type} - set(BUILT_IN_IPAM)
        for ipam_type in sorted(types):
            await self._ipams.of_type(ipam_type).delete(call)

    async def _hand_over_routes(self, call: Call, gone: Attachment) -> None:
        """Add the routes of the container's other attachments that ``gone`` had displaced.

        If two attachments have a route to the same destination, such as a default route, only the
        first route is installed. When its attachment goes, the other route must take over.
        """
        lost = {one.destination for one in gone.routes}
        heirs = [
            record
            for record in self._records_of(gone.container)
            if any(one.destination in lost for one in record.routes)
        ]
        if heirs and call.environment.netns:
            with suppress(WeftError), self._netns(call) as netns:  # the container may have ended
                await self._host.run(_add_routes, netns, heirs)

    # --- CHECK, GC, STATUS -----------------------------------------------------------------------

    async def check(self, call: Call) -> None:
        """Check that the attachment is as ADD left it, as far as ``prevResult`` still lists it."""
        config = self._config(call)
        if config.previous is None:
            raise invalid("prevResult is missing", "CHECK needs it")
        known = self._registry.get(call.container_id, call.ifname)
        if known is None or known.network not in ("", call.base.name):
            raise CniError(
                CniCode.GENERAL,
                f"{call.ifname} of container {call.container_id} is not attached to this network",
            )
        with self._netns(call) as netns:
            desired = expected_state(known, config, config.previous)
            deadline = anyio.current_time() + _CHECK_WAIT_S
            while found := await self._host.run(
                problems, self._host.netlink, netns, desired, host_name=known.host_ifname
            ):
                if anyio.current_time() > deadline:
                    raise CniError(CniCode.GENERAL, found[0], "; ".join(found[1:]))
                await anyio.sleep(_CHECK_STEP_S)
        if call.base.ipam_type in BUILT_IN_IPAM:
            await self._check_held(known)
        else:
            await self._ipams.of_type(call.base.ipam_type).check(call)

    async def _check_held(self, known: Attachment) -> None:
        if missing := await self._allocations.missing(known):
            raise CniError(
                CniCode.GENERAL, f"address {missing[0]} is no longer allocated to {known.ident}"
            )

    async def collect(self, call: Call) -> None:
        """Detach this network's attachments that the runtime does not list as valid (GC)."""
        valid = set(valid_attachments(call.base)) | self._gateways.exposed(call.base.name)
        failed: list[str] = []

        async def remove(record: Attachment) -> None:
            try:
                await self._attachments.detach(*record.key, everything=True)
                log.info("attachment removed by GC", extra=kv(container=record.container))
            except (WeftError, OSError) as err:
                failed.append(f"{record.container} {record.ifname}: {err}")

        ours = [one for one in self._registry.records if one.network == call.base.name]
        await attempt_together(remove(one) for one in ours if one.key not in valid)
        try:
            await self._ipams.of_type(call.base.ipam_type).collect(_with_valid(call, valid))
        except WeftError as err:
            failed.append(str(err))
        if failed:
            raise CniError(
                CniCode.GENERAL, f"GC is incomplete, {len(failed)} steps failed", "; ".join(failed)
            )

    async def status(self, call: Call) -> None:
        """Check that an ADD could be served now."""
        config = self._config(call)
        try:
            bridge = await self._host.run(find_link, self._host.netlink, config.bridge)
        except NetlinkError as err:
            raise CniError(CniCode.UNAVAILABLE, "netlink request failed", str(err)) from err
        if bridge is None:
            raise missing_bridge(config.bridge, self._own_bridge, CniCode.LIMITED)
        if not bridge.up:
            raise CniError(CniCode.LIMITED, f"bridge {config.bridge} is down")
        await self._ipams.of_type(call.base.ipam_type).status(call)


async def await_bridge(
    bridges: Bridges, config: WeaveNetConfig, own: str, readiness: Readiness | None
) -> None:
    """Wait until the configured bridge exists, while the node is not ready.

    A starting node serves calls before it has created its ``own`` bridge.

    Raises:
        CniError: code 102, the bridge is missing, and did not appear in time either.
        NetlinkError: the kernel refused.
    """
    deadline = anyio.current_time() + config.timeout_s * _BRIDGE_SHARE
    while not (await bridges.get(config.bridge)).mac:
        if readiness is None or readiness() is None or anyio.current_time() > deadline:
            bridges.changed()  # the node may have created the bridge since the last lookup
            if (await bridges.get(config.bridge)).mac:
                return
            raise missing_bridge(config.bridge, own)
        await anyio.sleep(_BRIDGE_STEP_S)


def missing_bridge(bridge: str, own: str, code: CniCode = CniCode.BRIDGE_MISSING) -> CniError:
    """Return the error for a missing bridge; the node creates only the one called ``own``."""
    remedy = (
        f"create it at each boot: ip link add {bridge} type bridge && ip link set {bridge} up"
        if bridge != own
        else "the node creates it when its router starts; see weft status"
    )
    return CniError(code, f"bridge {bridge} is missing", remedy)


def _overlaps(host: RouteSocket, record: Attachment) -> list[Overlap]:
    link = find_link(host, record.host_ifname)
    return [] if link is None else overlaps(host, link)


def _has_link(netns: Netns, ifname: str) -> bool:
    with netns.run(RouteSocket) as inside:
        return find_link(inside, ifname) is not None


def _add_routes(netns: Netns, records: list[Attachment]) -> None:
    """Add the missing routes of attachments; those that the kernel refuses stay missing."""
    with netns.run(RouteSocket) as inside:
        for record in records:
            if (link := find_link(inside, record.ifname)) is not None:
                networks = [one.network for one in record.addresses]
                inside.batch(req.add_routes(link.index, record.routes, networks))


def _is_for(ip: Ip, given: Result, ifname: str) -> bool:
    """Return whether IPAM's result assigns the address to this interface or to no interface."""
    return ip.link is None or ip.link >= len(given.links) or given.links[ip.link].name == ifname


def _label(call: Call) -> str:
    args = call.environment.args
    parts = (args.get("K8S_POD_NAMESPACE", ""), args.get("K8S_POD_NAME", ""))
    return "/".join(part for part in parts if part.isprintable() and part)


def _with_valid(call: Call, valid: set[tuple[str, str]]) -> Call:
    """Return the call with ``valid`` as its valid attachments.

    ``valid`` includes the bridges' addresses, which other IPAMs have recorded as containers.
    """
    entries = [{"containerID": one, "ifname": ifname} for one, ifname in sorted(valid)]
    raw: dict[str, Any] = {**call.base.raw, "cni.dev/valid-attachments": entries}
    raw.pop("cni.dev/attachments", None)
    given = msgspec.json.encode(raw)
    return replace(call, base=replace(call.base, raw=raw, given=given))
