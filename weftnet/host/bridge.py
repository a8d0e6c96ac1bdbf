"""Reads and repairs the kernel state of the overlay's bridge and of its port to the router.

The router process creates the bridge and the port. It maintains their MAC, MTU, link state,
neighbour timers, ``accept_ra`` and multicast snooping. This module maintains the other settings: it
makes bridged packets traverse iptables and ip6tables on this one bridge, turns spanning tree off,
and turns hairpin mode off on the port to the router. Every function blocks on netlink and acts on
the network namespace of its calling thread.

Ref: docs/protocol/packet-filter.md#layout, docs/reference/host.md#bridge-settings,
docs/protocol/packet-filter.md#exposed-addresses.
"""

from __future__ import annotations

import errno
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import msgspec

from weftnet.base.errors import NetlinkError
from weftnet.base.ip import Family, Interface
from weftnet.linux import link_requests as req
from weftnet.linux.addresses import LinkAddress, Mark, list_addresses
from weftnet.linux.devices import PORT
from weftnet.linux.link_requests import BridgeOption, PortOption
from weftnet.linux.links import (
    find_device,
    find_link,
    find_link_of,
)
from weftnet.linux.rtnetlink import RouteSocket
from weftnet.linux.settings.router_advertisements import refuse_advertisements
from weftnet.linux.settings.router_port import settings_to_change

#: The name of a family's packet filter in the settings of bridges.
FILTERS: Final = {Family.IPV4: "iptables", Family.IPV6: "ip6tables"}
_SETTINGS: Final = Path("/proc/sys/net/bridge")
#: The value of the kernel's IFA_PROTO field that marks an IPv4 address from the allocation range.
#: ``ip -json addr`` does not show the field, and kernels before 5.18 do not store it.
OF_THE_RANGE: Final = 0x77


class BridgeState(msgspec.Struct, frozen=True):
    """The current state of the bridge.

    Attributes:
        index: the interface index, which changes when the bridge is deleted and recreated.
        nf_call: whether bridged packets traverse iptables, by this bridge's or the global setting.
        nf_call6: the same for ip6tables.
        port_hairpin: the hairpin mode of the port to the router, or None if there is no such port.
        port_wrong: the settings that keep frames from reaching that port, each given as the
            iproute2 arguments that would correct it.
        addresses: all IPv4 addresses, followed by the IPv6 addresses that a node has added in
            order to expose the host.
        of_range: the addresses that are marked as coming from the allocation range.
    """

    index: int
    kind: str
    up: bool
    mac: str
    mtu: int
    stp: bool
    snooping: bool
    nf_call: bool
    nf_call6: bool
    port_hairpin: bool | None
    port_wrong: tuple[str, ...]
    addresses: tuple[Interface, ...]
    of_range: frozenset[Interface] = frozenset()

    def filters(self, family: Family) -> bool:
        """Return whether bridged packets of a family pass the packet filter."""
        return self.nf_call if family is Family.IPV4 else self.nf_call6

    def has(self, address: Interface) -> bool:
        """Return whether the bridge has an address.

        A link can have an IPv6 address with only one prefix length, so a shorter prefix counts too.
        """
        return any(each == address or covers(each, address) for each in self.addresses)


def read(bridge: str, port: str = PORT) -> BridgeState | None:
    """Read the state of the bridge; return None if there is no device of that name.

    Raises:
        NetlinkError: netlink failed.
    """
    with RouteSocket() as host:
        link = find_device(host, bridge)
        if link is None:
            return None
        on = {option for option, value in link.bridge_options.items() if value}
        stp = BridgeOption.STP_STATE in on
        router = find_device(host, port)
        if router is not None and router.bridge != link.index:
            router = None
        found = list_addresses(host, link.index)
        wrong = [] if router is None else settings_to_change(router, spanning_tree=stp)
        return BridgeState(
            index=link.index,
            kind=link.kind,
            up=link.up,
            mac=link.mac,
            mtu=link.mtu,
            stp=stp,
            snooping=BridgeOption.MCAST_SNOOPING in on,
            nf_call=BridgeOption.NF_CALL_IPTABLES in on or global_nf_call(),
            nf_call6=BridgeOption.NF_CALL_IP6TABLES in on or global_nf_call(Family.IPV6),
            port_hairpin=None if router is None else router.hairpin,
            port_wrong=tuple(each.words for each in wrong),
            addresses=tuple(each.address for each in found if _is_exposed(each)),
            of_range=frozenset(each.address for each in found if _is_of_range(each)),
        )


def repair(
    bridge: str, state: BridgeState, families: Iterable[Family] = (Family.IPV4,), port: str = PORT
) -> list[str]:
    """Correct the bridge's settings, given its current ``state``. Return a text for each change.

    ``families`` are the families whose bridged packets must traverse the packet filter.

    Raises:
        NetlinkError: the kernel refused.
    """
    bypassed = [FILTERS[each] for each in families if not state.filters(each)]
    if not bypassed and not state.stp and not state.port_hairpin:
        return []
    changed: list[str] = []
    with RouteSocket() as host:
        for name in bypassed:
            option = BridgeOption[f"NF_CALL_{name.upper()}"]
            host.one(req.set_bridge(state.index, bridge, option, 1))
            changed.append(f"bridged packets pass {name}")
        if state.stp:
            host.one(req.set_bridge(state.index, bridge, BridgeOption.STP_STATE, 0))
            changed.append("spanning tree off")
        if state.port_hairpin and (link := find_link(host, port)) is not None:
            host.one(req.set_port(link.index, port, {PortOption.MODE: 0}))
            changed.append(f"hairpin off on {port}")
    return changed


def ignore_link_local(index: int) -> None:
    """Stop a bridge from learning MACs from link-local frames such as LLDP.

    Such frames bypass the packet filter's checks of a frame's sender.

    Raises:
        NetlinkError: the kernel refused.
    """
    with RouteSocket() as host:
        host.one(req.ignore_link_local(index))


def refuse_advertisements_by(indexes: Iterable[int]) -> None:
    """Refuse router advertisements on these links, which use the bridge as their lower device.

    Raises:
        NetlinkError: netlink failed.
    """
    with RouteSocket() as host:
        for index in indexes:
            try:
                if (link := find_link_of(host, index)) is not None:
                    refuse_advertisements(link)
            except NetlinkError as err:
                if err.errno != errno.ENODEV:
                    raise


def covers(there: Interface, address: Interface) -> bool:
    """Return whether ``there`` is the IPv6 ``address`` with the same or a shorter prefix."""
    is_same = Family.of(address) is Family.IPV6 and there.ip == address.ip
    return is_same and there.network.prefixlen <= address.network.prefixlen


def global_nf_call(family: Family = Family.IPV4) -> bool:
    """Return whether a family's packets pass the packet filter on every bridge."""
    path = _SETTINGS / f"bridge-nf-call-{FILTERS[family]}"
    try:
        return path.read_text(encoding="ascii").strip() == "1"
    except OSError:
        return False  # br_netfilter is not loaded


def _is_exposed(found: LinkAddress) -> bool:
    """Return whether an address counts as exposed. The user's own IPv6 addresses do not."""
    return Family.of(found.address) is Family.IPV4 or found.mark in (Mark.MAPPED, Mark.FIXED)


def _is_of_range(found: LinkAddress) -> bool:
    return found.protocol == OF_THE_RANGE or found.mark is Mark.MAPPED
