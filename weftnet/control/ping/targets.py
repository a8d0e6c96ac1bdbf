"""Resolves the argument of ``weft ping`` to a peer or a container. Sans-IO.

If several things match, peers come before containers, and whole names come before prefixes of IDs.
A peer name is tried first of all, because another peer could use that name as its nickname. The
nickname with which a member originally joined is tried last.
"""

from __future__ import annotations

from collections.abc import Iterator
from difflib import get_close_matches
from ipaddress import ip_address
from typing import Final, NamedTuple

from weftnet.base.ip import Address
from weftnet.base.names import PeerName, format_peer
from weftnet.base.text import list_some
from weftnet.control.ping.network import Network, address_in
from weftnet.control.ping.results import Code, PingError

_ID_LEN_MIN: Final = 3
#: Maximum number of names that are compared with a misspelt name, since the comparison is slow.
_COMPARED_MAX: Final = 5000


class Container(NamedTuple):
    """An overlay address, with its container's name and its likely host if these are known."""

    address: Address
    name: str = ""
    host: PeerName | None = None


class Stranger(NamedTuple):
    """A host that is known only by its address, because it has failed to connect."""

    address: Address


Target = PeerName | Container | Stranger


class _Known(NamedTuple):
    names: tuple[str, ...]
    ident: str
    container: Container
    #: Names that are valid only within the container's network. All other names take precedence.
    aliases: tuple[str, ...] = ()


def resolve(network: Network, text: str, version: int = 0) -> Target:
    """Return the target that ``text`` names. A nonzero ``version`` picks a container's IP version.

    Raises:
        PingError: there is no such target, or there are several.
    """
    word = text.lower().removesuffix(".")
    names = {peer: _names_of(network, peer) for peer in network.nicks}
    if peers := [peer for peer in names if word.partition("(")[0] == str(peer)]:
        return peers[0]
    if peers := [peer for peer in names if word in names[peer]]:
        return _one_peer(network, text, peers)
    if (address := address_in(text)) is not None:
        return _host_at(network, address) or _container_at(network, address)
    for ip in network.configured.get(text, ()):
        if (host := _host_at(network, ip_address(ip))) is not None:
            return host
    known = list(_containers(network))
    if found := [each for each in known if word in each.names]:
        return _one_container(network, text, found, version)
    if found := [each for each in known if word in each.aliases]:
        return _one_container(network, text, found, version)
    if peers := [peer for peer in names if network.nicks[peer].lower().startswith(f"{word}.")]:
        return _one_peer(network, text, peers)
    if found := [one for one in known if len(word) >= _ID_LEN_MIN and one.ident.startswith(word)]:
        return _one_container(network, text, found, version)
    if peers := [peer for peer, one in network.members.items() if one.nick_name.lower() == word]:
        return _one_peer(network, text, peers)
    choices = dict.fromkeys([*network.nicks.values(), *(each.container.name for each in known)])
    similar = get_close_matches(word, list(choices)[:_COMPARED_MAX])
    remedy = "see 'weft status peers' and 'weft status dns', or give an address"
    if network.view.networks is not None:
        remedy = "see 'weft status peers' and 'weft ps --all-hosts', or give an address"
    elif network.view.names is None:
        remedy = "see 'weft status peers'; for a container or pod on another host, give its address"
    if absent := strangers(network):
        listed = list_some([str(each.address) for each in absent])
        remedy += f". Hosts that fail to connect are known only by their addresses: {listed}"
    hint = f" (did you mean {' or '.join(similar)}?)" if similar else ""
    raise PingError(Code.UNKNOWN_TARGET, f"no peer or container is called {text}{hint}", remedy)


def strangers(network: Network) -> list[Stranger]:
    """List the configured peers that fail to connect, and share no address with a known peer."""
    taken = {address for peer in network.peers for address in network.addresses[peer]}
    given = ([*map(ip_address, ips)] for ips in network.configured.values())
    absent = (each[0] for each in given if each and taken.isdisjoint(each))
    return [
        Stranger(each)
        for each in dict.fromkeys(absent)
        if each in network.unconnected and not each.is_loopback
    ]


def _names_of(network: Network, peer: PeerName) -> set[str]:
    nick, node = network.nicks[peer], network.infos[peer].node if peer in network.infos else ""
    return {each.lower() for each in (nick, node) if each}


def _one_peer(network: Network, text: str, peers: list[PeerName]) -> PeerName:
    # Prefer peers in the topology, since a reinstalled host leaves its old name in the IPAM ring.
    peers = [each for each in peers if each in network.routes or each == network.ourself] or peers
    if len(peers) > 1:
        listed = list_some([format_peer(each, network.nicks.get(each, "")) for each in peers], 5)
        remedy = f"give a peer's name, as in 'weft ping {peers[0]}'"
        raise PingError(Code.AMBIGUOUS_TARGET, f"{text} matches several peers: {listed}", remedy)
    return peers[0]


def _host_at(network: Network, address: Address) -> PeerName | Stranger | None:
    if peers := [peer for peer, addresses in network.addresses.items() if address in addresses]:
        return _one_peer(network, str(address), peers)
    if address in network.unconnected or str(address) in network.other_passwords:
        return Stranger(address)
    return network.ourself if address.is_loopback else None


def _container_at(network: Network, address: Address) -> Container:
    if address.is_multicast or address.is_unspecified:
        remedy = "give the address of one host or container"
        raise PingError(Code.UNKNOWN_TARGET, f"{address} is not a unicast address", remedy)
    known = (each.container for each in _containers(network) if each.container.address == address)
    return next(known, None) or Container(address, "", network.owner(address))


def _containers(network: Network) -> Iterator[_Known]:
    bridge = None if network.view.ready is None else network.view.ready.bridge
    for local in network.attachments:
        label, ident = local.label.lower(), local.container.lower()
        names = tuple(filter(None, (ident, label, label.rpartition("/")[2])))
        for address in local.addresses if local.bridge == bridge else ():
            name = local.label or local.container[:12]
            yield _Known(names, ident, Container(address.ip, name, network.ourself))
    domain = "" if network.view.names is None else f".{network.view.names.domain.lower()}"
    for entry in network.dns:
        full, ident = entry.hostname.lower(), entry.container.lower()
        short = full.removesuffix(domain)
        container = Container(ip_address(entry.addr), short, PeerName.from_int(entry.origin))
        yield _Known((ident, short, full.removesuffix(".")), ident, container)
    hosts = {} if network.view.networks is None else network.view.networks.endpoints
    for host, endpoints in hosts.items():
        for endpoint in endpoints:
            ident, name = endpoint.container.lower(), endpoint.label or endpoint.container[:12]
            for address in endpoint.addresses:
                container = Container(address.ip, name, host)
                yield _Known((ident, name.lower()), ident, container, endpoint.names)


def _one_container(network: Network, text: str, found: list[_Known], version: int) -> Container:
    distinct: dict[object, Container] = {}
    for _, ident, each, _ in sorted(found, key=lambda known: known.container.address.version):
        if version in (0, each.address.version):
            distinct.setdefault((ident, each.host), each)
    containers = list({each.address: each for each in distinct.values()}.values())
    if not containers:
        missing = f"{text} has no IPv{version} address"
        raise PingError(Code.UNKNOWN_TARGET, missing, f"leave out -{version}")
    if len(containers) > 1:
        listed = [f"{one.address} on {network.label(one.host)}" for one in containers if one.host]
        raise PingError(
            Code.AMBIGUOUS_TARGET,
            f"{text} matches several containers: {list_some(listed, 5)}",
            f"give an address, as in 'weft ping {containers[0].address}'",
        )
    return containers[0]
