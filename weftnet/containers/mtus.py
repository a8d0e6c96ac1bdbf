"""Keeps all containers on the node's bridge at the same MTU.

A bridge drops a packet that is too long for a port, and sends no ICMP error. For that reason, the
containers that Weave Net attached get the same MTU as new containers. When that MTU changes, all
containers are updated. There are two exceptions:

- An MTU that a user has chosen stays, unless it exceeds the bridge's. ``weft status`` warns of it.
- A container with IPv6 keeps at least 1280, or the kernel would remove its IPv6 addresses.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

from msgspec.structs import replace

from weftnet.base.attempts import attempt_all
from weftnet.base.errors import PlatformError, WeftError
from weftnet.base.ip import IPV6_MTU_MIN, Interface
from weftnet.base.log import kv
from weftnet.base.reconciler import Reconciler
from weftnet.base.text import list_some
from weftnet.containers.host_access import HostAccess
from weftnet.containers.interfaces import has_ipv6
from weftnet.containers.namespace_search import Namespaces
from weftnet.containers.records import Attachment, Key
from weftnet.containers.registry import AttachmentRegistry, LockedContainer
from weftnet.contract.networks import NamedNetwork
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.linux import link_requests as req
from weftnet.linux.errors import lacks_resources
from weftnet.linux.links import Link, find_link, find_link_of
from weftnet.linux.netns import Netns
from weftnet.linux.rtnetlink import RouteSocket
from weftnet.state.store import StateStore

log = logging.getLogger(__name__)

#: The key in the state file of the MTU that containers were last given.
_SETTING: Final = "container_mtu"
_POLL_S: Final = 5.0


def resize(host: RouteSocket, end: Link, netns: Netns, mtu: int) -> str:
    """Set the MTU at both ends of a container's veth pair. Return the container end's name.

    Raises:
        PlatformError: the kernel refused, or the container has gone.
    """
    with netns.run(RouteSocket) as inside:
        inner = find_link_of(inside, end.peer_index)
        if inner is None or inner.peer_index != end.index:
            raise PlatformError("find", f"the other end of {end.name}", "it has gone")
        inside.one(req.set_mtu(inner.index, inner.name, mtu))
    host.one(req.set_mtu(end.index, end.name, mtu))
    return inner.name


def _fitted(mtu: int, record: Attachment) -> int:
    """Return the MTU that a container gets if that of the network is ``mtu``."""
    return max(mtu, IPV6_MTU_MIN) if mtu and has_ipv6(record.addresses) else mtu


def _named(records: list[Attachment]) -> str:
    return f"container {list_some([each.label or each.container for each in records], 1)}"


class MtuKeeper:
    """The task that keeps the MTUs of containers on ``bridge`` equal.

    ``adopted`` has the host ends of the containers that the node has found without a record.
    ``network_of`` returns the isolated network of an address.
    """

    def __init__(
        self,
        registry: AttachmentRegistry,
        host: HostAccess,
        state: StateStore,
        bridge: str,
        adopted: Iterable[str],
        default_mtu: Callable[[], int],
        network_of: Callable[[Interface], NamedNetwork | None] = lambda _: None,
    ) -> None:
        self._network_of = network_of
        self._adopted = set(adopted)
        self._registry = registry
        self._host = host
        self._state = state
        self._bridge = bridge
        self._mtu = 0
        #: The attachments whose new MTU is not on the disk yet.
        self._unstored: set[Key] = set()
        #: Returns the MTU that new containers get, or 0 while it is not known.
        self._default_mtu = default_mtu
        self._rounds = Reconciler(
            "change the MTU of containers", self._reconcile, interval_s=_POLL_S
        )

    def request_check(self) -> None:
        """Request a check, since the router's MTU may have changed."""
        self._rounds.request()

    async def run(self) -> None:
        """Keep running containers at the MTU that new containers get, until cancelled."""
        await self._rounds.run(at_once=True)

    def warnings(self) -> tuple[NodeWarning, ...]:
        """Return a warning for containers with a smaller MTU than others, or a larger one."""
        ours, found = self._ours(), []
        if smaller := [each for each in ours if self._is_smaller(each)]:
            text = (
                f"{_named(smaller)}: its MTU is {smaller[0].mtu} "
                f"and that of others {self._mtu}, so longer packets to it are lost, except TCP"
            )
            remedy = "attach it again without an MTU of its own"
            found.append(NodeWarning(WarningCode.CONTAINER_MTU, text, remedy))
        if self._mtu and (larger := [one for one in ours if _fitted(self._mtu, one) > self._mtu]):
            text = (
                f"{_named(larger)}: IPv6 needs an MTU of {IPV6_MTU_MIN}, and the network's is "
                f"{self._mtu}, so longer packets from it are lost"
            )
            remedy = f"give the node an MTU of at least {IPV6_MTU_MIN}"
            found.append(NodeWarning(WarningCode.CONTAINER_MTU, text, remedy, "IPv6"))
        return tuple(found)

    def _is_smaller(self, record: Attachment) -> bool:
        """Return whether an attachment has a smaller MTU than the containers that it can reach.

        A smaller MTU is harmless if it comes from the MTU option of an isolated network, because
        that option applies to all containers of the network.
        """
        if not 0 < record.mtu < self._mtu:
            return False
        return not (record.network and all(map(self._network_of, record.addresses)))

    def _ours(self) -> list[Attachment]:
        return [each for each in self._registry.records if each.bridge == self._bridge]

    async def _reconcile(self) -> None:
        # Check for adopted containers again. The last round may have missed one because the Docker
        # driver renamed its record meanwhile.
        is_due = self._adopted and any(one.host_ifname in self._adopted for one in self._ours())
        if not (mtu := self._default_mtu()) or (mtu == self._mtu and not is_due):
            return
        stored = await self._host.run(self._state.setting, _SETTING) or ""
        before = int(stored) if stored.isdecimal() else 0

        async def fit(container: str, ifname: str) -> None:
            async with self._registry.lock(container) as locked:
                if (record := locked.get(ifname)) is None:
                    return
                # A container that an earlier run of the node adopted is recognised by its record,
                # which has no namespace path. That does not hold for the Docker driver's records.
                is_adopted = record.host_ifname in self._adopted or not record.netns
                follows = (
                    is_adopted or record.mtu == _fitted(before, record) or record.mtu > bridge_mtu
                )
                if follows and record.mtu != (new := _fitted(mtu, record)):
                    await self._change(locked, netlink, namespaces, replace(record, mtu=new))
                if record.key in self._unstored:
                    await locked.stage(locked.get(ifname) or record)
                    self._unstored.remove(record.key)
                self._adopted.discard(record.host_ifname)

        with RouteSocket() as netlink:
            bridge = await self._host.run(find_link, netlink, self._bridge)
            bridge_mtu = math.inf if bridge is None else bridge.mtu
            namespaces = Namespaces(netlink, self._host.files)
            await attempt_all(fit(*each.key) for each in self._ours())
        await self._host.run(self._state.set_or_defer, _SETTING, str(mtu))
        self._mtu = mtu

    async def _change(
        self,
        locked: LockedContainer,
        netlink: RouteSocket,
        namespaces: Namespaces,
        record: Attachment,
    ) -> None:
        def change() -> None:
            if (end := find_link(netlink, record.host_ifname)) is not None:
                with namespaces.of(end) as netns:
                    resize(netlink, end, netns, record.mtu)

        fields = partial(kv, container=record.container, ifname=record.ifname, mtu=record.mtu)
        try:
            await self._host.run(change)
        except WeftError as err:
            if lacks_resources(err):
                raise
            log.warning("cannot change the MTU of a container", extra=fields(err=str(err)))
            return
        # Publish the record before it is on disk. If we waited for the write and it failed, the
        # registry would keep the old MTU, and the watcher of bridge ports would restore that MTU.
        locked.publish(record)
        self._unstored.add(record.key)
        log.info("MTU of a container changed", extra=fields())
