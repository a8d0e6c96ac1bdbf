"""The address range in the families that the network has."""

from __future__ import annotations

from ipaddress import IPv4Network

from weftnet.base.address_plan import FAMILIES, AddressPlan
from weftnet.ipam.status import IpamStatus


def ipv6_fields(known: IpamStatus, plan: AddressPlan) -> dict[str, str]:
    """Return what status and report add for a network with a prefix; nothing without one."""
    if plan.prefix is None:
        return {}
    return {
        "Prefix6": str(plan.prefix),
        "Range6": str(plan.mapped(IPv4Network(tuple(known.range)))),
        "DefaultSubnet6": str(plan.mapped(IPv4Network(tuple(known.default_subnet)))),
        "IPFamilies": next(name for name, each in FAMILIES.items() if each == plan.families),
    }


def in_use(known: IpamStatus, plan: AddressPlan) -> str:
    """Return the ranges in which containers get addresses, as one text."""
    return " and ".join(map(str, plan.networks(IPv4Network(tuple(known.range)))))
