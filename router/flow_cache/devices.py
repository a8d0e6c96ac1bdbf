"""Attaches the flow cache's BPF programs to containers' bridge ports and to the host's uplinks.

Cached packets bypass the qdiscs and filters of other programs. So a device that has such a qdisc or
filter is left out of the cache, and this module records the reason for ``weft status``.

A new port gets the programs once its container has sent some data, or after half a minute.
Containers that end sooner thus cost nothing.

The programs are attached as tc filters or as tcx links. A device drops outgoing packets while the
kernel adds or deletes a qdisc, so this module never changes the qdiscs of a port. A port that
already has a clsact qdisc gets filters, and any other port gets tcx links. Filters are preferred
because closing a tcx link waits for an RCU grace period. An uplink gets tcx links if the kernel
supports them, because a clsact qdisc would exclude the ingress qdisc that traffic shaping needs.

An update reads only the devices that have changed, and the counters of new ports. The kernel sends
no notification for tcx links or for the containers' ends of the veth pairs, so these are polled.

All functions block, and raise PlatformError if the kernel refuses a request. Call them from one
worker thread at a time.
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

#: A new port gets the programs after this long, even if its container has sent nothing.
NEW_PORT_WAIT_S: Final = 30.0
_ETHERNET_ADDRESS_LEN: Final = len("00:00:00:00:00:00")


class Bypass:
    """A device that cached packets bypass.

    They skip its ingress side. If ``skips_egress`` is set, they skip its egress side too.
    """

    def __init__(self, index: int, name: str, *, skips_egress: bool) -> None:
        self.index = index
        self.name = name
        self._skips_egress = skips_egress
        self._sides = list(tc.Side) if skips_egress else [tc.Side.INGRESS]
        self._links: list[int] = []
        self._had_other_programs = False

    def skipped(self, netlink: RouteSocket, link: Link | None) -> str:
        """Describe a foreign qdisc or filter that cached packets would skip; return "" if none."""
        self._had_other_programs = self._has_other_programs()
        if self._skips_egress and link is not None and link.qdisc not in tc.NO_QUEUE:
            return f"{self.name} has the qdisc {link.qdisc}"
        for side in self._sides:
            if (other := tc.Hook(self.index, self.name, side).other(netlink)) is not None:
                return f"{self.name} has a tc filter {other.kind} of another program"
        return f"{self.name} has a tcx link of another program" if self._had_other_programs else ""

    def has_tcx_changed(self) -> bool:
        """Return whether foreign tcx links have come or gone since :meth:`skipped` was called."""
        return self._has_other_programs() != self._had_other_programs

    def _has_other_programs(self) -> bool:
        counts = (count_tcx(self.index, egress=each is tc.Side.EGRESS) for each in self._sides)
        return any((each or 0) > len(self._links) // 2 for each in counts)


class Hooks(Bypass):
    """The attachments of our ingress and egress programs to one port or uplink."""

    def __init__(self, index: int, name: str, udp_port: int, *, is_port: bool) -> None:
        super().__init__(index, name, skips_egress=is_port)
        self._is_port = is_port
        self._filters = filters_of(index, name, udp_port)
        self._has_tcx = count_tcx(index, egress=False) is not None
        self._keeps_qdisc = is_port
        self.is_attached = False

    def has_filters(self, netlink: RouteSocket) -> bool:
        """Return whether the device has our filters, perhaps those of an earlier router."""
        return all(each.is_attached(netlink) for each in self._filters)

    def obstacle(self, netlink: RouteSocket, link: Link | None, ingress: str | None) -> str:
        """Return why the device must not or cannot have the programs; "" if it can have them.

        ``ingress`` is the kind of the device's clsact or ingress qdisc, or None if it has neither.
        """
        skipped = self.skipped(netlink, link)
        if skipped or self._has_tcx or ingress == tc.CLSACT:
            return skipped
        if ingress is not None:
            return f"{self.name} has an ingress qdisc"
        return f"{self.name} has no clsact qdisc, and the kernel no tcx" if self._is_port else ""

    def attach(self, netlink: RouteSocket, ingress: str | None, programs: tuple[int, int]) -> None:
        """Attach the ingress and egress programs, unless they are already attached."""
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
        """Detach the programs, including the filters that an earlier router has left."""
        self.close_links()
        for each in self._filters:
            each.detach(netlink, keep_qdisc=self._keeps_qdisc)

    def close_links(self) -> None:
        """Remove the tcx links, and leave the tc filters in place."""
        self.is_attached = False
        while self._links:
            os.close(self._links.pop())


@dataclass(slots=True, eq=False)
class _Device:
    """A port or an uplink.

    ``refusal`` is the reason why the device does not have the programs. ``has_failed`` says that
    this reason is an error.

    The other fields are for ports only. ``container_end`` is the veth peer of ``link`` as it was
    last read. ``delivered`` is the cache's count of bytes delivered to the port at that time.
    """

    hooks: Hooks
    refusal: str = ""
    has_failed: bool = False
    link: Link | None = None
    container_end: Link | None = None
    delivered: int = 0


class Devices:
    """The containers' ports on a bridge, and the uplinks that lead to neighbours."""

    def __init__(self, maps: FlowMaps, bridge: str, router_port: str, vxlan_port: int) -> None:
        self._maps = maps
        self._bridge = bridge
        self._vxlan_port = vxlan_port
        #: The devices between port and uplink on the ordinary path, by name. The value says whether
        #: ordinary packets also pass the device's egress side.
        self._between = {bridge: True, router_port: False, VXLAN.format(vxlan_port): True}
        self._bypassed: list[Bypass] = []
        #: A foreign qdisc or filter on those devices, which turns the whole cache off; "" if none.
        self.obstacle = ""
        self._bridge_index = 0
        #: The kind of each clsact or ingress qdisc of the host, by the index of its device.
        self._ingress: dict[int, str] = {}
        self._ports: dict[int, _Device] = {}
        #: The new ports, each with the time at which it gets the programs even without traffic.
        self._new: dict[_Device, float] = {}
        self._uplinks: dict[int, _Device] = {}
        #: The uplink towards each neighbour, or the reason why there is none, by peer index.
        self._routes: dict[int, _Device | str] = {}
        #: Why a port (by name) or a neighbour (by peer index) is left out of the cache. These
        #: mappings are replaced, never changed in place, so that any thread may read them.
        self.refused_ports: Mapping[str, str] = {}
        self.refused_peers: Mapping[int, str] = {}
        #: The index of each port that has the programs, by its name. Any thread may read it.
        self.hooked_ports: Mapping[str, int] = {}

    @property
    def has_new_ports(self) -> bool:
        """True while a new port is waiting for its container's first packets."""
        return bool(self._new)

    @property
    def has_refusals(self) -> bool:
        """True while any device is left out of the cache."""
        uplinks = self._uplinks.values()
        return bool(self.obstacle or self.refused_ports) or any(each.refusal for each in uplinks)

    def update(
        self, changes: Changes, neighbours: Mapping[int, Direction] | None, *, polls: bool
    ) -> None:
        """Attach and detach programs to follow ``changes``. With ``polls``, also poll all devices.

        The first call, and the first call after an error, must have ``changes.everything`` set.
        ``neighbours`` are by peer index. Pass None if neither neighbours nor routes have changed.

        Raises:
            NetlinkError: the kernel does not list the devices.
        """
        with RouteSocket() as netlink:
            gone, due = self._update_ports(netlink, self._read_ports(netlink, changes))
            if neighbours is not None:
                due |= self._update_uplinks(netlink, neighbours)
            self._update_qdiscs(netlink, changes)
            due |= self._with_indexes(changes.filters) | self._take_ready_ports(netlink)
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

    def detach_all(self, *, to_successor: bool) -> None:
        """Detach the programs. In a handover, leave the tc filters for the successor to replace."""
        with RouteSocket() as netlink:
            for each in self._all():
                if to_successor:
                    each.hooks.close_links()
                elif each.hooks.is_attached:
                    each.hooks.detach(netlink)

    def _all(self) -> list[_Device]:
        return [*self._uplinks.values(), *self._ports.values()]

    def _with_indexes(self, indexes: Iterable[int]) -> set[_Device]:
        return {
            table[index]
            for index in indexes
            for table in (self._ports, self._uplinks)
            if index in table
        }

    def _read_ports(self, netlink: RouteSocket, changes: Changes) -> dict[int, Link | None]:
        """Read the links that may have changed. A link that is no container's port maps to None."""
        # Read a link after a tc event too, since the link's attributes name its root qdisc.
        indexes = changes.links | changes.filters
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
        """Update the known ports; return their obsolete names, and the new or changed ports."""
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
                    self._new[port] = time.monotonic() + NEW_PORT_WAIT_S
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
            elif self._ingress.get(each.index) == each.kind:  # Else it was already replaced.
                del self._ingress[each.index]

    def _update_obstacle(self, netlink: RouteSocket) -> bool:
        """Recompute :attr:`obstacle`, and return whether it has changed."""
        found = filter(None, (find_link(netlink, name) for name in self._between))
        links = [each for each in found if each.up]
        self._bypassed = [
            Bypass(each.index, each.name, skips_egress=self._between.get(each.name, False))
            for each in links
        ]
        pairs = zip(self._bypassed, links, strict=True)
        obstacles = [each.skipped(netlink, link) for each, link in pairs]
        before, self.obstacle = self.obstacle, next(filter(None, obstacles), "")
        return self.obstacle != before

    def _poll(self, netlink: RouteSocket, device: _Device) -> bool:
        """Return whether a device needs a check because of a change that has no notification."""
        link, end = device.link, device.container_end
        if link is not None:
            is_idle = self._maps.delivered_bytes(link.index) == device.delivered
            if not (is_idle and end and _is_plain(link, end)):
                self._read_end(netlink, device)
        return device.container_end != end or device.has_failed or device.hooks.has_tcx_changed()

    def _read_end(self, netlink: RouteSocket, device: _Device) -> None:
        """Read the container's end of a port. The host gets no notification of its changes."""
        if (link := device.link) is None:
            return
        device.delivered = self._maps.delivered_bytes(link.index)
        try:
            device.container_end = find_link_of(netlink, link.peer_index, netnsid=link.peer_nsid)
        except PlatformError:  # The container's network namespace is being deleted.
            device.container_end = None

    def _take_ready_ports(self, netlink: RouteSocket) -> set[_Device]:
        """Return the new ports that are busy or old enough, and stop treating them as new."""
        now = time.monotonic()
        ready = {
            port
            for port, due_at in self._new.items()
            if now >= due_at or traffic.received_bytes(netlink, port.hooks.index) >= BUSY_BYTES
        }
        for port in ready:
            del self._new[port]
        return ready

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
        """Look up the uplink towards each neighbour; return the uplinks that are new."""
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
        hooks, link, end = device.hooks, device.link, device.container_end
        programs = self._maps.uplink_programs if link is None else self._maps.port_programs
        ingress, device.has_failed = self._ingress.get(hooks.index), False
        try:
            device.refusal = hooks.obstacle(netlink, link, ingress) or _obstacle_inside(device)
            if device.refusal:
                hooks.detach(netlink)
            else:
                hooks.attach(netlink, ingress, programs)
        except PlatformError as err:  # Usually the device has been deleted.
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
    """Remove the flow cache's tc filters that an earlier router has left."""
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
    """Return whether a port's container end has no XDP program, and no lower MTU than the port."""
    return not end.has_xdp and end.mtu >= link.mtu


def _obstacle_inside(device: _Device) -> str:
    """Return why the container's end of a port rules out caching; "" if it does not.

    Cached packets bypass the container's veth driver, so they would skip an XDP program there.
    """
    if device.link is None:
        return ""
    where = f"the container's end of {device.link.name}"
    if device.container_end is None:
        return f"{where} is not found"
    return f"{where} has an XDP program" if device.container_end.has_xdp else ""
