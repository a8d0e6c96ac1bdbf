"""Settings of the router's port on the bridge, without which some kinds of frames do not pass.

The kernel sends a link event for each change of these settings, whether the change comes from
``bridge link``, ``ip link`` or sysfs. Hairpin mode is not among them: control switches it off and
logs that, as Weave Net did.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec

_PREFIX: Final = "IFLA_BRPORT_"
_FORWARDING: Final = 3
_IFF_LOWER_UP: Final = 0x10000


class PortSetting(msgspec.Struct, frozen=True):
    """A setting of a bridge port: netlink attribute, wanted value, and its syntax in iproute2."""

    attribute: str
    value: int
    words: str


_WANTED: Final = (
    PortSetting(f"{_PREFIX}LEARNING", 1, "learning on"),
    PortSetting(f"{_PREFIX}UNICAST_FLOOD", 1, "flood on"),
    PortSetting(f"{_PREFIX}MCAST_FLOOD", 1, "mcast_flood on"),
    PortSetting(f"{_PREFIX}BCAST_FLOOD", 1, "bcast_flood on"),
    PortSetting(f"{_PREFIX}MCAST_TO_UCAST", 0, "mcast_to_unicast off"),
    PortSetting(f"{_PREFIX}NEIGH_SUPPRESS", 0, "neigh_suppress off"),
    PortSetting(f"{_PREFIX}NEIGH_VLAN_SUPPRESS", 0, "neigh_vlan_suppress off"),
    PortSetting(f"{_PREFIX}PROXYARP", 0, "proxy_arp off"),
    PortSetting(f"{_PREFIX}PROXYARP_WIFI", 0, "proxy_arp_wifi off"),
    PortSetting(f"{_PREFIX}ISOLATED", 0, "isolated off"),
    PortSetting(f"{_PREFIX}LOCKED", 0, "locked off"),
    PortSetting(f"{_PREFIX}MAB", 0, "mab off"),
    PortSetting(f"{_PREFIX}GUARD", 0, "guard off"),
    PortSetting(f"{_PREFIX}PROTECT", 0, "root_block off"),
    PortSetting(f"{_PREFIX}VLAN_TUNNEL", 0, "vlan_tunnel off"),
)
_STATE: Final = PortSetting(f"{_PREFIX}STATE", _FORWARDING, "state 3")


def settings_to_change(port: Any, *, spanning_tree: bool) -> list[PortSetting]:
    """List the settings that keep frames from passing ``port``, a link message of pyroute2.

    ``spanning_tree``: the bridge runs the spanning tree protocol, so the kernel decides about the
    state of its ports. The kernel also decides about a port without carrier.
    """
    info = port.get_attr("IFLA_LINKINFO")
    found = info.get_attr("IFLA_INFO_SLAVE_DATA") if info is not None else None
    if found is None:
        return []
    # the value is None where this kernel lacks the setting
    wrong = [each for each in _WANTED if found.get_attr(each.attribute) not in (None, each.value)]
    state_is_ours = bool(port["flags"] & _IFF_LOWER_UP) and not spanning_tree
    if state_is_ours and found.get_attr(_STATE.attribute) != _STATE.value:
        wrong.append(_STATE)
    return wrong
