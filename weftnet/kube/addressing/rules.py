"""The addresses that a pod may get by its annotations and those of namespaces. Sans-IO.

A namespace's annotations are the administrator's: they confine its pods, and keep all others out.
A pod's annotations are the tenant's: they only choose among what the namespace may use.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from ipaddress import IPv4Network
from typing import Final

import msgspec

from weftnet.base.address_plan import IPV4_ONLY, AddressPlan
from weftnet.base.errors import CniError
from weftnet.cni.codes import invalid
from weftnet.ipam.address import Cidr, Range
from weftnet.kube.addressing.annotations import (
    IPS,
    SUBNET,
    Annotations,
    Pod,
    addresses_of,
    parse_ips,
    parse_subnet,
    spellings,
)

_POD: Final = "the pod"


def reserved_by(
    namespaces: Mapping[str, Annotations], plan: AddressPlan = IPV4_ONLY
) -> list[tuple[Range, str]]:
    """List the ranges of all namespaces, each with its namespace; invalid values reserve none."""
    found: list[tuple[Range, str]] = []
    for name, values in namespaces.items():
        try:
            if values.subnet:
                found.append((parse_subnet(values.subnet, name, plan).range, name))
            if values.ips:
                found += [(one, name) for one in parse_ips(values.ips, name, plan)]
        except CniError:
            continue  # its pods get the Event
    return found


class Rules(msgspec.Struct, frozen=True):
    """The rules for the pods of ``namespace``, which has ``annotations``.

    ``network`` is the subnet of all pods, ``universe`` the allocation range, and ``reserved`` the
    result of :func:`reserved_by`.
    """

    network: Cidr
    universe: Cidr
    namespace: str
    annotations: Annotations
    reserved: Sequence[tuple[Range, str]]
    plan: AddressPlan = IPV4_ONLY

    def choose(self, pod: Pod) -> Cidr | list[int]:
        """Return the subnet to allocate from, or the addresses to try in order.

        Either the pod or its namespace has an annotation.

        Raises:
            CniError: an annotation is invalid, or asks for what the pod may not have.
        """
        whose = f"the namespace {self.namespace}"
        subnet, ips = self._parse(self.annotations, whose)
        own = [*ips, *([] if subnet is None else [subnet.range])]
        pod_subnet, pod_ips = self._parse(pod.annotations, _POD)
        if pod_ips:
            addresses = _by_ordinal(addresses_of(pod_ips), pod.ordinal)
            asked = [Range(addr, addr + 1) for addr in addresses]
        elif pod_subnet is not None:
            asked = [pod_subnet.range]
        elif ips:
            return addresses_of(ips)
        else:
            assert subnet is not None
            return subnet
        allowed = ips or own
        for one in asked:
            if allowed and not any(each.covers(one) for each in allowed):
                key = IPS if ips else SUBNET
                value = self.annotations.ips[:100] or self.annotations.subnet
                raise invalid(
                    f"{self._text(one)} is outside the addresses of {whose}",
                    f"its annotation {key} allows {value}",
                )
            self._refuse_foreign(one, own)
        return pod_subnet if pod_subnet and not pod_ips else [one.start for one in asked]

    def _parse(self, found: Annotations, whose: str) -> tuple[Cidr | None, tuple[Range, ...]]:
        """Parse the annotations of one object, and check them against the pod network."""
        subnet = parse_subnet(found.subnet, whose, self.plan) if found.subnet else None
        ips = parse_ips(found.ips, whose, self.plan) if found.ips else ()
        usable = min(self.network, self.universe, key=lambda one: one.size)
        if subnet is not None and not usable.range.covers(subnet.range):
            raise invalid(
                f"{self._text(subnet.range)} in the annotation {SUBNET} of {whose} is outside the "
                "pod network",
                f"choose a part of {self._text(usable.range)}",
            )
        for one in ips:
            where = f"{self._text(one)} in the annotation {IPS} of {whose}"
            if not (usable.range.covers(one) and self.network.host_range.covers(one)):
                raise invalid(
                    f"{where} is outside the pod network",
                    f"choose host addresses of {self._text(usable.range)}",
                )
            if subnet is not None and not subnet.range.covers(one):
                raise invalid(f"{where} is outside its {SUBNET}, {self._text(subnet.range)}")
        return subnet, ips

    def _refuse_foreign(self, asked: Range, own: list[Range]) -> None:
        """Refuse what lies in another namespace's range, unless one of its own is as narrow."""
        ours = [one for one in own if one.covers(asked)]
        for theirs, name in self.reserved:
            if (
                theirs.covers(asked)
                and name != self.namespace
                and not theirs.covers(self.network.range)
                and not any(theirs.covers(one) for one in ours)
            ):
                raise invalid(
                    f"{self._text(asked)} is reserved for the namespace {name}",
                    f"choose addresses outside {self._text(theirs)}",
                )

    def _text(self, one: Range) -> str:
        """Return an address, a subnet or a range in the first family that pods get."""
        first, last = (spellings(each, self.plan)[0] for each in (one.start, one.end - 1))
        if one.size == 1:
            return first
        if one.size.bit_count() > 1 or one.start % one.size:
            return f"{first}-{last}"
        return str(self.plan.networks(IPv4Network(one.as_cidr_text()))[0])


def _by_ordinal(addresses: list[int], ordinal: int | None) -> list[int]:
    if ordinal is None:
        return addresses
    if ordinal >= len(addresses):
        raise invalid(
            f"the annotation {IPS} of {_POD} has no address for the ordinal {ordinal}",
            f"it lists {len(addresses)}; list one for each replica of the StatefulSet",
        )
    return [addresses[ordinal]]
