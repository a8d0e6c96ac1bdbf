"""This module lists the bridge port settings that the router's port needs to pass all frames.

The kernel sends a link event for each change of these settings, whether the change comes from
``bridge link``, ``ip link`` or sysfs. Hairpin mode is not listed here. The control process switches
it off and logs a warning, as Weave Net did.
"""

from __future__ import annotations

from typing import Final

import msgspec

from weftnet.linux import uapi
from weftnet.linux.link_requests import PortOption
from weftnet.linux.links import Device


class PortSetting(msgspec.Struct, frozen=True):
    """A setting of a bridge port: netlink attribute, wanted value, and its syntax in iproute2."""

    attribute: PortOption
    value: int
    words: str


_WANTED: Final = (
    PortSetting(PortOption.LEARNING, 1, "learning on"),
    PortSetting(PortOption.UNICAST_FLOOD, 1, "flood on"),
    PortSetting(PortOption.MCAST_FLOOD, 1, "mcast_flood on"),
    PortSetting(PortOption.BCAST_FLOOD, 1, "bcast_flood on"),
    PortSetting(PortOption.MCAST_TO_UCAST, 0, "mcast_to_unicast off"),
    PortSetting(PortOption.NEIGH_SUPPRESS, 0, "neigh_suppress off"),
    PortSetting(PortOption.NEIGH_VLAN_SUPPRESS, 0, "neigh_vlan_suppress off"),
    PortSetting(PortOption.PROXYARP, 0, "proxy_arp off"),
    PortSetting(PortOption.PROXYARP_WIFI, 0, "proxy_arp_wifi off"),
    PortSetting(PortOption.ISOLATED, 0, "isolated off"),
    PortSetting(PortOption.LOCKED, 0, "locked off"),
    PortSetting(PortOption.MAB, 0, "mab off"),
    PortSetting(PortOption.GUARD, 0, "guard off"),
    PortSetting(PortOption.PROTECT, 0, "root_block off"),
    PortSetting(PortOption.VLAN_TUNNEL, 0, "vlan_tunnel off"),
)
_STATE: Final = PortSetting(PortOption.STATE, uapi.BR_STATE_FORWARDING, "state 3")


def settings_to_change(port: Device, *, spanning_tree: bool) -> list[PortSetting]:
    """List the settings of ``port`` that have to be corrected, each with its wanted value.

    The port's state is not checked if the kernel controls it. That is the case if the bridge runs
    the spanning tree protocol (``spanning_tree``), or if the port has no carrier.
    """
    if not (found := port.port_options):
        return []
    # The value is None if this kernel lacks the setting.
    wrong = [each for each in _WANTED if found.get(each.attribute) not in (None, each.value)]
    state_is_ours = port.has_carrier and not spanning_tree
    if state_is_ours and found.get(_STATE.attribute) != _STATE.value:
        wrong.append(_STATE)
    return wrong
