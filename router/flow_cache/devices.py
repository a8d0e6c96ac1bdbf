"""The ports and uplinks that have the flow cache's programs, and why others do not.

A new port gets them once its container has sent something, or after half a minute. By then all CNI
plugins have run, and ``bandwidth`` has had the chance to add its ingress qdisc. Containers that end
sooner cost nothing.

One worker thread at a time calls the methods, which block.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from weftnet.base.errors import PlatformError
from weftnet.base.flow_cache import BUSY_BYTES
from weftnet.linux import link_requests, tc, traffic
from weftnet.linux.links import Link, find_link, find_link_of, read_link
from weftnet.linux.routes import route
from weftnet.linux.rtnetlink import RouteSocket
from weftnet.linux.xfrm import Direction
from weftnet.native.flows import FlowMaps
from weftnet.router.flow_cache.hooks import Hooks

#: Longer than a runtime waits for the node's CNI plugin.
SETTLED_S: Final = 30.0
_ETHERNET_ADDRESS_LEN: Final = len("00:00:00:00:00:00")


@dataclass(slots=True)
class _Device:
    """A device, with the reason why it does not have the programs.

    ``settled_at`` is set for a port that is still new.
    """

    hooks: Hooks
    nsid: int | None = None
    settled_at: float | None = None
    refusal: str = ""
    is_checked: bool = False
    had_other_programs: bool = False


class Devices:
    """The containers' ports on a bridge, and the uplinks that lead to neighbours."""

    def __init__(self, maps: FlowMaps, bridge: str, vxlan_port: int) -> None:
        self._maps = maps
        self._bridge = bridge
        self._vxlan_port = vxlan_port
        self._ports: dict[int, _Device] = {}
        self._uplinks: dict[int, _Device] = {}
        #: Peer index → its uplink, or why it has none.
        self._routes: dict[int, _Device | str] = {}
        #: Why ports and the flows of peers are left out. Replaced, so that any thread may read.
        self.refused_ports: Mapping[str, str] = {}
        self.refused_peers: Mapping[int, str] = {}
        #: The index of each port that has the programs, by its name. Replaced, too.
        self.hooked_ports: Mapping[str, int] = {}

    @property
    def has_new_ports(self) -> bool:
        """True while a port waits for its container's first packets."""
        return any(each.settled_at is not None for each in self._ports.values())

    @property
    def has_refusals(self) -> bool:
        """True while a device is left out."""
        return any(each.refusal for each in self._all())

    def update(
        self, neighbours: Mapping[int, Direction] | None, *, links: bool, filters: bool
    ) -> None:
        """Attach and detach programs.

        ``neighbours`` are by peer index, None if neither they nor the routes have changed.
        ``links`` and ``filters`` say that devices, or qdiscs and filters, may have changed.

        Raises:
            NetlinkError: the kernel does not list them.
        """
        with RouteSocket() as netlink:
            if links:
                self._update_ports(netlink)
            if neighbours is not None:
                self._update_uplinks(netlink, neighbours)
            self._settle()
            due = [
                each
                for each in self._all()
                if each.settled_at is None
                and (filters or not each.is_checked or _has_tcx_changed(each))
            ]
            qdiscs = tc.all_qdiscs(netlink) if due else tc.Qdiscs({}, {})
            for each in due:
                self._check(netlink, each, qdiscs)
        ports = self._ports.values()
        self.refused_ports = {each.hooks.name: each.refusal for each in ports if each.refusal}
        hooks = (each.hooks for each in ports)
        self.hooked_ports = {each.name: each.index for each in hooks if each.is_attached}
        if due or neighbours is not None:
            self._update_peers()

    def leave(self, *, to_successor: bool) -> None:
        """Detach the programs. A successor replaces the filters, so they stay for it."""
        with RouteSocket() as netlink:
            for each in self._all():
                if to_successor:
                    each.hooks.close_links()
                elif each.hooks.is_attached:
                    each.hooks.detach(netlink)

    def _all(self) -> list[_Device]:
        return [*self._uplinks.values(), *self._ports.values()]

    def _update_ports(self, netlink: RouteSocket) -> None:
        bridge = find_link(netlink, self._bridge)
        request = None if bridge is None else link_requests.list_links(master=bridge.index)
        listed = [] if request is None else netlink.listed(request, read_link)
        links = {each.index: each for each in listed if _leads_to_container(each)}
        for index in self._ports.keys() - links.keys():
            self._maps.set_port(index, None)
            self._ports.pop(index).hooks.detach(netlink)
        for index, link in links.items():
            if (port := self._ports.get(index)) is None:
                hooks = Hooks(index, link.name, self._vxlan_port, is_port=True)
                settled_at = None if hooks.has_filters(netlink) else time.monotonic() + SETTLED_S
                self._ports[index] = _Device(hooks, link.peer_nsid, settled_at)
            elif (port.hooks.name, port.nsid) != (link.name, link.peer_nsid):
                port.hooks.name, port.nsid, port.is_checked = link.name, link.peer_nsid, False

    def _settle(self) -> None:
        """End the wait of the new ports that are busy or old enough."""
        counts, now = traffic.read_bytes() if self.has_new_ports else {}, time.monotonic()
        for port in self._ports.values():
            _, received = counts.get(port.hooks.name, (0, 0))
            if port.settled_at is not None and (received >= BUSY_BYTES or now >= port.settled_at):
                port.settled_at = None

    def _update_uplinks(self, netlink: RouteSocket, neighbours: Mapping[int, Direction]) -> None:
        for peer in self._routes.keys() - neighbours.keys():
            self._maps.set_uplink(peer, hooked=False)
        self._routes = {peer: self._uplink(netlink, each) for peer, each in neighbours.items()}
        used = {each.hooks.index for each in self._routes.values() if not isinstance(each, str)}
        for index in self._uplinks.keys() - used:
            self._uplinks.pop(index).hooks.detach(netlink)

    def _uplink(self, netlink: RouteSocket, direction: Direction) -> _Device | str:
        try:
            path = route(direction.target, direction.source)
        except PlatformError:
            return f"there is no route to {direction.target}"
        if (known := self._uplinks.get(path.interface)) is not None:
            return known
        link = find_link_of(netlink, path.interface)
        if link is None or path.local or link.name == self._bridge:
            return f"the route to {direction.target} leads to no uplink"
        if len(link.mac) != _ETHERNET_ADDRESS_LEN:
            return f"{link.name} is not an Ethernet device"
        hooks = Hooks(link.index, link.name, self._vxlan_port, is_port=False)
        return self._uplinks.setdefault(link.index, _Device(hooks))

    def _check(self, netlink: RouteSocket, device: _Device, qdiscs: tc.Qdiscs) -> None:
        hooks, is_port = device.hooks, device.nsid is not None
        programs = self._maps.port_programs if is_port else self._maps.uplink_programs
        try:
            device.refusal = hooks.obstacle(netlink, qdiscs)
            if device.refusal:
                hooks.detach(netlink)
            else:
                hooks.attach(netlink, programs)
        except PlatformError as err:  # usually the device is gone
            device.refusal = str(err)
        device.is_checked, device.had_other_programs = True, hooks.has_other_programs()
        if is_port:
            self._maps.set_port(hooks.index, None if device.refusal else device.nsid)

    def _update_peers(self) -> None:
        reasons = {
            peer: each if isinstance(each, str) else each.refusal
            for peer, each in self._routes.items()
        }
        for peer, reason in reasons.items():
            self._maps.set_uplink(peer, hooked=not reason)
        self.refused_peers = {peer: reason for peer, reason in reasons.items() if reason}


def _leads_to_container(link: Link) -> bool:
    return link.kind == "veth" and link.peer_nsid is not None and link.peer_nsid >= 0


def _has_tcx_changed(device: _Device) -> bool:
    """Return whether a device is worth another check, although no filter has changed."""
    return device.hooks.has_other_programs() != device.had_other_programs
