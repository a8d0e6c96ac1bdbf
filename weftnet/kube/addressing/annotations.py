"""The annotations of Pods and Namespaces that choose addresses, and their values. Sans-IO.

An address and its mapped IPv6 address are two spellings of one number of the ring.
"""

from __future__ import annotations

from collections.abc import Mapping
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
#: The part of an invalid value that a message quotes: a range of IPv6 addresses.
_SHOWN_LEN: Final = 80
#: The UID of a static pod for its kubelet; the object in the API has another one.
_STATIC_UID: Final = "kubernetes.io/config.hash"
_ENDED: Final = ("Succeeded", "Failed")


class Annotations(msgspec.Struct, frozen=True):
    """The values of one object as they were written; false if it has neither."""

    ips: str = ""
    subnet: str = ""

    def __bool__(self) -> bool:
        return bool(self.ips or self.subnet)


NONE: Final = Annotations()


class Pod(msgspec.Struct, frozen=True):
    """A Pod. ``ordinal`` is None outside of StatefulSets, ``address`` "" unless it holds one."""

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


class _Object(msgspec.Struct):
    metadata: _Meta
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
    found = _objects.decode(raw)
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


def read_fixed_pod(raw: msgspec.Raw | bytes) -> Pod | None:
    """Read a Pod's JSON; return None unless it has a fixed address in a StatefulSet."""
    pod = read_pod(raw)
    return pod if pod.annotations.ips and pod.ordinal is not None else None


@lru_cache(maxsize=256)
def parse_ips(text: str, whose: str, plan: AddressPlan = IPV4_ONLY) -> tuple[Range, ...]:
    """Parse a list of addresses and ranges, in its order; both forms of an entry count once.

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
            start, end = (_number(each.strip(), plan) for each in (first, last if dash else first))
        except (AddressError, ValueError):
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
    """Parse a subnet. Raises as :func:`parse_ips`."""
    try:
        if Family.of(text) is Family.IPV4:
            return Cidr.parse_subnet(text)
        if (numbers := plan.number(IPv6Network(text))) is None:
            raise _not_mapped(text, SUBNET, whose, plan)
        return Cidr.parse_subnet(str(numbers))
    except (AddressError, ValueError):
        raise invalid(
            f"the annotation {SUBNET} of {whose} is invalid",
            f"{text[:_SHOWN_LEN]!r} is not a subnet of 4 or more addresses without host bits; "
            f"write one like {plan.networks(IPv4Network('10.40.1.0/24'))[0]}",
        ) from None


def _number(text: str, plan: AddressPlan) -> int | None:
    """Return an address's number; None for IPv6 that is not mapped. Raises as the parsers do."""
    if Family.of(text) is Family.IPV4:
        return parse_address(text)
    number = plan.number(IPv6Address(text))
    return None if number is None else int(number)


def _not_mapped(text: str, key: str, whose: str, plan: AddressPlan) -> CniError:
    return invalid(
        f"{text[:_SHOWN_LEN]!r} in the annotation {key} of {whose} is outside the pod network",
        "the network has no IPv6 prefix; write IPv4, or set IPALLOC_RANGE6"
        if plan.prefix is None
        else f"choose a part of {plan.mapped(IPv4Network((0, 0)))}, with a number of the "
        "pods' range",
    )


def spellings(number: int, plan: AddressPlan) -> list[str]:
    """Return the addresses that a pod has for a number."""
    address = IPv4Address(number)
    return [str(address if each is Family.IPV4 else plan.mapped(address)) for each in plan.families]


def addresses_of(ranges: tuple[Range, ...]) -> list[int]:
    """List the addresses of a parsed list."""
    return [addr for one in ranges for addr in range(*one)]
