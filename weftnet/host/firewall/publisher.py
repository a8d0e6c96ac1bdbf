"""Maintains what published ports need besides their rules: route_localnet and conntrack entries."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncIterator, Collection, Iterator
from contextlib import asynccontextmanager
from functools import cache, partial
from typing import Final

import anyio
from msgspec.structs import replace

from weftnet.base.threads import run_in_thread
from weftnet.host.firewall.ports import Published, Reach
from weftnet.linux import uapi
from weftnet.linux.addresses import list_addresses
from weftnet.linux.devices import index_of
from weftnet.linux.packet_filter.conntrack import delete_flows
from weftnet.linux.routes import is_local
from weftnet.linux.rtnetlink import RouteSocket
from weftnet.linux.settings import sysctl

#: The device on which kube-proxy in IPVS mode gives the host the addresses of all Services.
_IPVS_DEVICE: Final = "kube-ipvs0"


class Publisher:
    """The published ports of the containers on one bridge. ``desired`` may be set at any time.

    Besides their rules, the ports depend on two things (docs/protocol/cni.md#published-ports):

    - A connection from 127.0.0.1 can leave by the bridge only with ``route_localnet``. That setting
      would also let containers reach the host's loopback addresses, so it is on only while the
      rules that block such access are installed.
    - The kernel translates every datagram of a UDP flow in the same way as the first one. So when a
      port gets a new target, its conntrack entries are deleted, or they would keep the old target.
      Likewise, a flow that has begun while the rules were missing would never be translated.
    """

    def __init__(self, bridge: str) -> None:
        #: The ports of each source, such as a runtime.
        self.desired: dict[str, tuple[Published, ...]] = {}
        self._localnet = sysctl.NET / "ipv4" / "conf" / bridge / "route_localnet"
        self._applied: Collection[Published] | None = None
        #: False if another program, such as the CNI plugin portmap, has set route_localnet.
        self._owns_localnet = True
        self._may_have_missed_flows = True
        self._lock = anyio.Lock()

    def rules_were_missing(self) -> None:
        """Make the next :meth:`applying` delete the UDP flows that no rule has translated."""
        self._may_have_missed_flows = True

    @asynccontextmanager
    async def applying(self) -> AsyncIterator[tuple[Published, ...]]:
        """Yield the ports whose rules the ``with`` block must apply.

        Before and after the block, adjust ``route_localnet`` and conntrack to match those rules.
        """
        async with self._lock:
            ports = tuple(port for listed in self.desired.values() for port in listed)
            if ports and (device := index_of(_IPVS_DEVICE)):
                ports = await run_in_thread(tuple, _on_own_addresses(ports, device))
            # On the first call, assume that the previous process left rules for these same ports.
            before = ports if self._applied is None else self._applied
            has, had = (any(port.has_loopback for port in each) for each in (ports, before))
            if has and not had:
                self._owns_localnet = sysctl.read(self._localnet) != "1"
            elif had and not has and self._owns_localnet:
                sysctl.ensure(self._localnet, "0")
            yield ports
            self._applied = ports
            if has:
                sysctl.ensure(self._localnet, "1")
            if changed := [each for each in {*ports} ^ {*before} if each.protocol == "udp"]:
                await run_in_thread(_delete_flows, changed)
            has_missed, self._may_have_missed_flows = self._may_have_missed_flows, False
            if has_missed and (udp := [each for each in ports if each.protocol == "udp"]):
                await run_in_thread(partial(_delete_flows, udp, spares_translated=True))


def _on_own_addresses(ports: Collection[Published], device: int) -> Iterator[Published]:
    """Yield the ports for each address of the host, except for those that only ``device`` has.

    Otherwise a host port 443 would capture that port of every Service, even of the API server.
    """
    with RouteSocket() as host:
        listed = [each for each in list_addresses(host) if each.scope != uapi.RT_SCOPE_LINK]
    own = [each.address.ip for each in listed if each.index != device]
    services = {each.address.ip for each in listed}.difference(own)
    for port in ports:
        if port.host_ip is None or port.host_ip.is_unspecified:
            version = port.address.version
            yield from (replace(port, host_ip=each) for each in own if each.version == version)
        elif port.host_ip not in services:
            yield port


def _delete_flows(changed: Collection[Published], *, spares_translated: bool = False) -> None:
    """Delete the UDP flows to these ports, but not those to the same ports of other hosts."""
    ports_by_address = defaultdict[str, set[int]](set)
    for each in changed:
        ports_by_address[str(each.host_ip) if each.reach is Reach.FROM_HOST else ""].update(
            each.host_ports
        )
    for address, ports in ports_by_address.items():
        is_destination = address.__eq__ if address else cache(is_local)
        delete_flows(*ports, is_destination=is_destination, spares_translated=spares_translated)
