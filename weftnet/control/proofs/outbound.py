"""The proof that the host translates the source of its containers' outbound traffic. Blocking.

A container sends one datagram to the discard port of another host of the network, and the conntrack
entry of that flow shows the source with which it has left.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from ipaddress import ip_address
from typing import Final, NamedTuple

from weftnet.base.ip import Address, Network
from weftnet.base.text import list_some
from weftnet.control.proofs.exchange import Sender
from weftnet.doctor.check import FAIL, OK, WARN, Check
from weftnet.linux.addresses import addresses_of
from weftnet.linux.interface_names import GATEWAY_BRIDGE
from weftnet.linux.packet_filter.conntrack import translated_source
from weftnet.linux.routes import find_route
from weftnet.nameserver.clients import OUTSIDE

NAME: Final = "outbound NAT"
_DISCARD_PORT: Final = 9
#: The first datagram may have to wait for ARP.
_TRIES, _PAUSE_S = 4, 0.03


class Exit(NamedTuple):
    """The route of a sender out of the overlay, by the host's address ``gateway`` on a bridge."""

    sender: Sender
    source: Address
    gateway: Address
    bridge: str


def find_exits(
    host: Sender, senders: Sequence[Sender], unmasqueraded: Sequence[Network]
) -> list[Exit]:
    """Return one exit for each gateway whose traffic has to be translated.

    An exposed address counts even without a container. Raises PlatformError.
    """
    gateways = addresses_of((host.ifname, GATEWAY_BRIDGE))
    bridges = {address: name for name, addresses in gateways.items() for address in addresses}
    found = {each.ip: Exit(host, each.ip, each.ip, host.ifname) for each in host.addresses}
    for sender in senders:
        for source, gateway in sender.run(lambda: list(_default_routes())):
            # addresses_of leaves out the host's addresses in named networks
            is_ours = any(gateway in each.network for each in sender.addresses)
            path = find_route(str(gateway))
            if gateway in bridges or (is_ours and path is not None and path.local):
                found[gateway] = Exit(sender, source, gateway, bridges.get(gateway, host.ifname))
    return [one for one in found.values() if not any(one.source in each for each in unmasqueraded)]


def _default_routes() -> Iterator[tuple[Address, Address]]:
    """Yield source and gateway of the default routes; nothing is sent."""
    for path in map(find_route, OUTSIDE):
        if path is not None and path.gateway:
            yield ip_address(path.source), ip_address(path.gateway)


def prove_outbound(host: Sender, exits: Sequence[Exit], peers: Sequence[Address]) -> list[Check]:
    """Test the exits for whose family one of ``peers``, the other hosts' addresses, is a target.

    Raises:
        OSError, PlatformError: a socket cannot be opened, or conntrack cannot be asked.
    """
    targets = {each.version: each for each in reversed(peers)}
    faults, sources = [], []
    for one in (each for each in exits if each.source.version in targets):
        target = targets[one.source.version]
        # the operator may keep containers from other hosts; the gateway is in their subnet, too
        for sender, source in ((one.sender, one.source), (host, one.gateway)):
            if (seen := _send(sender, source, target)) is not None:
                break
        if seen not in (None, source):
            sources.append(str(seen))
        elif seen is not None and source == one.source:
            faults.append(untranslated(one))
        else:
            detail = f"a datagram from {one.sender.label} to {target} has not left this host"
            remedy = (
                "unless that is intended, look for the rule that drops it with 'nft list ruleset'"
            )
            faults.append(Check(NAME, WARN, detail, remedy))
    if faults or not sources:
        return faults
    return [Check(NAME, OK, f"containers' packets leave as {list_some(sorted(set(sources)))}")]


def _send(sender: Sender, source: Address, target: Address) -> Address | None:
    """Return the source with which a datagram has left the host; None if it has not."""
    if (sock := sender.open(source, socket.SOCK_DGRAM)) is None:
        return None
    flow = (source, sock.getsockname()[1]), (target, _DISCARD_PORT)
    for _ in range(_TRIES):
        with suppress(OSError):
            sock.sendto(b"", (str(target), _DISCARD_PORT))
        if (seen := translated_source(*flow)) is not None:
            return seen
        time.sleep(_PAUSE_S)
    return None


def untranslated(one: Exit) -> Check:
    """Return the failure of an exit whose masquerading is missing."""
    detail = f"packets from {one.sender.label} ({one.source}) leave this host untranslated"
    if one.bridge == GATEWAY_BRIDGE:
        detail += (
            f": Docker's masquerading for {GATEWAY_BRIDGE} is gone, as after a flushed ruleset"
        )
        return Check(NAME, FAIL, detail, "run 'systemctl restart docker', which restores its rules")
    remedy = "look for an earlier NAT rule or for notrack with 'nft list ruleset'"
    return Check(NAME, FAIL, detail, remedy)
