"""Creates and removes a container's veth pair, with its addresses and routes.

All calls block and belong in worker threads; one :class:`Attacher` serves many threads. An attach
is atomic: after a failure the new pair is deleted, or, if the pair existed before, the additions to
it are removed.

1. One request creates the pair, with the container's end in its namespace under its final name.
2. Both ends get their sysctl settings while they are down. The host end also gets the qdisc for the
   flow cache (the node's BPF forwarding) now, because adding a qdisc later would drop frames.
3. The host end gets hairpin mode and its alias, a link attribute that names the container, and goes
   up. Then one netlink batch adds the addresses to the container's end, brings that end up and adds
   the routes.
4. Once the bridge's port forwards, the addresses are announced.
5. The multicast route comes last, because programs wait for it as the sign that all is done.

Docker insists on moving and configuring the container's end itself. So :meth:`Attacher.offer` makes
the pair with both ends on the host, and :meth:`Attacher.finish` does what Docker leaves out.

This module does not deal with records, locks, or the allocation of addresses.

Ref: docs/protocol/attachments.md#attaching-a-container, #records-and-recovery,
docs/protocol/cni.md#add, #del.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Final

import msgspec

from weftnet.base.errors import ConfigError, NetlinkError, WeftError
from weftnet.base.ip import IPV6_MTU_MIN, Interface
from weftnet.base.log import kv
from weftnet.base.names import Mac
from weftnet.containers.inventory import (
    container_end,
    is_host_end,
)
from weftnet.linux import link_requests as req
from weftnet.linux import tc
from weftnet.linux.errors import BridgeMissingError, InterfaceExistsError
from weftnet.linux.gratuitous_arp import ArpAnnouncer, announcement, announcing_socket
from weftnet.linux.interface_names import DEFAULT_IFNAME, Alias, host_ifname
from weftnet.linux.link_requests import Route
from weftnet.linux.links import Link, find_link, find_link_of, read_link
from weftnet.linux.netns import Netns
from weftnet.linux.rtnetlink import Response, RouteSocket
from weftnet.linux.settings.interfaces import (
    disable_ipv6,
    enable_ipv6,
    guard_container_end,
    guard_host_end,
)
from weftnet.options.common import DEFAULT_BRIDGE

#: Longest time that an attachment waits for the bridge's port to forward.
_FORWARDING_TIMEOUT_S: Final = 1.0
_FORWARDING_STEP_S: Final = 0.0005
#: Shortest pause before the first announcement (gratuitous ARP or neighbour advertisement).
_ANNOUNCE_AFTER_S: Final = 0.001

log = logging.getLogger(__name__)


class DesiredInterface(msgspec.Struct, frozen=True):
    """The desired state of a container's interface.

    - ``container``, ``ifname``: validated names (see :mod:`weftnet.linux.interface_names`).
    - ``routes``: if a gateway is outside all subnets of ``addresses``, it gets a host route first.
    - ``mtu``: None means the bridge's MTU.
    - ``mac``: None lets the kernel choose.
    - ``label``: a name for people, which is written into the host end's alias.
    - ``silent``: the addresses that must not be announced, because another container has them.
    - ``may_get_qdisc``: another CNI plugin may add an ingress qdisc to the host end. The node then
      adds no qdisc, because the two cannot coexist.
    """

    container: str
    addresses: tuple[Interface, ...] = ()
    ifname: str = DEFAULT_IFNAME
    bridge: str = DEFAULT_BRIDGE
    routes: tuple[Route, ...] = ()
    mtu: int | None = None
    mac: str | None = None
    hairpin: bool = True
    multicast_route: bool = False
    legacy_name: bool = False
    label: str = ""
    silent: tuple[Interface, ...] = ()
    may_get_qdisc: bool = False

    @property
    def alias(self) -> Alias:
        """The alias of the host end."""
        return Alias(self.container, self.ifname, self.label)

    @property
    def host_ifname(self) -> str:
        """The name of the host end."""
        return host_ifname(self.container, self.ifname, legacy=self.legacy_name)


class VethPair(msgspec.Struct, frozen=True):
    """The actual state of a container's veth pair after an attach.

    ``created`` is false if the pair existed before; ``added`` lists the addresses that are new.
    """

    ifname: str
    mac: str
    mtu: int
    host_ifname: str
    host_mac: str
    bridge_mac: str
    created: bool
    added: tuple[Interface, ...]


class _Job(msgspec.Struct):
    """The progress of one attach."""

    desired: DesiredInterface
    netns: Netns
    inside: RouteSocket
    bridge: Link
    host: Link
    container: Link
    created: bool
    added: list[Interface] = msgspec.field(default_factory=list)


class Attacher:
    """Attaches containers to the bridges of the namespace in which this object is created.

    Raises:
        NetlinkError: a netlink socket cannot be opened.
    """

    def __init__(self, has_flow_cache: Callable[[], bool] = lambda: False) -> None:
        self._has_flow_cache = has_flow_cache
        self.host = RouteSocket()
        self._announcer = ArpAnnouncer()

    def close(self) -> None:
        """Close the netlink socket and cancel the remaining announcements."""
        self._announcer.close()
        self.host.close()

    # --- attach ----------------------------------------------------------------------------------

    def attach(self, netns: Netns, desired: DesiredInterface) -> VethPair:
        """Attach a container, or add to its attachment what is missing.

        Raises:
            NetnsError: ``netns`` is the host's own namespace.
            BridgeMissingError: there is no such bridge.
            ConfigError: the MTU is below 68, or with IPv6 below 1280.
            InterfaceExistsError: another interface has the name, or the attachment is on another
                bridge.
            NetlinkError: the kernel refused.
        """
        netns.refuse_own()
        bridge = self._bridge(desired)
        with netns.run(RouteSocket) as inside:
            container = find_link(inside, desired.ifname)
            _check_ipv6_mtu(desired, bridge, container)
            if container is not None:
                host = self._joined(self._own_host_end(desired, container), desired, bridge)
                job = _Job(desired, netns, inside, bridge, host, container, created=False)
            else:
                host, container = self._make_pair(netns, desired, bridge, inside)
                job = _Job(desired, netns, inside, bridge, host, container, created=True)
            try:
                return self._complete(job)
            except BaseException:
                self._undo(job)
                raise

    def offer(self, desired: DesiredInterface) -> VethPair:
        """Create a pair whose container's end stays on the host, down and without addresses.

        Raises as :meth:`attach`.
        """
        bridge = self._bridge(desired)
        _check_ipv6_mtu(desired, bridge, None)
        host, container = self._make_pair(None, desired, bridge, self.host)
        try:
            self._finish_host_end(host, desired)
        except BaseException:
            self._delete_named(host.name)
            raise
        return _pair(desired, bridge, host, container, created=True, added=())

    def finish(self, netns: Netns, host_name: str) -> bool:
        """Set the sysctls of an offered pair's container end, and announce its addresses.

        Return False, and do nothing, if that end is not yet up with its addresses.

        Raises:
            NetlinkError: the kernel refused, or the pair is gone.
        """
        if (host := find_link(self.host, host_name)) is None:
            raise NetlinkError("find", host_name, "no such interface", errno.ENODEV)
        seen = container_end(self.host, host)
        if seen is None or not seen.up or not seen.addresses:
            return False
        netns.run(lambda: guard_container_end(seen.ifname))
        self._await_forwarding(host)
        self._announce(netns, host, seen.ifname, seen.mac, seen.addresses)
        return True

    def _bridge(self, desired: DesiredInterface) -> Link:
        bridge = find_link(self.host, desired.bridge)
        if bridge is None or bridge.kind != "bridge":
            reason = (
                "no such bridge; weft launch creates the node's own, create any other with: "
                f"ip link add {desired.bridge} type bridge"
            )
            if bridge is not None:
                reason = f"it is a {bridge.kind or 'plain link'}, not a bridge"
            raise BridgeMissingError("use", desired.bridge, reason, errno.ENODEV)
        if desired.mtu is not None and desired.mtu < 68:
            raise ConfigError(f"mtu: {desired.mtu} is too small for IP; give at least 68")
        return bridge

    def _own_host_end(self, desired: DesiredInterface, container: Link) -> Link:
        """Find the host end of a container's interface by its index and alias.

        The name is ignored, because a host end that the node has taken over from Weave Net keeps
        the name that Weave Net gave it.
        """
        host = None
        if container.kind == "veth" and container.peer_index:
            host = find_link_of(self.host, container.peer_index)
        if (
            host is None
            or host.peer_index != container.index
            or not is_host_end(host, desired.alias)
        ):
            reason = "it exists and was not created for this container"
            known = None if host is None else Alias.parse(host.alias)
            # The interface belongs to another container: one that shares this namespace, or a
            # container of Weave Net that the node has recorded without knowing its id.
            if known is not None:
                reason = (
                    f"this container shares its network namespace with "
                    f'"{known.label or known.container}", which is attached already'
                )
            raise InterfaceExistsError("create", desired.ifname, reason, errno.EEXIST)
        return host

    def _joined(self, host: Link, desired: DesiredInterface, bridge: Link) -> Link:
        """Return an existing host end on ``bridge``; add it there if it is on no bridge."""
        if host.bridge == bridge.index:
            return host
        other = find_link_of(self.host, host.bridge) if host.bridge else None
        if other is not None:
            raise InterfaceExistsError(
                "attach",
                desired.ifname,
                f"it is on bridge {other.name}, not {bridge.name}; detach it first, or give "
                "another interface",
                errno.EEXIST,
            )
        self.host.one(req.join(host.index, host.name, bridge.index))
        return host

    def _make_pair(
        self, netns: Netns | None, desired: DesiredInterface, bridge: Link, inside: RouteSocket
    ) -> tuple[Link, Link]:
        name = desired.host_ifname
        pair = req.Pair(
            name,
            desired.ifname,
            bridge.index,
            None if netns is None else netns.fileno(),
            _mtu_on(bridge, desired),
            desired.mac,
        )
        made, lookup = self._request_pair(pair)
        if made.errno == errno.EEXIST and lookup.found:
            self._remove_stale(read_link(lookup.found[0]), desired)
            made, lookup = self._request_pair(pair)
        made.check()
        try:
            lookup.check()
            host = read_link(lookup.found[0])
            container = find_link(inside, desired.ifname)
            if container is None:
                raise NetlinkError(
                    "find", desired.ifname, "it disappeared right after its creation"
                )
        except BaseException:
            self._delete_named(name)
            raise
        return host, container

    def _request_pair(self, pair: req.Pair) -> list[Response]:
        try:
            return self.host.batch([req.make_pair(pair), req.get_link(pair.host_ifname)])
        except BaseException:
            # The pair may have been created in spite of the error, so delete it. A pair that has an
            # alias belongs to an earlier attachment, and must stay.
            self._delete_named(pair.host_ifname, unmarked=True)
            raise

    def _remove_stale(self, host: Link, desired: DesiredInterface) -> None:
        """Delete this container's old pair, whose other end is in an earlier namespace."""
        if host.kind != "veth" or not is_host_end(host, desired.alias):
            raise InterfaceExistsError(
                "create", desired.host_ifname, "it exists and does not belong to this container", 17
            )
        log.warning(
            "container has a new namespace, its old interface is removed",
            extra=kv(container=desired.container, ifname=desired.ifname),
        )
        self.host.one(req.delete_link(host.index, host.name), errno.ENODEV)

    def _complete(self, job: _Job) -> VethPair:
        desired, host, container = job.desired, job.host, job.container
        # both ends are still down, so no router advertisement can arrive before this setting
        if job.created or has_ipv6(desired.addresses):
            job.netns.run(lambda: _configure(desired, quiet=job.created and bool(desired.silent)))
        self._finish_host_end(host, desired)
        steps = [req.add_address(container.index, each) for each in desired.addresses]
        steps.append(req.set_up(container.index, desired.ifname))
        networks = [address.network for address in desired.addresses]
        steps += req.add_routes(container.index, desired.routes, networks)
        responses = job.inside.batch(steps)
        job.added = [
            address
            for address, response in zip(desired.addresses, responses, strict=False)
            if response.errno == 0
        ]
        for response in responses:
            response.check(errno.EEXIST)  # an address or route that existed before stays as it is
        self._await_forwarding(host)
        announced = [each for each in job.added if each not in desired.silent]
        self._announce(job.netns, host, desired.ifname, container.mac, announced)
        if desired.multicast_route:
            if has_ipv6(desired.addresses):
                job.inside.one(req.add_ipv6_multicast_route(container.index), errno.EEXIST)
            route = req.add_route(container.index, Route(req.MULTICAST))
            job.inside.one(route, errno.EEXIST)
        return _pair(desired, job.bridge, host, container, created=job.created, added=job.added)

    def _finish_host_end(self, host: Link, desired: DesiredInterface) -> None:
        guard_host_end(host.name)
        disable_ipv6(host.name)
        if not host.up and not desired.may_get_qdisc and self._has_flow_cache():
            # Ignore a refusal by the kernel. Without the qdisc, forwarding is at worst slower, and
            # the router then reports the problem.
            self.host.batch([tc.add_clsact(host.index, host.name)])
        self.host.one(
            req.finish_host_end(host.index, host.name, str(desired.alias), hairpin=desired.hairpin)
        )

    def _await_forwarding(self, host: Link) -> None:
        """Wait until the bridge forwards the container's frames, for a second at most."""
        time.sleep(_ANNOUNCE_AFTER_S)
        deadline = time.monotonic() + _FORWARDING_TIMEOUT_S
        while time.monotonic() < deadline:
            link = find_link_of(self.host, host.index)
            if link is None or link.forwards:
                return
            time.sleep(_FORWARDING_STEP_S)
        log.warning(
            "bridge port of a new container does not forward yet",
            extra=kv(ifname=host.name),
        )

    def _announce(
        self, netns: Netns, host: Link, ifname: str, mac: str, addresses: Sequence[Interface]
    ) -> None:
        source = Mac.parse(mac)
        if frames := [announcement(source, each.ip) for each in addresses]:
            sock = netns.run(lambda: announcing_socket(ifname))
            self._announcer.announce(host.name, sock, frames)

    def _undo(self, job: _Job) -> None:
        with logged("cannot undo the failed attach"):
            self._announcer.cancel(job.host.name)
            if job.created:
                self._delete_named(job.host.name)
            else:
                requests = [req.delete_address(job.container.index, each) for each in job.added]
                job.inside.batch(requests)

    def _delete_named(self, name: str, *, unmarked: bool = False) -> None:
        with logged("cannot remove interface"):
            link = find_link(self.host, name)
            if link is not None and not (unmarked and link.alias):
                self.host.one(req.delete_link(link.index, name), errno.ENODEV)

    # --- detach ----------------------------------------------------------------------------------

    def detach(
        self,
        container: str,
        ifname: str,
        *,
        netns: Netns | None = None,
        host_name: str = "",
        mac: str = "",
    ) -> bool:
        """Delete the veth pair of an attachment; return False if there was none.

        The host end is found by its alias and its name, so the namespace need not exist any more.
        The name is ``host_name``, or else the usual one. If the alias was changed, the host end is
        recognised by ``mac``, the MAC address of the container's end. Host ends that Weave Net
        created have no alias, and are found only if ``netns`` is given.

        Raises:
            NetlinkError: the kernel refused.
        """
        alias = Alias(container, ifname)
        names = (host_name, host_ifname(container, ifname), host_ifname(container, "", legacy=True))
        for name in dict.fromkeys(filter(None, names)):
            link = find_link(self.host, name)
            if link is not None and is_host_end(link, alias):
                return self._delete(link)
        if mac and host_name and (link := find_link(self.host, host_name)) is not None:
            seen = container_end(self.host, link)
            if seen is not None and (seen.ifname, seen.mac) == (ifname, mac):
                return self._delete(link)
        if netns is not None and (unmarked := self._unmarked_host_end(netns, ifname)) is not None:
            return self._delete(unmarked)
        return False

    def detach_inside(self, netns: Netns, ifname: str, mac: str) -> bool:
        """Delete a veth pair by the container's end; return False if there was none.

        Use this if the host end was renamed. The container's end must have the address ``mac``.

        Raises:
            NetlinkError: the kernel refused.
        """
        with netns.run(RouteSocket) as inside:
            link = find_link(inside, ifname)
            if link is None or link.kind != "veth" or link.mac != mac:
                return False
            inside.one(req.delete_link(link.index, ifname), errno.ENODEV)
            return True

    def _delete(self, link: Link) -> bool:
        self._announcer.cancel(link.name)
        return self.host.one(req.delete_link(link.index, link.name), errno.ENODEV).errno == 0

    def _unmarked_host_end(self, netns: Netns, ifname: str) -> Link | None:
        """Find the host end of ``ifname`` if Weave Net created it, so that it has no alias."""
        with netns.run(RouteSocket) as inside:
            container = find_link(inside, ifname)
        if container is None or container.kind != "veth" or not container.peer_index:
            return None
        host = find_link_of(self.host, container.peer_index)
        if host is None or host.alias or not host.name.startswith("vethwe") or not host.bridge:
            return None
        return host if host.peer_index == container.index else None

    def remove_addresses(
        self, netns: Netns, ifname: str, addresses: Sequence[Interface]
    ) -> tuple[Interface, ...]:
        """Remove addresses from an interface; return those that it had.

        Raises:
            NetlinkError: the kernel refused, or there is no such interface.
        """
        with netns.run(RouteSocket) as inside:
            link = find_link(inside, ifname)
            if link is None:
                raise NetlinkError("find", ifname, "no such interface", errno.ENODEV)
            responses = inside.batch([req.delete_address(link.index, each) for each in addresses])
        for response in responses:
            response.check(errno.EADDRNOTAVAIL)
        return tuple(
            each for each, response in zip(addresses, responses, strict=True) if response.errno == 0
        )


def has_ipv6(addresses: Sequence[Interface]) -> bool:
    """Return whether any of the addresses is an IPv6 address."""
    return any(each.version == 6 for each in addresses)


def _mtu_on(bridge: Link, desired: DesiredInterface) -> int:
    """Return the MTU of a new interface: the requested one, but at most the bridge's."""
    return min(desired.mtu or bridge.mtu, bridge.mtu)


def _check_ipv6_mtu(desired: DesiredInterface, bridge: Link, existing: Link | None) -> None:
    """Refuse IPv6 addresses for an interface from which the kernel would remove IPv6."""
    mtu = _mtu_on(bridge, desired) if existing is None else existing.mtu
    if mtu < IPV6_MTU_MIN and has_ipv6(desired.addresses):
        raise ConfigError(
            f"mtu: IPv6 needs at least {IPV6_MTU_MIN}, and {desired.ifname} on bridge "
            f"{bridge.name} has {mtu}; raise the MTU"
        )


def _configure(desired: DesiredInterface, *, quiet: bool) -> None:
    """Write the settings of the container's end; call this inside its namespace."""
    guard_container_end(desired.ifname, quiet=quiet)
    if has_ipv6(desired.addresses):
        enable_ipv6(desired.ifname)


def _pair(
    desired: DesiredInterface,
    bridge: Link,
    host: Link,
    container: Link,
    *,
    created: bool,
    added: Sequence[Interface],
) -> VethPair:
    return VethPair(
        ifname=desired.ifname,
        mac=container.mac,
        mtu=container.mtu,
        host_ifname=host.name,
        host_mac=host.mac,
        bridge_mac=bridge.mac,
        created=created,
        added=tuple(added),
    )


@contextlib.contextmanager
def logged(message: str) -> Iterator[None]:
    """Log an error of the enclosed step instead of raising it.

    In an undo, the other steps then still run, and the caller gets the original error.
    """
    try:
        yield
    except WeftError as err:
        log.error(message, extra=kv(err=err))
