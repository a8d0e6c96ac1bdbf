"""This module parses the annotations that choose pods' addresses, and applies their rules. Sans-IO.

The annotations are ``weft/ips`` and ``weft/subnet``. A pod's IPv6 address is *mapped* from an IPv4
address: it is the network's prefix, followed by the 32 bits of that address. Both forms mean the
same *ring address*, which is the IPv4 address as the IPAM ring records it, here as an integer.

The administrator sets a namespace's annotations. They confine the namespace's pods to some
addresses, and keep all other pods out of those addresses. The tenant sets a pod's annotations,
which can only choose among the addresses that the namespace may use.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import lru_cache
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from typing import Final

import msgspec

from weftnet.base.address_plan import IPV4_ONLY, AddressPlan
from weftnet.base.errors import CniError
from weftnet.base.ip import Family
from weftnet.cni.codes import invalid
from weftnet.ipam.address import AddressError, Cidr, Range, parse_address

IPS: Final = "weft/ips"
SUBNET: Final = "weft/subnet"
#: The label that the StatefulSet controller gives its pods.
STATEFUL_LABEL: Final = "statefulset.kubernetes.io/pod-name"
ADDRESSES_MAX: Final = 256
_VALUE_LEN_MAX: Final = 8192
_ORDINAL_LEN_MAX: Final = 10
#: Maximum length of an invalid value that a message quotes. It fits a range of IPv6 addresses.
_SHOWN_LEN: Final = 80
#: The annotation with the UID by which the kubelet knows a static pod. The API has another UID.
_STATIC_UID: Final = "kubernetes.io/config.hash"
_ENDED: Final = ("Succeeded", "Failed")

_POD: Final = "the pod"


class Annotations(msgspec.Struct, frozen=True):
    """The unparsed values of one object's two annotations. The struct is false without either."""

    ips: str = ""
    subnet: str = ""

    def __bool__(self) -> bool:
        return bool(self.ips or self.subnet)


NONE: Final = Annotations()


class Pod(msgspec.Struct, frozen=True):
    """The fields of a Pod that we use.

    ``ordinal`` is None outside a StatefulSet. ``address`` is "" unless the pod has an address now.
    """

    uid: str
    annotations: Annotations = NONE
    ordinal: int | None = None
    address: str = ""
    static_uid: str = ""


class _Meta(msgspec.Struct):
    name: str = ""
    uid: str = ""
    labels: dict[str, str] | None = None
    annotations: dict[str, str] | None = None


class _Status(msgspec.Struct):
    phase: str = ""
    address: str = msgspec.field(name="podIP", default="")


class _Spec(msgspec.Struct, rename="camel"):
    host_network: bool = False


class _Object(msgspec.Struct):
    metadata: _Meta
    spec: _Spec = msgspec.field(default_factory=_Spec)
    status: _Status = msgspec.field(default_factory=_Status)


_objects: Final = msgspec.json.Decoder(_Object)


def _ours(found: Mapping[str, str]) -> Annotations:
    ips, subnet = (found.get(key, "").strip()[: _VALUE_LEN_MAX + 1] for key in (IPS, SUBNET))
    return Annotations(ips, subnet) or NONE


def read_namespace(raw: msgspec.Raw | bytes) -> Annotations:
    """Read a Namespace's JSON. Raises msgspec.DecodeError."""
    return _ours(_objects.decode(raw).metadata.annotations or {})


def read_pod(raw: msgspec.Raw | bytes) -> Pod:
    """Read a Pod's JSON. Raises msgspec.DecodeError."""
    return _pod(_objects.decode(raw))


def read_running_pod(raw: msgspec.Raw | bytes) -> Pod | None:
    """Read a Pod's JSON; return None if it has ended, or uses its host's network."""
    found = _objects.decode(raw)
    return None if found.spec.host_network or found.status.phase in _ENDED else _pod(found)


def _pod(found: _Object) -> Pod:
    meta, status = found.metadata, found.status
    annotations = meta.annotations or {}
    suffix = meta.name.rpartition("-")[2]
    is_number = suffix.isdecimal() and len(suffix) <= _ORDINAL_LEN_MAX
    return Pod(
        meta.uid,
        _ours(annotations),
        int(suffix) if is_number and STATEFUL_LABEL in (meta.labels or ()) else None,
        "" if status.phase in _ENDED else status.address,
        annotations.get(_STATIC_UID, "")[:64],
    )


@lru_cache(maxsize=256)
def parse_ips(text: str, whose: str, plan: AddressPlan = IPV4_ONLY) -> tuple[Range, ...]:
    """Parse a list of addresses and ranges, keeping its order.

    An entry that is listed both as IPv4 and as mapped IPv6 counts once.

    Raises:
        CniError: the list is invalid; the message names the object by ``whose``.
    """

    def bad(cause: str) -> CniError:
        return invalid(
            f"the annotation {IPS} of {whose} is invalid",
            f"{cause}; write addresses and ranges, as in 10.40.0.5,10.40.0.10-10.40.0.19",
        )

    if len(text) > _VALUE_LEN_MAX:
        raise bad(f"it is longer than {_VALUE_LEN_MAX} characters")
    found: dict[Range, set[Family]] = {}
    count = 0
    for word in map(str.strip, text.split(",")):
        first, dash, last = word.partition("-")
        try:
            start, end = (
                _ring_address(each.strip(), plan) for each in (first, last if dash else first)
            )
        except AddressError, ValueError:
            raise bad(f"{word[:_SHOWN_LEN]!r} is neither an address nor a range") from None
        if start is None or end is None:
            raise _not_mapped(word, IPS, whose, plan)
        one, family = Range(start, end + 1), Family.of(word)
        if one in found and family not in found[one]:
            found[one].add(family)
            continue
        if end < start:
            raise bad(f"{word[:_SHOWN_LEN]!r} ends before it begins")
        if (count := count + one.size) > ADDRESSES_MAX:
            raise bad(f"it has more than {ADDRESSES_MAX} addresses")
        if any(one.overlaps(other) for other in found):
            raise bad(f"{word[:_SHOWN_LEN]!r} repeats an address")
        found[one] = {family}
    return tuple(found)


def parse_subnet(text: str, whose: str, plan: AddressPlan = IPV4_ONLY) -> Cidr:
    """Parse a subnet. Raises CniError, whose message names the object by ``whose``."""
    try:
        if Family.of(text) is Family.IPV4:
            return Cidr.parse_subnet(text)
        if (ring_subnet := plan.ring_subnet(IPv6Network(text))) is None:
            raise _not_mapped(text, SUBNET, whose, plan)
        return Cidr.parse_subnet(str(ring_subnet))
    except AddressError, ValueError:
        raise invalid(
            f"the annotation {SUBNET} of {whose} is invalid",
            f"{text[:_SHOWN_LEN]!r} is not a subnet of 4 or more addresses without host bits; "
            f"write one like {plan.networks(IPv4Network('10.40.1.0/24'))[0]}",
        ) from None


def _ring_address(text: str, plan: AddressPlan) -> int | None:
    """Parse an address, and return its ring address; None for an IPv6 address that is not mapped.

    Raises:
        AddressError, ValueError: the text is not an address.
    """
    if Family.of(text) is Family.IPV4:
        return parse_address(text)
    ring_address = plan.ring_address(IPv6Address(text))
    return None if ring_address is None else int(ring_address)


def _not_mapped(text: str, key: str, whose: str, plan: AddressPlan) -> CniError:
    return invalid(
        f"{text[:_SHOWN_LEN]!r} in the annotation {key} of {whose} is outside the pod network",
        "the network has no IPv6 prefix; write IPv4, or set IPALLOC_RANGE6"
        if plan.prefix is None
        else f"choose a part of {plan.mapped(IPv4Network((0, 0)))}, with a number of the "
        "pods' range",
    )


def spellings(ring_address: int, plan: AddressPlan) -> list[str]:
    """Return the address in each of the pods' families that corresponds to a ring address."""
    address = IPv4Address(ring_address)
    return [str(address if each is Family.IPV4 else plan.mapped(address)) for each in plan.families]


def addresses_of(ranges: tuple[Range, ...]) -> list[int]:
    """List the addresses of a parsed list."""
    return [addr for one in ranges for addr in range(*one)]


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
            continue  # the error is reported as an Event when a pod of that namespace starts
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

        Call this only if the pod or its namespace has an annotation.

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
        """Refuse addresses that lie in a range of another namespace.

        They are allowed if one of this namespace's ``own`` ranges contains them, and is itself
        nested inside the other namespace's range.
        """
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
        """Format a range as an address, a subnet or first-last, in the pods' first family."""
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


def fixed_address(pod: Pod, plan: AddressPlan = IPV4_ONLY) -> int | None:
    """Return the address that a StatefulSet's pod asks for; None for other pods."""
    if pod.ordinal is None or not pod.annotations.ips:
        return None
    try:
        return _by_ordinal(addresses_of(parse_ips(pod.annotations.ips, "", plan)), pod.ordinal)[0]
    except CniError:
        return None


def asks_for(pod: Pod, addr: int, network: Range, plan: AddressPlan) -> bool:
    """Return whether a pod's annotations include ``addr``, ignoring any that cover ``network``."""
    ranges = reserved_by({"": pod.annotations}, plan)
    return any(one.contains(addr) and not one.covers(network) for one, _ in ranges)
