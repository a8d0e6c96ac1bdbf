"""The proof that the host translates the source of its containers' outbound traffic. Blocking.

A container first asks for its gateway by ARP. It then sends a datagram to the discard port of
another host of the network, and the conntrack entry of that flow shows the source with which the
datagram has left.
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
#: The first datagram may have to wait for ARP.
_TRIES, _PAUSE_S = 4, 0.03


class Exit(NamedTuple):
    """The route of a sender out of the overlay, by the host's address ``gateway`` on a bridge."""

    sender: Sender
    ifname: str
    source: Address
    gateway: Address
    bridge: str


def find_exits(
    host: Sender, senders: Sequence[Sender], unmasqueraded: Sequence[Network]
) -> list[Exit]:
    """Return the exits whose traffic has to be translated. Raises PlatformError.

    An exposed address counts even without a container.
    """
    gateways = addresses_of((host.ifname, GATEWAY_BRIDGE))
    bridges = {address: name for name, addresses in gateways.items() for address in addresses}
    found = []
    for sender in senders:
        for ifname, source, gateway in sender.run(_default_routes):
            # addresses_of leaves out the host's addresses in named networks
            is_ours = any(gateway in each.network for each in sender.addresses)
            if gateway in bridges or (is_ours and is_local(str(gateway))):
                found.append(
                    Exit(sender, ifname, source, gateway, bridges.get(gateway, host.ifname))
                )
    unused = {each.ip for each in host.addresses} - {each.gateway for each in found}
    found += (Exit(host, host.ifname, each, each, host.ifname) for each in unused)
    return [one for one in found if not any(one.source in each for each in unmasqueraded)]


def _default_routes() -> list[tuple[str, Address, Address]]:
    """List interface, source and gateway of the default routes; nothing is sent."""
    names = dict(socket.if_nameindex())
    return [
        (names[path.interface], ip_address(path.source), ip_address(path.gateway))
        for path in map(find_route, OUTSIDE)
        if path is not None and path.gateway and path.interface in names
    ]


def prove_outbound(host: Sender, exits: Sequence[Exit], peers: Sequence[Address]) -> list[Check]:
    """Test that containers reach their gateways, and have their packets to ``peers`` translated.

    Returns no check if all gateways respond, and no peer has the family of an exit.

    Raises:
        OSError, PlatformError: a socket cannot be opened, or conntrack cannot be asked.
    """
    inside = [each for each in exits if each.sender is not host]
    # the host would answer a broadcast on any interface, also on a port that has left its bridge
    with RouteSocket() as netlink:
        macs = {one: link.mac for one in inside if (link := find_link(netlink, one.bridge))}
    requests = {one: one.sender.solicitation(one.gateway, macs[one], one.ifname) for one in macs}
    exchange(filter(None, requests.values()), _ARP_S)
    for one, request in requests.items():
        if request is not None and not request.is_answered and _remains(one):
            return [_without_gateway(one)]

    targets: dict[int, Address] = {each.version: each for each in reversed(peers)}
    tested = [each for each in exits if each.source.version in targets]
    own = _sources(tested, targets, lambda one: (one.sender, one.source))
    # the operator may keep containers from other hosts; the gateway is in their subnet, too
    filtered = [each for each in tested if own[each] is None and _remains(each)]
    substitute = _sources(filtered, targets, lambda one: (host, one.gateway))
    if same := [each for each in tested if own[each] == each.source]:
        return [untranslated(same[0])]
    if unknown := [each for each in filtered if substitute[each] in (None, each.gateway)]:
        one = unknown[0]
        detail = f"a datagram from {one.sender.label} to {targets[one.source.version]} is dropped"
        remedy = "unless that is intended, look for the rule with 'nft list ruleset'"
        return [Check(NAME, WARN, detail, remedy)]
    sources = sorted({str(each) for each in (*own.values(), *substitute.values()) if each})
    return (
        [Check(NAME, OK, f"containers' packets leave as {list_some(sources)}")] if sources else []
    )


def _remains(one: Exit) -> bool:
    """Return False for a container that has ended, or changed its route, since it was read."""
    route = one.ifname, one.source, one.gateway
    return one.sender.netns is None or route in one.sender.run(_default_routes)


def _sources(
    exits: Sequence[Exit],
    targets: Mapping[int, Address],
    origin: Callable[[Exit], tuple[Sender, Address]],
) -> dict[Exit, Address | None]:
    """Send a datagram for each exit; return the source with which it has left, if it has."""
    probes = {}
    for one in exits:
        sender, source = origin(one)
        probes[one] = sender.probe_port(source, targets[source.version], socket.SOCK_DGRAM)
    found: dict[Exit, Address | None] = dict.fromkeys(exits)
    for _ in range(_TRIES):
        if waiting := {one: probe for one, probe in probes.items() if probe and not found[one]}:
            exchange(waiting.values(), _PAUSE_S)
            found |= {one: source_on_leaving(probe) for one, probe in waiting.items()}
    return found


def _without_gateway(one: Exit) -> Check:
    label = one.sender.label
    detail = f"{label} gets no response from its gateway {one.gateway} on {one.bridge}"
    remedy = (
        f"look for its port with 'ip link show master {one.bridge}'; if it is gone, restart {label}"
    )
    return Check(NAME, FAIL, detail, remedy)


def untranslated(one: Exit) -> Check:
    """Return the failure of an exit whose masquerading is missing."""
    detail = f"packets from {one.sender.label} ({one.source}) leave this host untranslated"
    if one.bridge == GATEWAY_BRIDGE:
        detail += (
            f": Docker's masquerading for {GATEWAY_BRIDGE} is gone, as after a flushed ruleset"
        )
        return Check(NAME, FAIL, detail, _RESTART_DOCKER)
    remedy = "look for an earlier NAT rule or for notrack with 'nft list ruleset'"
    return Check(NAME, FAIL, detail, remedy)
