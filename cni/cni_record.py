"""This module defines what the plugin ``weave-net`` stores about an attachment.

The :class:`CniRecord` is stored as JSON in the attachment's field ``memo``. The result of an ADD is
not stored. For a repeated ADD, :func:`compose` builds the same result again from the attachment and
its CNI record.

Ref: docs/protocol/cni.md#results, #other-commands.
"""

from __future__ import annotations

from collections.abc import Iterable
from ipaddress import ip_address
from typing import Any, Final, Self

import msgspec
from msgspec.structs import replace

from weftnet.base.errors import CniError
from weftnet.cni.codes import CniCode
from weftnet.cni.config import (
    WeaveNetConfig,
)
from weftnet.cni.result import Ip, Link, Result, Route
from weftnet.containers.interfaces import DesiredInterface
from weftnet.containers.records import Attachment
from weftnet.host.firewall.ports import Published

PROTOCOLS: Final = ("tcp", "udp", "sctp")


class PortMapping(msgspec.Struct, frozen=True):
    """Ports that a runtime wants published. The fields are named as in netavark's input.

    An empty ``host_ip`` means any address of the host.
    """

    host_port: int
    container_port: int
    protocol: str = "tcp"
    host_ip: str = ""
    range: int = 1


class CniRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The facts about an attachment that only weave-net needs.

    Attributes:
        sandbox: The network namespace as the runtime named it.
        gateway: The gateway of all addresses that have no entry in ``gateways``.
        gateway6: The same for IPv6, since ``gateway`` is always an IPv4 address.
        pod: The pod's values from CNI_ARGS.
        names: The container's DNS names.
        directory: The directory in which host-local keeps the container's addresses.
        ports: The ports that are published by IPv4.
        ports6: The ports that are published by IPv6.
        routed_here: Whether the container's default route leads through this host.
        unique: Whether podman runs the container, and no label marks the container as a replica,
            which may have the same names as containers on other hosts.
    """

    ipam_type: str = ""
    sandbox: str = ""
    gateway: str = ""
    gateway6: str = ""
    gateways: dict[str, str] = {}
    dns: dict[str, Any] = {}
    pod: dict[str, str] = {}
    names: tuple[str, ...] = ()
    directory: str = msgspec.field(default="", name="folder")  # the stored key
    ports: tuple[PortMapping, ...] = ()
    ports6: tuple[PortMapping, ...] = ()
    routed_here: bool = False
    unique: bool = False

    @classmethod
    def of(cls, record: Attachment | None) -> Self:
        """Return the CNI record of an attachment; an empty one if weave-net has stored none."""
        if record is None or not record.memo:
            return cls()
        try:
            return msgspec.json.decode(record.memo, type=cls)
        except msgspec.DecodeError:
            return cls()


def published_ports(records: Iterable[Attachment]) -> list[Published]:
    """List the published ports of ``records``, which must be ordered oldest first.

    The result has the newest container first, so that it wins a conflict. If an older container
    has published the same port, that older container must have ended.

    Each attachment of a container lists all the container's ports. The ports are forwarded to the
    interface by which replies leave, which is the oldest interface with a default route.
    """
    chosen: dict[str, tuple[Attachment, CniRecord]] = {}
    for record in records:
        cni_record = CniRecord.of(record)
        if cni_record.ports or cni_record.ports6:
            before, _ = chosen.get(record.container, (None, None))
            if before is None or before.netns_id != record.netns_id or not _has_default(before):
                chosen[record.container] = record, cni_record
    found = []
    for record, cni_record in reversed(chosen.values()):
        for version, ports in ((4, cni_record.ports), (6, cni_record.ports6)):
            found += [
                Published(
                    port.protocol,
                    ip_address(port.host_ip) if port.host_ip else None,
                    port.host_port,
                    address,
                    port.container_port,
                    port.range,
                    cni_record.routed_here,
                )
                for port in ports
                for address in [each.ip for each in record.addresses if each.version == version][:1]
            ]
    return found


def _has_default(record: Attachment) -> bool:
    return any(not one.destination.prefixlen for one in record.routes)


def compose(record: Attachment, bridge_mac: str, host_mac: str) -> Result:
    """Return the CNI result of an attachment.

    ``bridge_mac`` is the MAC address of the bridge, ``host_mac`` that of the veth's host end.
    """
    cni_record = CniRecord.of(record)
    ips = []
    for address in record.addresses:
        named = (cni_record.gateways.get(str(address)), cni_record.gateway, cni_record.gateway6)
        gateways = (ip_address(text) for text in named if text)
        ips.append(
            Ip(address, next((g for g in gateways if g.version == address.version), None), 2)
        )
    return Result(
        links=(
            Link(record.bridge, bridge_mac),
            Link(record.host_ifname, host_mac),
            Link(record.ifname, record.mac, cni_record.sandbox or record.netns, record.mtu or None),
        ),
        ips=tuple(ips),
        routes=tuple(Route(one.destination, one.gateway) for one in record.routes),
        dns=cni_record.dns,
    )


def expected_state(known: Attachment, config: WeaveNetConfig, previous: Result) -> DesiredInterface:
    """Return the state that CHECK expects: the parts of our attachment that ``previous`` lists.

    The hairpin mode comes from the current configuration, not from the attachment.
    """
    inside = {
        index
        for index, link in enumerate(previous.links)
        if link.name == known.ifname and link.sandbox
    }
    if not inside:
        raise CniError(CniCode.GENERAL, f"prevResult does not list {known.ifname}")
    listed = [ip.address for ip in previous.ips if ip.link in inside]
    missing = [str(address) for address in known.addresses if address not in listed]
    if missing:
        raise CniError(CniCode.GENERAL, f"prevResult lacks address {missing[0]}")
    still = {one.destination for one in previous.routes}
    return replace(
        known.desired(),
        addresses=tuple(listed),
        routes=tuple(route for route in known.routes if route.destination in still),
        mtu=None,
        hairpin=config.hairpin,
    )
