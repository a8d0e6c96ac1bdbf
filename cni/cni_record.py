"""The CNI record, stored as an attachment's ``memo``, and conversions to and from a result.

The result of an ADD is not stored. A repeated ADD gets the same one, composed again from the
attachment and its :class:`CniRecord`.

Source of truth: docs/protocol/cni.md#results, #other-commands.
"""

from __future__ import annotations

from collections.abc import Iterable
from ipaddress import ip_address
from typing import Any, Self

import msgspec
from msgspec.structs import replace

from weftnet.base.errors import CniError
from weftnet.cni.codes import Code
from weftnet.cni.config import (
    WeaveNetConfig,
)
from weftnet.cni.result import Ip, Link, Result, Route
from weftnet.containers.interfaces import DesiredInterface
from weftnet.containers.records import Attachment
from weftnet.host.firewall.ports import Published


class PortMapping(msgspec.Struct, frozen=True):
    """Ports that a runtime wants published, with netavark's keys; ``host_ip`` "" means any."""

    host_port: int
    container_port: int
    protocol: str = "tcp"
    host_ip: str = ""
    range: int = 1


class CniRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The facts about an attachment that only weave-net needs.

    ``sandbox`` is the network namespace as the runtime named it. ``gateway`` serves all addresses
    that have none of their own in ``gateways``. ``pod`` holds the pod's values of CNI_ARGS,
    ``names`` the container's DNS names. ``directory`` is that of host-local's addresses.
    ``ports`` are published; ``routed_here`` is true if the default route leads through this host.
    ``gateway6`` and ``ports6`` are for IPv6, which earlier releases do not expect in the others.
    ``unique``: the container is podman's, and no replica.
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
    """List the published ports of attachments, which are given oldest first.

    The newest comes first, since an older one with the same port is of a container that has ended.
    Each network of a container has all its ports. They lead to the interface by which replies
    leave: the oldest that has a default route.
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
                    one.protocol,
                    ip_address(one.host_ip) if one.host_ip else None,
                    one.host_port,
                    address,
                    one.container_port,
                    one.range,
                    cni_record.routed_here,
                )
                for one in ports
                for address in [each.ip for each in record.addresses if each.version == version][:1]
            ]
    return found


def _has_default(record: Attachment) -> bool:
    return any(not one.destination.prefixlen for one in record.routes)


def compose(record: Attachment, bridge_mac: str, host_mac: str) -> Result:
    """Return the CNI result of an attachment.

    ``bridge_mac`` and ``host_mac`` are those of the bridge and of the interface's end on the host.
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
    """Return the expected state: the parts of our attachment that the runtime still lists.

    The hairpin mode is the one configured now.
    """
    inside = {
        index
        for index, link in enumerate(previous.links)
        if link.name == known.ifname and link.sandbox
    }
    if not inside:
        raise CniError(Code.GENERAL, f"prevResult does not list {known.ifname}")
    listed = [ip.address for ip in previous.ips if ip.link in inside]
    missing = [str(address) for address in known.addresses if address not in listed]
    if missing:
        raise CniError(Code.GENERAL, f"prevResult lacks address {missing[0]}")
    still = {one.destination for one in previous.routes}
    return replace(
        known.desired(),
        addresses=tuple(listed),
        routes=tuple(route for route in known.routes if route.destination in still),
        mtu=None,
        hairpin=config.hairpin,
    )
