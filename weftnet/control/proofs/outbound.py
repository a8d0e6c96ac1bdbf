"""Checks for ``weft doctor`` that the host applies NAT to containers' outbound traffic. Blocking.

A container first asks for its gateway by ARP. It then sends a datagram to the discard port of
another host of the network. The conntrack entry of that flow shows the source address with which
the datagram has left this host.
"""

from __future__ import annotations

import socket
from collections.abc import Callable, Mapping, Sequence
from ipaddress import ip_address
from typing import Final, NamedTuple

from weftnet.base.ip import Address, Network
from weftnet.base.text import list_some
from weftnet.control.proofs.exchange import Sender, exchange, source_on_leaving
from weftnet.doctor.check import FAIL, OK, WARN, Check
from weftnet.linux.addresses import addresses_of
from weftnet.linux.interface_names import GATEWAY_BRIDGE
from weftnet.linux.links import find_link
from weftnet.linux.routes import find_route, is_local
from weftnet.linux.rtnetlink import RouteSocket
from weftnet.nameserver.clients import OUTSIDE

NAME: Final = "outbound NAT"
_RESTART_DOCKER: Final = (
    "run 'systemctl restart docker', which restores its rules; without live-restore, that stops "
    "the containers, and starts only those with a restart policy again"
)
_ARP_S: Final = 0.8
#: Number of datagrams, and the pause after each. The first datagram may have to wait for ARP.
_TRIES, _PAUSE_S = 4, 0.03


class Exit(NamedTuple):
    """A sender's route out of the overlay, through the host's address ``gateway`` on a bridge."""

    sender: Sender
    ifname: str
    source: Address
    gateway: Address
    bridge: str


def find_exits(
    host: Sender, senders: Sequence[Sender], unmasqueraded: Sequence[Network]
) -> list[Exit]:
    """Return the exits whose traffic must be translated. Raises PlatformError.

    An address that ``weft expose`` gave the host counts as an exit even if no container uses it.
    """
    gateways = addresses_of((host.ifname, GATEWAY_BRIDGE))
    bridges = {address: name for name, addresses in gateways.items() for address in addresses}
    found = []
    for sender in senders:
        for ifname, source, gateway in sender.run(_default_routes):
            # addresses_of leaves out the host's addresses in networks by name, so check these too.
            is_ours = any(gateway in each.network for each in sender.addresses)
            if gateway in bridges or (is_ours and is_local(str(gateway))):
                found.append(
                    Exit(sender, ifname, source, gateway, bridges.get(gateway, host.ifname))
                )
    unused = {each.ip for each in host.addresses} - {each.gateway for each in found}
    found += (Exit(host, host.ifname, each, each, host.ifname) for each in unused)
    return [
        egress for egress in found if not any(egress.source in subnet for subnet in unmasqueraded)
    ]


def _default_routes() -> list[tuple[str, Address, Address]]:
    """List interface, source and gateway of the default routes; nothing is sent."""
    names = dict(socket.if_nameindex())
    return [
        (names[path.interface], ip_address(path.source), ip_address(path.gateway))
        for path in map(find_route, OUTSIDE)
        if path is not None and path.gateway and path.interface in names
    ]


def prove_outbound(host: Sender, exits: Sequence[Exit], peers: Sequence[Address]) -> list[Check]:
    """Test that containers reach their gateways, and that their packets to ``peers`` get NAT.

    Return an empty list if all gateways respond, but no peer has the IP family of any exit.

    Raises:
        OSError, PlatformError: a socket cannot be opened, or conntrack cannot be asked.
    """
    inside = [each for each in exits if each.sender is not host]
    # Send the ARP requests by unicast. The host would answer a broadcast on any interface, even on
    # a port that has been removed from its bridge.
    with RouteSocket() as netlink:
        macs = {
            egress: link.mac for egress in inside if (link := find_link(netlink, egress.bridge))
        }
    requests = {
        egress: egress.sender.solicitation(egress.gateway, macs[egress], egress.ifname)
        for egress in macs
    }
    exchange(filter(None, requests.values()), _ARP_S)
    for egress, request in requests.items():
        if request is not None and not request.is_answered and _remains(egress):
            return [_without_gateway(egress)]

    targets: dict[int, Address] = {each.version: each for each in reversed(peers)}
    tested = [each for each in exits if each.source.version in targets]
    own = _sources(tested, targets, lambda egress: (egress.sender, egress.source))
    # The operator may block traffic from containers to other hosts. In that case, send from the
    # gateway's address instead, which is in the same subnet as the container.
    filtered = [each for each in tested if own[each] is None and _remains(each)]
    substitute = _sources(filtered, targets, lambda egress: (host, egress.gateway))
    if same := [each for each in tested if own[each] == each.source]:
        return [untranslated(same[0])]
    if unknown := [each for each in filtered if substitute[each] in (None, each.gateway)]:
        egress = unknown[0]
        target = targets[egress.source.version]
        detail = f"a datagram from {egress.sender.label} to {target} is dropped"
        remedy = "unless that is intended, look for the rule with 'nft list ruleset'"
        return [Check(NAME, WARN, detail, remedy)]
    sources = sorted({str(each) for each in (*own.values(), *substitute.values()) if each})
    return (
        [Check(NAME, OK, f"containers' packets leave as {list_some(sources)}")] if sources else []
    )


def _remains(egress: Exit) -> bool:
    """Return False for a container that has ended, or changed its route, since it was read."""
    route = egress.ifname, egress.source, egress.gateway
    return egress.sender.netns is None or route in egress.sender.run(_default_routes)


def _sources(
    exits: Sequence[Exit],
    targets: Mapping[int, Address],
    origin: Callable[[Exit], tuple[Sender, Address]],
) -> dict[Exit, Address | None]:
    """Send a datagram for each exit. Return its source after NAT, or None if it was dropped."""
    probes = {}
    for egress in exits:
        sender, source = origin(egress)
        probes[egress] = sender.probe_port(source, targets[source.version], socket.SOCK_DGRAM)
    found: dict[Exit, Address | None] = dict.fromkeys(exits)
    for _ in range(_TRIES):
        if waiting := {
            egress: probe for egress, probe in probes.items() if probe and not found[egress]
        }:
            exchange(waiting.values(), _PAUSE_S)
            found |= {egress: source_on_leaving(probe) for egress, probe in waiting.items()}
    return found


def _without_gateway(egress: Exit) -> Check:
    label = egress.sender.label
    detail = f"{label} gets no response from its gateway {egress.gateway} on {egress.bridge}"
    remedy = (
        f"look for its port with 'ip link show master {egress.bridge}'; if it is gone, "
        f"restart {label}"
    )
    return Check(NAME, FAIL, detail, remedy)


def untranslated(egress: Exit) -> Check:
    """Return the failure of an exit whose masquerading is missing."""
    detail = f"packets from {egress.sender.label} ({egress.source}) leave this host untranslated"
    if egress.bridge == GATEWAY_BRIDGE:
        detail += (
            f": Docker's masquerading for {GATEWAY_BRIDGE} is gone, as after a flushed ruleset"
        )
        return Check(NAME, FAIL, detail, _RESTART_DOCKER)
    remedy = "look for an earlier NAT rule or for notrack with 'nft list ruleset'"
    return Check(NAME, FAIL, detail, remedy)
