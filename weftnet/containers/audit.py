"""The audit behind ``weft audit``, which searches for leftovers of attachments.

It finds interfaces without records, records without interfaces, and unused addresses. The audit
changes nothing, and skips containers that are being attached or detached. It compares addresses
only if the allocator can list them. A container may start or end between two steps of a
comparison, so a fault is reported only if a second comparison finds it too.

Ref: docs/protocol/attachments.md#records-and-recovery; the output format is Weftnet's own.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Container, Iterable
from ipaddress import IPv4Address, IPv4Interface
from typing import Any, Final

import anyio.lowlevel
import msgspec

from weftnet.containers.attachments import Attachments
from weftnet.containers.inventory import (
    ContainerEnd,
    HostEnd,
    addresses_on,
    container_end,
    host_ends,
)
from weftnet.containers.records import Attachment, Key, has_namespace, is_of_docker_driver
from weftnet.containers.registry import AttachmentRegistry
from weftnet.containers.verify import host_problems
from weftnet.ipam.idents import ANONYMOUS_IDENT, GATEWAY_IDENT, NETWORK_IDENT, exposed_bridge
from weftnet.ipam.mapping import ring_addresses_of
from weftnet.linux.rtnetlink import RouteSocket

_AT_ONCE: Final = 1000
_CONFIRM_S: Final = 0.5
#: Each ident in the allocator, with its addresses. An ident is the name of the addresses' owner.
Owned = Iterable[tuple[str, tuple[IPv4Interface, ...]]]


class Audit(msgspec.Struct):
    """The result of an audit, as sentences for people.

    - ``leaks``: leftovers of errors.
    - ``problems``: faults of existing attachments, and what containers have changed on them.
    - ``unattached``: unused addresses under an ident that a user chose. They may be intended.
    - ``notes``: other findings that may be intended. Most are about interfaces that lack the link
      alias in which the node writes the container's ID.
    """

    leaks: list[str] = msgspec.field(default_factory=list)
    problems: list[str] = msgspec.field(default_factory=list)
    unattached: list[str] = msgspec.field(default_factory=list)
    notes: list[str] = msgspec.field(default_factory=list)

    def to_json(self) -> dict[str, Any]:
        """Return the result as ``weft audit --json`` prints it."""
        return {
            "Leaks": self.leaks,
            "Problems": self.problems,
            "Unattached": self.unattached,
            "Notes": self.notes,
        }


async def audit(
    attachments: Attachments,
    bridge: str,
    owned: Callable[[], Owned] | None = None,
    persistent: Collection[Key] = (),
    overdue: Container[Key] = (),
) -> Audit:
    """Compare the records with the kernel's interfaces and the allocator's addresses.

    ``bridge`` is the node's own bridge. Attachments in ``persistent`` may be without an interface.
    So may that of a container that has ended, unless its release is ``overdue``.

    Raises:
        NetlinkError: the kernel refused to list links or addresses.
        ConfigError: the records cannot be read.
    """
    first = await _compare(attachments, bridge, owned, persistent, overdue)
    if not (faults := {*first.leaks, *first.problems}):
        return first
    await anyio.sleep(_CONFIRM_S)
    result = await _compare(attachments, bridge, owned, persistent, overdue)
    result.leaks = [each for each in result.leaks if each in faults]
    result.problems = [each for each in result.problems if each in faults]
    return result


async def _compare(
    attachments: Attachments,
    bridge: str,
    owned: Callable[[], Owned] | None,
    persistent: Collection[Key],
    overdue: Container[Key],
) -> Audit:
    registry, host = attachments.registry, attachments.host
    stored = await registry.stored()
    result, ends = await host.run(
        _compare_with_kernel, attachments, _idle(registry), persistent, overdue
    )
    records = {record.key: record for record in registry.records}
    known = {record.host_ifname for record in records.values()}
    for end in ends:
        if end.link.name in known:
            continue  # _compare_with_kernel has compared it with its record
        if end.alias is None or end.bridge not in ("", bridge):
            if end.bridge == bridge:
                result.notes.append(
                    f"interface {end.link.name} has no alias that names its container"
                )
        elif (end.alias.container, end.alias.ifname) not in records and not registry.is_changing(
            end.alias.container
        ):
            result.leaks.append(f"interface {end.link.name} of {end.alias} has no record")
    for record in stored:
        if registry.is_changing(record.container):
            continue
        if record.key not in records:
            result.leaks.append(f"record of {_name(record)} belongs to no attachment")
        elif record.under_way is not None:
            result.leaks.append(f"record of {_name(record)} was never finished")
    if owned is not None:
        await _compare_addresses(result, attachments, owned())
    return result


def _idle(registry: AttachmentRegistry) -> list[Attachment]:
    """Return the records of the containers that are not being attached or detached."""
    return [record for record in registry.records if not registry.is_changing(record.container)]


def _compare_with_kernel(
    attachments: Attachments,
    records: list[Attachment],
    persistent: Collection[Key],
    overdue: Container[Key],
) -> tuple[Audit, list[HostEnd]]:
    result, host = Audit(), attachments.host.netlink
    ends = host_ends(host, expected=[record.host_ifname for record in records])
    by_name = {end.link.name: end for end in ends}
    for record in records:
        end = by_name.get(record.host_ifname)
        addresses = ", ".join(map(str, record.addresses))
        if end is None:
            if has_namespace(record, attachments.host.files):
                result.leaks.append(f"{_name(record)} has lost its interface, but still runs")
            elif record.key in persistent:
                result.notes.append(
                    f"{addresses} reserved for {_name(record)} until it starts again"
                )
            elif record.key in overdue:
                result.leaks.append(f"record of {_name(record)} has no interface")
            else:
                result.notes.append(
                    f"{addresses} of {_name(record)}, which has ended, is freed soon"
                )
            continue
        if record.host_ifname in attachments.duplicates.disconnected:
            result.notes.append(f"{_name(record)} is disconnected: its address is a duplicate")
            continue
        found = host_problems(host, record.desired(), host_name=record.host_ifname)
        if (seen := container_end(host, end.link)) is not None:
            found += _changes(record, seen)
        # Docker keeps the interface on the host before a container starts and after it ends. And
        # the kernel deletes the host end only some time after an ended container's namespace.
        elif not is_of_docker_driver(record) and has_namespace(record, attachments.host.files):
            found.append("its veth peer is not visible")
        result.problems += [f"{_name(record)}: {text}" for text in found]
    return result, ends


def _changes(record: Attachment, seen: ContainerEnd) -> list[str]:
    """List what a container has changed on its interface."""
    if not seen.up:  # which also removes the IPv6 addresses
        return ["the interface is down"]
    found = [f"address {one} is missing" for one in record.addresses if one not in seen.addresses]
    added = (each for each in seen.addresses if each not in record.addresses)
    found += (f"address {each} was not given to it" for each in added)
    if record.mtu not in (0, seen.mtu):
        found.append(f"its MTU is {seen.mtu}, not {record.mtu}")
    return found


async def _compare_addresses(result: Audit, attachments: Attachments, owned: Owned) -> None:
    registry, host = attachments.registry, attachments.host
    allocations = attachments.allocations
    by_ident = {record.ident: record for record in registry.records}
    exposed: list[tuple[str, IPv4Interface]] = []
    held: dict[str, set[IPv4Address]] = {}  # a set: one address may occur with two prefix lengths
    for count, (ident, cidrs) in enumerate(owned):
        if count % _AT_ONCE == 0:
            await anyio.lowlevel.checkpoint()  # a full range has a million addresses
        held[ident] = {each.ip for each in cidrs}
        if (bridge := exposed_bridge(ident)) is not None:
            exposed += [(bridge, each) for each in cidrs if bridge]
            continue
        if ident == GATEWAY_IDENT:
            result.notes += [
                f"{each.ip} is reserved for the bridge: containers use it as their gateway"
                for each in cidrs
            ]
            continue
        container = ident.partition(":")[0]
        if ident in (ANONYMOUS_IDENT, NETWORK_IDENT) or registry.is_changing(container):
            continue
        if ident in allocations.other_ipams.idents:
            continue  # a container of another CNI plugin has these addresses
        record = by_ident.get(ident)
        addresses = () if record is None else record.addresses
        used = {
            *ring_addresses_of(addresses),
            *(allocations.mapping.plan.ring_address(each.ip) for each in addresses),
        }
        unused = (each for each in cidrs if each.ip not in used)
        texts = [str(address) for each in unused for address in allocations.mapping.addresses(each)]
        if not texts:
            continue
        text = f"{', '.join(texts)} allocated to {ident}, which has no interface with it"
        # only Weftnet creates idents of the form <id>:<interface>
        (result.leaks if ":" in ident else result.unattached).append(text)
    for record in _idle(registry):
        if allocations.other_ipams.serve(record):
            continue
        if missing := allocations.mapping.not_among(record.addresses, held.get(record.ident, ())):
            listed = ", ".join(map(str, missing))
            result.problems.append(f"{_name(record)}: {listed} not held for it")
    if exposed:
        absent = await host.run(_not_on_bridges, host.netlink, exposed)
        result.unattached += [
            f"{address} allocated to bridge {bridge}, which does not have it"
            for bridge, address in absent
        ]


def _not_on_bridges(
    host: RouteSocket, exposed: Iterable[tuple[str, IPv4Interface]]
) -> list[tuple[str, IPv4Interface]]:
    """List the addresses that are missing on their bridges."""
    return [
        (bridge, ring_address)
        for bridge, ring_address in exposed
        if ring_address.ip not in ring_addresses_of(addresses_on(host, bridge))
    ]


def _name(record: Attachment) -> str:
    label = f" ({record.label})" if record.label else ""
    return f"{record.container}{label} {record.ifname}"
