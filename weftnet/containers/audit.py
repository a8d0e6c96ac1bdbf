"""The audit behind ``weft audit``, which searches for leftovers of attachments.

It finds interfaces without records, records without interfaces, and unused addresses. The audit
changes nothing, and skips containers that are being attached or detached. It compares addresses
only if the allocator can list them.

Ref: docs/protocol/attachments.md#records-and-recovery; the output format is Weftnet's own.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from ipaddress import IPv4Address, IPv4Interface
from typing import Any, Final

import anyio.lowlevel
import msgspec

from weftnet.containers.attachments import Attachments
from weftnet.containers.inventory import HostEnd, addresses_on, container_end, host_ends
from weftnet.containers.records import Attachment, Key
from weftnet.containers.registry import AttachmentRegistry
from weftnet.containers.verify import host_problems
from weftnet.ipam.idents import ANONYMOUS_IDENT, GATEWAY_IDENT, NETWORK_IDENT, exposed_bridge
from weftnet.ipam.mapping import ring_addresses_of
from weftnet.linux.rtnetlink import RouteSocket

_AT_ONCE: Final = 1000
#: Each ident in the allocator, with its addresses. An ident is the name of the addresses' owner.
Owned = Iterable[tuple[str, tuple[IPv4Interface, ...]]]


class Audit(msgspec.Struct):
    """The result of an audit, as sentences for people.

    - ``leaks``: leftovers of errors.
    - ``problems``: faults of existing attachments.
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
) -> Audit:
    """Compare the records with the kernel's interfaces and the allocator's addresses.

    ``bridge`` is the node's own bridge. Attachments in ``persistent`` may be without an interface.

    Raises:
        NetlinkError: the kernel refused to list links or addresses.
        ConfigError: the records cannot be read.
    """
    registry, host = attachments.registry, attachments.host
    stored = await registry.stored()
    result, ends = await host.run(_compare_with_kernel, host.netlink, _idle(registry), persistent)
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
    host: RouteSocket, records: list[Attachment], persistent: Collection[Key]
) -> tuple[Audit, list[HostEnd]]:
    result = Audit()
    ends = host_ends(host)
    by_name = {end.link.name: end for end in ends}
    for record in records:
        end = by_name.get(record.host_ifname)
        if end is None and record.key in persistent:
            addresses = ", ".join(map(str, record.addresses))
            result.notes.append(f"{addresses} reserved for {_name(record)} until it starts again")
            continue
        if end is None:
            result.leaks.append(f"record of {_name(record)} has no interface")
            continue
        found = host_problems(host, record.desired(), host_name=record.host_ifname)
        seen = container_end(host, end.link)
        if seen is None:
            found.append("its veth peer is not visible")
        else:
            found += [
                f"address {each} is missing"
                for each in record.addresses
                if each not in seen.addresses
            ]
        result.problems += [f"{_name(record)}: {text}" for text in found]
    return result, ends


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
