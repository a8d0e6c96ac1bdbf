"""The ports and uplinks that have the flow cache's programs, and why others do not.

A new port gets the programs once its container has sent something, or after half a minute. So
containers that end sooner cost nothing.

A device drops what it should send while the kernel adds or deletes a qdisc. So a port gets filters
only if it has a clsact qdisc already, which it keeps, and tcx links otherwise. Filters come first
there, since closing a link waits for an RCU grace period. An uplink gets tcx links where the kernel
has them: a clsact qdisc excludes the ingress qdisc that traffic shaping begins with.

An update reads only the devices that have changed, and the counters of new ports. What changes
without a notification, tcx links and the containers' ends, is left to a poll of all devices.

All functions block, and raise PlatformError if the kernel refuses. One worker thread at a time
calls them.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterable, Mapping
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
from weftnet.router.flow_cache.changes import Changes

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

    def skipped(self, netlink: RouteSocket, link: Link | None) -> str:
        """Return what cached packets would skip; "" for nothing."""
        self._had_other_programs = self._has_other_programs()
        if self._is_whole and link is not None and link.qdisc not in tc.NO_QUEUE:
            return f"{self.name} has the qdisc {link.qdisc}"
        for side in self._sides:
            if (other := tc.Hook(self.index, self.name, side).other(netlink)) is not None:
                return f"{self.name} has a tc filter {other.kind} of another program"
        return f"{self.name} has a tcx link of another program" if self._had_other_programs else ""

    def has_tcx_changed(self) -> bool:
        """Return whether :meth:`skipped` is outdated by tcx, which sends no notification."""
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

    def obstacle(self, netlink: RouteSocket, link: Link | None, ingress: str | None) -> str:
        """Return what cached packets would skip, or what keeps the programs out; "" for nothing.

        ``ingress`` is the kind of the device's clsact or ingress qdisc.
        """
        skipped = self.skipped(netlink, link)
        if skipped or self._has_tcx or ingress == tc.CLSACT:
            return skipped
        if ingress is not None:
            return f"{self.name} has an ingress qdisc"
        return f"{self.name} has no clsact qdisc, and the kernel no tcx" if self._is_port else ""

    def attach(self, netlink: RouteSocket, ingress: str | None, programs: tuple[int, int]) -> None:
        """Attach the programs for ingress and egress, unless they are there."""
        has_clsact = ingress == tc.CLSACT
        is_prepared = self._is_port and has_clsact
        if self._links or (self._has_tcx and not is_prepared):
            for at in range(len(self._links), len(programs)):
                self._links.append(link_tcx(programs[at], self.index, egress=bool(at)))
        elif not (was_there := self.has_filters(netlink)) or not self.is_attached:
            ours = was_there or any(each.is_attached(netlink) for each in self._filters)
            pairs = zip(self._filters, programs, strict=True)
            made = [hook.attach(netlink, program, has_clsact=has_clsact) for hook, program in pairs]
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


@dataclass(slots=True, eq=False)
class _Device:
    """A device, with the reason why it does not have the programs, which may be a failure.

    The rest is for ports. ``end`` is the container's end of ``link``, as it was when the cache had
    ``delivered`` so many bytes to it.
    """

    hooks: Hooks
    refusal: str = ""
    has_failed: bool = False
    link: Link | None = None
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
        self._bridge_index = 0
        #: The kind of each clsact or ingress qdisc of the host, by the index of its device.
        self._ingress: dict[int, str] = {}
        self._ports: dict[int, _Device] = {}
        #: The new ports, each with the end of its wait.
        self._new: dict[_Device, float] = {}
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
        return bool(self._new)

    @property
    def has_refusals(self) -> bool:
        """True while a device is left out."""
        uplinks = self._uplinks.values()
        return bool(self.obstacle or self.refused_ports) or any(each.refusal for each in uplinks)

    def update(
        self, changes: Changes, neighbours: Mapping[int, Direction] | None, *, polls: bool
    ) -> None:
        """Attach and detach programs. The first call, and one after an error, has to be for all.

        ``neighbours`` are by peer index, None if neither they nor the routes have changed.

        Raises:
            NetlinkError: the kernel does not list the devices.
        """
        with RouteSocket() as netlink:
            gone, due = self._update_ports(netlink, self._read_ports(netlink, changes))
            if neighbours is not None:
                due |= self._update_uplinks(netlink, neighbours)
            self._update_qdiscs(netlink, changes)
            due |= self._with_indexes(changes.filters) | self._settle(netlink)
            is_stale = polls and any(each.has_tcx_changed() for each in self._bypassed)
            is_stale |= changes.everything or bool(changes.links or changes.filters)
            if (is_stale and self._update_obstacle(netlink)) or changes.everything:
                due.update(self._all())
            due = {each for each in due if each not in self._new}
            for each in due:
                self._read_end(netlink, each)
            if polls:
                others = (each for each in self._all() if each not in due and each not in self._new)
                due.update([each for each in others if self._poll(netlink, each)])
            for each in due:
                self._check(netlink, each)
        if gone or due or changes.everything:
            self._publish(gone, due, anew=changes.everything)
        if neighbours is not None or not due.isdisjoint(self._uplinks.values()):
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

    def _with_indexes(self, indexes: Iterable[int]) -> set[_Device]:
        return {each[at] for at in indexes for each in (self._ports, self._uplinks) if at in each}

    def _read_ports(self, netlink: RouteSocket, changes: Changes) -> dict[int, Link | None]:
        """Read the links that may have changed; None stands for one that is no container's port."""
        indexes = changes.links | changes.filters  # a link names its root qdisc
        if not indexes and not changes.everything:
            return {}
        before, bridge = self._bridge_index, find_link(netlink, self._bridge)
        self._bridge_index = 0 if bridge is None else bridge.index
        if changes.everything or self._bridge_index != before:
            return dict.fromkeys(self._ports) | _list_ports(netlink, self._bridge)
        links = {index: find_link_of(netlink, index) for index in indexes}
        return {at: link if _is_port(link, bridge) else None for at, link in links.items()}

    def _update_ports(
        self, netlink: RouteSocket, links: Mapping[int, Link | None]
    ) -> tuple[list[str], set[_Device]]:
        """Return the names that ports no longer have, and the ports that are new or changed."""
        gone, changed = [], set()
        for index, link in links.items():
            port = self._ports.get(index)
            if link is None:
                if port is not None:
                    gone.append(self._ports.pop(index).hooks.name)
                    self._new.pop(port, None)
                    self._maps.remove_port(index)
                    port.hooks.detach(netlink)
            elif port is None:
                hooks = Hooks(index, link.name, self._vxlan_port, is_port=True)
                is_new = not hooks.has_filters(netlink)
                changed.add(port := self._ports.setdefault(index, _Device(hooks, link=link)))
                if is_new:
                    self._new[port] = time.monotonic() + SETTLED_S
            elif port.link != link:
                gone.append(port.hooks.name)
                port.hooks.name, port.link = link.name, link
                changed.add(port)
        return gone, changed

    def _update_qdiscs(self, netlink: RouteSocket, changes: Changes) -> None:
        if changes.everything:
            self._ingress = tc.qdiscs(netlink)
            return
        for each in changes.qdiscs:
            if each.exists:
                self._ingress[each.index] = each.kind
            elif self._ingress.get(each.index) == each.kind:  # else it has been replaced
                del self._ingress[each.index]

    def _update_obstacle(self, netlink: RouteSocket) -> bool:
        """Check the devices in the middle of the ordinary path; return whether that changed."""
        found = filter(None, (find_link(netlink, name) for name in self._between))
        links = [each for each in found if each.up]
        self._bypassed = [
            Bypass(each.index, each.name, is_whole=self._between.get(each.name, False))
            for each in links
        ]
        pairs = zip(self._bypassed, links, strict=True)
        obstacles = [each.skipped(netlink, link) for each, link in pairs]
        before, self.obstacle = self.obstacle, next(filter(None, obstacles), "")
        return self.obstacle != before

    def _poll(self, netlink: RouteSocket, device: _Device) -> bool:
        """Return whether a device needs a check for a reason that sends no notification."""
        link, end = device.link, device.end
        if link is not None:
            is_idle = self._maps.delivered_bytes(link.index) == device.delivered
            if not (is_idle and end and _is_plain(link, end)):
                self._read_end(netlink, device)
        return device.end != end or device.has_failed or device.hooks.has_tcx_changed()

    def _read_end(self, netlink: RouteSocket, device: _Device) -> None:
        """Read the container's end of a port; only its own namespace gets notifications."""
        if (link := device.link) is None:
            return
        device.delivered = self._maps.delivered_bytes(link.index)
        try:
            device.end = find_link_of(netlink, link.peer_index, netnsid=link.peer_nsid)
        except PlatformError:  # the namespace is ending
            device.end = None

    def _settle(self, netlink: RouteSocket) -> set[_Device]:
        """End the wait of the new ports that are busy or old enough, and return them."""
        now = time.monotonic()
        settled = {
            port
            for port, due_at in self._new.items()
            if now >= due_at or traffic.received_bytes(netlink, port.hooks.index) >= BUSY_BYTES
        }
        for port in settled:
            del self._new[port]
        return settled

    def _publish(self, gone: Iterable[str], checked: Iterable[_Device], *, anew: bool) -> None:
        refused = {} if anew else dict(self.refused_ports)
        hooked = {} if anew else dict(self.hooked_ports)
        ports = [each for each in checked if each.link is not None]
        for name in (*gone, *(each.hooks.name for each in ports)):
            refused.pop(name, None)
            hooked.pop(name, None)
        refused |= {each.hooks.name: each.refusal for each in ports if each.refusal}
        hooked |= {each.hooks.name: each.hooks.index for each in ports if each.hooks.is_attached}
        self.refused_ports, self.hooked_ports = refused, hooked

    def _update_uplinks(
        self, netlink: RouteSocket, neighbours: Mapping[int, Direction]
    ) -> set[_Device]:
        """Follow the routes to the neighbours; return the uplinks that are new."""
        before = set(self._uplinks.values())
        for peer in self._routes.keys() - neighbours.keys():
            self._maps.set_uplink(peer, hooked=False)
        self._routes = {peer: self._uplink(netlink, each) for peer, each in neighbours.items()}
        used = {each.hooks.index for each in self._routes.values() if not isinstance(each, str)}
        for index in self._uplinks.keys() - used:
            self._uplinks.pop(index).hooks.detach(netlink)
        return set(self._uplinks.values()) - before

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

    def _check(self, netlink: RouteSocket, device: _Device) -> None:
        hooks, link, end = device.hooks, device.link, device.end
        programs = self._maps.uplink_programs if link is None else self._maps.port_programs
        ingress, device.has_failed = self._ingress.get(hooks.index), False
        try:
            device.refusal = hooks.obstacle(netlink, link, ingress) or _obstacle_inside(device)
            if device.refusal:
                hooks.detach(netlink)
            else:
                hooks.attach(netlink, ingress, programs)
        except PlatformError as err:  # usually the device is gone
            device.refusal, device.has_failed = str(err), True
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
    return {each.index: each for each in listed if _is_port(each, bridge)}


def _is_port(link: Link | None, bridge: Link | None) -> bool:
    """Return whether a link leads from the bridge to a container."""
    if link is None or bridge is None or link.bridge != bridge.index:
        return False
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
