"""Checks for ``weft doctor`` that the node's ports are open between this host and the others.

Some neighbours dial this node's TCP port, and this node dials theirs. Heartbeats show whether the
UDP ports work. The probes thus see every firewall on the way, but cannot say which one drops them.
A closed port is a warning, since it looks like a host that is down, or the hosts are still
connected. A host behind NAT only needs to dial out, so a failed dial to a NAT is no fault.

Ref: docs/reference/host.md#the-check-for-closed-ports.
"""

from __future__ import annotations

import random
from typing import Final

import anyio

from weftnet.base.names import PeerName
from weftnet.base.text import list_some
from weftnet.contract.overlays import NO_FAST_HEARTBEATS, VXLAN_PORT_STEP
from weftnet.contract.warnings import WarningCode
from weftnet.control.ping.network import Network, address_in
from weftnet.control.ping.queries import PeerQueries
from weftnet.control.proofs.peers import unreached
from weftnet.doctor.check import OK, WARN, Check
from weftnet.doctor.openings import PORTS, node_ports, untested
from weftnet.linux.routes import is_local
from weftnet.mesh.endpoints import host_of

#: Maximum number of neighbours that are tested, and of hosts without a connection.
_HOSTS_MAX: Final = 16
_CANNOT_DIAL: Final = "this host cannot dial {}: the node there is down, or its ports are closed"


async def prove_ports(network: Network, queries: PeerQueries) -> list[Check]:
    """Return a warning for each kind of fault, or else say what has been proved."""
    trial = _Trial(network, queries)
    # Only Weftnet nodes have a record. Weave Net would log the dial, and ignore the query.
    neighbours = [peer for peer in network.infos if queries.mesh.neighbour_address(peer)]
    absent = {address: label for label, address in unreached(network, {}).items()}
    targets = [each.address for each in network.view.membership.connections if each.name is None]
    async with anyio.create_task_group() as tasks:
        for peer in random.sample(neighbours, min(len(neighbours), _HOSTS_MAX)):
            tasks.start_soon(trial.test_neighbour, peer)
        lost = [(absent[ip], each) for each in targets if (ip := address_in(each)) in absent]
        for label, addr in lost[:_HOSTS_MAX]:
            tasks.start_soon(trial.dial, label, addr)
    return trial.checks()


class _Trial:
    """The probes of one run."""

    def __init__(self, network: Network, queries: PeerQueries) -> None:
        self._network, self._queries, self._port = network, queries, network.view.port
        #: For the text of each fault, the hosts that it concerns, with their IP addresses.
        self._faults: dict[str, dict[str, str]] = {}
        self._passed: list[str] = []
        self._nat = ""
        effect = "so this host can only dial out, and two such hosts cannot connect"
        self._closed_inbound = f"TCP {self._port} is closed to {{}}, {effect}"

    async def dial(self, label: str, addr: str) -> None:
        """Dial another node's port, if this node may connect to that host."""
        mesh, ip = self._queries.mesh, host_of(addr)
        if mesh.admits(ip) and (error := await mesh.knock(addr)):
            self._add(_CANNOT_DIAL, f"{label} ({addr}: {error})", ip)

    async def test_neighbour(self, peer: PeerName) -> None:
        """Test the TCP port in both directions, and then the UDP ports."""
        network, label = self._network, self._network.label(peer)
        addr = self._queries.mesh.port_of_neighbour(peer)
        is_public = (ip := host_of(addr)) in network.infos[peer].ips
        async with anyio.create_task_group() as tasks:
            if is_public and peer not in network.view.clients:  # A client may just have gone off.
                tasks.start_soon(self.dial, label, addr)
            result = await self._queries.ask_to_dial(peer)
        if result is None:
            return
        is_direct = is_local(result.ip)
        if not result.is_open and not is_direct:
            self._nat = result.ip
        elif not result.is_open:
            self._add(self._closed_inbound, f"{label} ({ip})", ip)
        elif closed := self._closed_udp(peer, with_vxlan=is_direct and is_public):
            self._add(f"heartbeats on UDP {closed} do not pass to or from {{}}", label, ip)
        else:
            self._passed.append(label)

    def _closed_udp(self, peer: PeerName, *, with_vxlan: bool) -> int:
        """Return a UDP port on which heartbeats are lost, or 0. VXLAN need not pass a NAT."""
        for each in self._network.view.mesh_warnings:
            if each.code is WarningCode.UDP_BLOCKED and str(peer) in each.about:
                return self._port
        link = self._network.links.get(peer)
        # If the sleeve is silent too, the other router may be down. Encrypted VXLAN travels in ESP.
        if not with_vxlan or link is None or link.silent or link.cipher != "none":
            return 0
        return self._port + VXLAN_PORT_STEP if link.not_fast in NO_FAST_HEARTBEATS else 0

    def _add(self, fault: str, host: str, ip: str) -> None:
        self._faults.setdefault(fault, {})[host] = ip

    def checks(self) -> list[Check]:
        """Return the results."""
        if self._faults:
            return [self._warning(*each) for each in sorted(self._faults.items())]
        if self._passed:
            detail = f"TCP {self._port} is open to {list_some(sorted(self._passed))}"
            return [Check(PORTS, OK, f"{detail}, and heartbeats show no closed UDP port")]
        if self._nat:
            detail = f"this host only dials out: its NAT {self._nat} passes no TCP {self._port} in"
            return [Check(PORTS, OK, detail)]
        return [untested(self._port, "that needs a neighbour with a release after 0.6.0")]

    def _warning(self, fault: str, hosts: dict[str, str]) -> Check:
        is_outbound = fault != self._closed_inbound
        opening = node_ports(self._port, hosts[min(hosts)], outbound=is_outbound)
        remedy = f"open {opening} on both hosts and in a cloud's security group"
        if fault == _CANNOT_DIAL:
            remedy = f"run 'weft doctor' there; lift any ban between the hosts; {remedy}"
        return Check(PORTS, WARN, fault.format(list_some(sorted(hosts))), remedy, opening=opening)
