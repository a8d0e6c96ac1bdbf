"""Checks for ``weft doctor`` that the host applies NAT to containers' outbound traffic. Blocking.

A container first asks for its gateway by ARP. It then sends a datagram to the discard port of
another host of the network. The conntrack entry of that flow shows the source address with which
the datagram has left this host.
"""

from __future__ import annotations

import socket
from collections.abc import Mapping, Sequence
from ipaddress import ip_address
from typing import Final, NamedTuple

from weftnet.base.ip import Address, Network
from weftnet.control.proofs.exchange import Probe, Sender, exchange, source_on_leaving
from weftnet.doctor.check import FAIL, WARN, Check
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
_FIND_RULE: Final = "look for an earlier NAT rule or for notrack with 'nft list ruleset'"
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

    def __str__(self) -> str:
        return f"{self.sender.label} ({self.source})"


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


def prove_outbound(
    exits: Sequence[Exit], peers: Sequence[Address], *, has_deny: bool
) -> Check | dict[Exit, Address | None]:
    """Test that containers reach their gateways, and that their packets to ``peers`` get NAT.

    Return the fault, or else each exit's source address after NAT. That is None if no peer has the
    exit's IP family, or if a deny stops the datagram: one in the container, or one of the operator,
    provided that the node knows of any (``has_deny``).

    Raises:
        OSError, PlatformError: a socket cannot be opened, or conntrack cannot be asked.
    """
    inside = [each for each in exits if each.sender.netns is not None]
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
            return _without_gateway(egress)

    targets: dict[int, Address] = {each.version: each for each in reversed(peers)}
    sent = _send({each: targets.get(each.source.version) for each in exits})
    sources = {each: source_on_leaving(sent[each]) if each in sent else None for each in exits}
    if same := [each for each in exits if sources[each] == each.source]:
        return untranslated(same[0])
    # A datagram without a conntrack entry was dropped, or has left untracked, and so without NAT.
    # Whether the container's packets are tracked shows in a datagram to the host itself.
    unproved = {each: each.gateway for each in exits if not sources[each] and _remains(each)}
    for egress, probe in _send(unproved).items():
        is_tracked = source_on_leaving(probe) is not None
        if probe.is_answered and not is_tracked:
            detail = f"packets from {egress} bypass conntrack, and so leave this host untranslated"
            return Check(NAME, FAIL, detail, _FIND_RULE)
        if egress in sent and not sent[egress].is_refused and not (has_deny and is_tracked):
            detail = f"a datagram from {egress} to {sent[egress].to[0]} is dropped, or not tracked"
            remedy = "unless that is intended, look for a drop or notrack with 'nft list ruleset'"
            return Check(NAME, WARN, detail, remedy)
    return sources


def _remains(egress: Exit) -> bool:
    """Return False for a container that has ended, or changed its route, since it was read."""
    route = egress.ifname, egress.source, egress.gateway
    return egress.sender.netns is None or route in egress.sender.run(_default_routes)


def _send(targets: Mapping[Exit, Address | None]) -> dict[Exit, Probe]:
    """Send datagrams from each exit to its target, until they have conntrack entries."""
    probes = {
        egress: probe
        for egress, target in targets.items()
        if target and (probe := egress.sender.probe_port(egress.source, target, socket.SOCK_DGRAM))
    }
    waiting = list(probes.values())
    for _ in range(_TRIES):
        exchange(waiting, _PAUSE_S)
        waiting = [each for each in waiting if source_on_leaving(each) is None]
    return probes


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
    detail = f"packets from {egress} leave this host untranslated"
    if egress.bridge == GATEWAY_BRIDGE:
        detail += (
            f": Docker's masquerading for {GATEWAY_BRIDGE} is gone, as after a flushed ruleset"
        )
        return Check(NAME, FAIL, detail, _RESTART_DOCKER)
    return Check(NAME, FAIL, detail, _FIND_RULE)
