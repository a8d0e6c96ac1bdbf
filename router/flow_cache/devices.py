"""The ports and uplinks that have the flow cache's programs, and why others do not.

A new port gets the programs once its container has sent something, or after half a minute. So
containers that end sooner cost nothing.

A device drops what it should send while the kernel adds or deletes a qdisc. So a port gets filters
only if it has a clsact qdisc already, which it keeps, and tcx links otherwise. Filters come first
there, since closing a link waits for an RCU grace period. An uplink gets tcx links where the kernel
has them: a clsact qdisc excludes the ingress qdisc that traffic shaping begins with.

All functions block, and raise PlatformError if the kernel refuses. One worker thread at a time
calls them.
"""

from __future__ import annotations

import os
import time
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from weftnet.base.errors import PlatformError
from weftnet.contract.flow_cache import BUSY_BYTES
from weftnet.linux import link_requests, tc, traffic
from weftnet.linux.devices import VXLAN
from weftnet.linux.flow_filters import filters_of, remove_filters
from weftnet.linux.links import Link, find_link, find_link_of, read_link
from weftnet.linux.routes import route
from weftnet.linux.rtnetlink import RouteSocket
from weftnet.linux.xfrm import Direction
from weftnet.native.flows import FlowMaps, count_tcx, link_tcx

SETTLED_S: Final = 30.0
_ETHERNET_ADDRESS_LEN: Final = len("00:00:00:00:00:00")


class Bypass:
    """A device whose ingress side cached packets skip; if ``is_whole``, its egress side too."""

    def __init__(self, index: int, name: str, *, is_whole: bool) -> None:
        self.index = index
        self.name = name
        self._is_whole = is_whole
        self._sides = list(tc.Side) if is_whole else [tc.Side.INGRESS]
        self._links: list[int] = []
        self._had_other_programs = False

    def obstacle(self, netlink: RouteSocket, qdiscs: tc.Qdiscs) -> str:
        """Return what cached packets would skip; "" for nothing."""
        self._had_other_programs = self._has_other_programs()
        root = qdiscs.roots.get(self.index, tc.NOQUEUE)
        if self._is_whole and root != tc.NOQUEUE:
            return f"{self.name} has the qdisc {root}"
        for side in self._sides if self.index in qdiscs.ingress else ():
            if (other := tc.Hook(self.index, self.name, side).other(netlink)) is not None:
                return f"{self.name} has a tc filter {other.kind} of another program"
        return f"{self.name} has a tcx link of another program" if self._had_other_programs else ""

    def has_tcx_changed(self) -> bool:
        """Return whether :meth:`obstacle` is outdated by tcx, which sends no notification."""
        return self._has_other_programs() != self._had_other_programs

    def _has_other_programs(self) -> bool:
        counts = (count_tcx(self.index, egress=each is tc.Side.EGRESS) for each in self._sides)
        return any((each or 0) > len(self._links) // 2 for each in counts)


class Hooks(Bypass):
    """Both programs on a port or an uplink."""

    def __init__(self, index: int, name: str, udp_port: int, *, is_port: bool) -> None:
        super().__init__(index, name, is_whole=is_port)
        self._is_port = is_port
        self._filters = filters_of(index, name, udp_port)
        self._has_tcx = count_tcx(index, egress=False) is not None
        self._keeps_qdisc = is_port
        self.is_attached = False

    def has_filters(self, netlink: RouteSocket) -> bool:
        """Return whether the device has our filters, perhaps those of an earlier router."""
        return all(each.is_attached(netlink) for each in self._filters)

    def obstacle(self, netlink: RouteSocket, qdiscs: tc.Qdiscs) -> str:
        """Return what cached packets would skip, or what keeps the programs out; "" for nothing."""
        skipped, kind = super().obstacle(netlink, qdiscs), qdiscs.ingress.get(self.index)
        if skipped or self._has_tcx or kind == tc.CLSACT:
            return skipped
        if kind is not None:
            return f"{self.name} has an ingress qdisc"
        return f"{self.name} has no clsact qdisc, and the kernel no tcx" if self._is_port else ""

    def attach(self, netlink: RouteSocket, qdiscs: tc.Qdiscs, programs: tuple[int, int]) -> None:
        """Attach the programs for ingress and egress, unless they are there."""
        is_prepared = self._is_port and qdiscs.ingress.get(self.index) == tc.CLSACT
        if self._links or (self._has_tcx and not is_prepared):
            for at in range(len(self._links), len(programs)):
                self._links.append(link_tcx(programs[at], self.index, egress=bool(at)))
        elif not (was_there := self.has_filters(netlink)) or not self.is_attached:
            ours = was_there or any(each.is_attached(netlink) for each in self._filters)
            pairs = zip(self._filters, programs, strict=True)
            made = [hook.attach(netlink, program) for hook, program in pairs]
            self._keeps_qdisc = self._is_port or not (ours or any(made))
        self.is_attached = True

    def detach(self, netlink: RouteSocket) -> None:
        """Remove the programs, also the filters that an earlier router has left."""
        self.close_links()
        for each in self._filters:
            each.detach(netlink, keep_qdisc=self._keeps_qdisc)

    def close_links(self) -> None:
        """Remove the tcx links; filters stay."""
        self.is_attached = False
        while self._links:
            os.close(self._links.pop())


@dataclass(slots=True)
class _Device:
    """A device, with the reason why it does not have the programs.

    The rest is for ports. ``settled_at`` is set while one is new. ``end`` is the container's end
    of ``link``, as it was when the cache had ``delivered`` so many bytes to it.
    """

    hooks: Hooks
    refusal: str = ""
    is_checked: bool = False
    link: Link | None = None
    settled_at: float | None = None
    end: Link | None = None
    delivered: int = 0


class Devices:
    """The containers' ports on a bridge, and the uplinks that lead to neighbours."""

    def __init__(self, maps: FlowMaps, bridge: str, router_port: str, vxlan_port: int) -> None:
        self._maps = maps
        self._bridge = bridge
        self._vxlan_port = vxlan_port
        #: The devices in the middle of the ordinary path, and whether it passes their egress side.
        self._between = {bridge: True, router_port: False, VXLAN.format(vxlan_port): True}
        self._bypassed: list[Bypass] = []
        #: What all cached packets would skip on those devices; "" for nothing.
        self.obstacle = ""
        self._ports: dict[int, _Device] = {}
        self._uplinks: dict[int, _Device] = {}
        #: Peer index → its uplink, or why it has none.
        self._routes: dict[int, _Device | str] = {}
        #: Why ports and the flows of peers are left out. These mappings are replaced, never changed
        #: in place, so that any thread may read them.
        self.refused_ports: Mapping[str, str] = {}
        self.refused_peers: Mapping[int, str] = {}
        #: The index of each port that has the programs, by its name. Any thread may read it.
        self.hooked_ports: Mapping[str, int] = {}

    @property
    def has_new_ports(self) -> bool:
        """True while a port waits for its container's first packets."""
        return any(each.settled_at is not None for each in self._ports.values())

    @property
    def has_refusals(self) -> bool:
        """True while a device is left out."""
        return bool(self.obstacle) or any(each.refusal for each in self._all())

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
            if links or filters or any(each.has_tcx_changed() for each in self._bypassed):
                filters |= self._update_obstacle(netlink)
            settled = [each for each in self._all() if each.settled_at is None]
            for each in settled:
                self._update_end(netlink, each)
            due = [
                each
                for each in settled
                if filters or not each.is_checked or each.hooks.has_tcx_changed()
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

    def _update_obstacle(self, netlink: RouteSocket) -> bool:
        """Check the devices in the middle of the ordinary path; return whether that changed."""
        found = filter(None, (find_link(netlink, name) for name in self._between))
        self._bypassed = [
            Bypass(each.index, each.name, is_whole=self._between.get(each.name, False))
            for each in found
            if each.up
        ]
        before, qdiscs = self.obstacle, tc.all_qdiscs(netlink)
        obstacles = [each.obstacle(netlink, qdiscs) for each in self._bypassed]
        self.obstacle = next(filter(None, obstacles), "")
        return self.obstacle != before

    def _update_end(self, netlink: RouteSocket, port: _Device) -> None:
        """Poll the container's end of a port in use; only its own namespace gets notifications."""
        if (link := port.link) is None:
            return
        delivered = self._maps.delivered_bytes(link.index)
        if (
            port.is_checked
            and delivered == port.delivered
            and port.end
            and _is_plain(link, port.end)
        ):
            return
        try:
            end = find_link_of(netlink, link.peer_index, netnsid=link.peer_nsid)
        except PlatformError:  # the namespace is ending
            end = None
        port.is_checked &= end == port.end
        port.end, port.delivered = end, delivered

    def _update_ports(self, netlink: RouteSocket) -> None:
        links = _list_ports(netlink, self._bridge)
        for index in self._ports.keys() - links.keys():
            self._maps.remove_port(index)
            self._ports.pop(index).hooks.detach(netlink)
        for index, link in links.items():
            if (port := self._ports.get(index)) is None:
                hooks = Hooks(index, link.name, self._vxlan_port, is_port=True)
                settled_at = None if hooks.has_filters(netlink) else time.monotonic() + SETTLED_S
                self._ports[index] = _Device(hooks, link=link, settled_at=settled_at)
            elif port.link != link:
                port.hooks.name, port.link, port.is_checked = link.name, link, False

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
        hooks, link, end = device.hooks, device.link, device.end
        programs = self._maps.uplink_programs if link is None else self._maps.port_programs
        try:
            device.refusal = hooks.obstacle(netlink, qdiscs) or _obstacle_inside(device)
            if device.refusal:
                hooks.detach(netlink)
            else:
                hooks.attach(netlink, qdiscs, programs)
        except PlatformError as err:  # usually the device is gone
            device.refusal = str(err)
        device.is_checked = True
        if link and end and link.peer_nsid is not None and not (device.refusal or self.obstacle):
            self._maps.set_port(link.index, link.bridge, link.peer_nsid, end.mtu)
        else:
            self._maps.remove_port(hooks.index)

    def _update_peers(self) -> None:
        reasons = {
            peer: each if isinstance(each, str) else each.refusal
            for peer, each in self._routes.items()
        }
        for peer, reason in reasons.items():
            self._maps.set_uplink(peer, hooked=not reason)
        self.refused_peers = {peer: reason for peer, reason in reasons.items() if reason}


def remove_leftovers(bridge: str, vxlan_port: int) -> None:
    """Remove the filters of an earlier router."""
    with RouteSocket() as netlink:
        ports = _list_ports(netlink, bridge)
    remove_filters(lambda _, udp_port: udp_port == vxlan_port, keep_qdisc_of=ports)


def _list_ports(netlink: RouteSocket, name: str) -> dict[int, Link]:
    if (bridge := find_link(netlink, name)) is None:
        return {}
    listed = netlink.listed(link_requests.list_links(master=bridge.index), read_link)
    return {each.index: each for each in listed if _leads_to_container(each)}


def _leads_to_container(link: Link) -> bool:
    return link.kind == "veth" and link.peer_nsid is not None and link.peer_nsid >= 0


def _is_plain(link: Link, end: Link) -> bool:
    """Return whether the container's end of a port keeps no packet out of the cache."""
    return not end.has_xdp and end.mtu >= link.mtu


def _obstacle_inside(device: _Device) -> str:
    """Return what cached packets would skip in the container, whose driver they do not pass."""
    if device.link is None:
        return ""
    where = f"the container's end of {device.link.name}"
    if device.end is None:
        return f"{where} is not found"
    return f"{where} has an XDP program" if device.end.has_xdp else ""
