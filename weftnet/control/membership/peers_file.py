"""Reads the peers file, a table of a network's hosts that is the same on all of them.

    [[peer]]
    name     = "ce:01:00:00:00:01"   # peer name, six octets
    nickname = "host1"               # optional; default: the name's text
    address  = "192.0.2.1:6783"      # the port defaults to 6783; or a list of one IPv4, one IPv6

    [[link]]                         # optional; without any link every peer connects to every other
    between = ["host1", "host2"]     # names or nicknames

A file is accepted as a whole or not at all. Every error is a ConfigError of one line, which names
the file and the entry. The key ``mtu`` is accepted at the top and in a link, but has no effect,
since routers measure the MTU of each connection.

Ref: docs/reference/host.md#the-peers-file.
"""

from __future__ import annotations

import itertools
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

import msgspec

from weftnet.base.errors import ConfigError, OptionError
from weftnet.base.ip import Family, join_host_port
from weftnet.base.names import UNKNOWN_PEER, PeerName, parse_nickname
from weftnet.base.text import list_some
from weftnet.control.identity import parse_name
from weftnet.mesh.dialer import parse_peer_text
from weftnet.mesh.lookup import literal_address
from weftnet.options.common import DEFAULT_PORT
from weftnet.options.node import MembershipOptions


class _PeerEntry(msgspec.Struct, forbid_unknown_fields=True):
    name: str
    address: str | list[str]
    nickname: str | None = None


class _LinkEntry(msgspec.Struct, forbid_unknown_fields=True):
    between: tuple[str, str]
    mtu: int = 0


class _Document(msgspec.Struct, forbid_unknown_fields=True):
    peer: list[_PeerEntry] = []
    link: list[_LinkEntry] = []
    mtu: int = 0


class ListedHost(msgspec.Struct, frozen=True):
    """A host of the file, with an IP address and a port for each IP family that it has."""

    name: PeerName
    nick: str
    addresses: dict[Family, tuple[str, int]]

    def address_for(self, other: ListedHost) -> tuple[str, int]:
        """Return the address and port at which ``other`` reaches this host, preferring IPv4."""
        shared = self.addresses.keys() & other.addresses.keys()
        return self.addresses[Family.IPV4 if Family.IPV4 in shared else Family.IPV6]


class PeersFile(msgspec.Struct, frozen=True):
    """A whole peers file. Without ``links``, every host is a neighbour of every other."""

    hosts: list[ListedHost]
    links: set[frozenset[PeerName]]
    has_mtu: bool

    def find(self, name: PeerName | None, nick: str) -> ListedHost:
        """Return the host with this ``name`` if it is given, and else the one with this nickname.

        Raises:
            ConfigError: no host matches; the message names the option that selects one.
        """
        for host in self.hosts:
            if host.name == name or (name is None and host.nick == nick):
                return host
        wanted = name or f'with nickname "{nick}"'
        raise OptionError(
            "--static",
            f"the file has no peer {wanted}; add a [[peer]] for this host, or select an entry with "
            f"--name or --nickname (known: {list_some([each.nick for each in self.hosts], 5)})",
        )

    def neighbours(self, own: ListedHost) -> list[ListedHost]:
        """List the hosts with which ``own`` connects."""
        others = (host for host in self.hosts if host.name != own.name)
        return [host for host in others if not self.links or {host.name, own.name} in self.links]


def with_peers_file[Options: MembershipOptions](options: Options) -> Options:
    """Add the options that ``--static`` implies: the node's names, and ``--no-discovery``.

    Raises:
        ConfigError: the file is invalid, or has no entry for this node.
    """
    if options.static is None:
        return options
    name = None if options.name is None else parse_name(options.name)
    own = read_file(options.static).find(name, options.nickname)
    return replace(options, name=str(own.name), nickname=own.nick, no_discovery=True)


def read_file(path: Path) -> PeersFile:
    """Read and check a peers file. Raises ConfigError."""
    with _blaming(f"--static: {path}"):
        try:
            return parse(path.read_text(encoding="utf-8-sig"))
        except OSError as err:
            raise ConfigError(f"cannot be read: {err.strerror}") from err


def parse(text: str) -> PeersFile:
    """Parse the text of a peers file. Raises ConfigError."""
    with _blaming("not valid TOML"):
        values = tomllib.loads(text)
    with _blaming("not a peers file"):
        document = msgspec.convert(values, _Document)
    if not document.peer:
        raise ConfigError("no peer; add a [[peer]] with name and address for every host")
    hosts: list[ListedHost] = []
    # A link refers to a host by its name or nickname. Addresses are included for their uniqueness.
    known: dict[str, ListedHost] = {}
    for number, entry in enumerate(document.peer, 1):
        with _blaming(f"[[peer]] {number}"):
            hosts.append(host := _host(entry))
            addresses = (f"address {join_host_port(*each)}" for each in host.addresses.values())
            for key in (str(host.name), host.nick, *addresses):
                if known.setdefault(key, host) is not host:
                    raise ConfigError(f"{key} is taken by an earlier peer; give each peer its own")
    links = set[frozenset[PeerName]]()
    for number, link in enumerate(document.link, 1):
        with _blaming(f"[[link]] {number}"):
            one, other = (_end(each, known) for each in link.between)
            if one is other:
                raise ConfigError(f"{one.nick} is linked to itself; name two peers")
            _check_families(one, other, "remove the link")
            links.add(frozenset((one.name, other.name)))
    kinds = {} if links else {frozenset(host.addresses): host for host in hosts}
    for one, other in itertools.combinations(kinds.values(), 2):
        _check_families(one, other, "list [[link]]s through a host with both")
    return PeersFile(hosts, links, bool(document.mtu) or any(each.mtu for each in document.link))


@contextmanager
def _blaming(place: str) -> Iterator[None]:
    """Turn any fault of the file into a ConfigError of one line that begins with ``place``."""
    try:
        yield
    except (ConfigError, ValueError, RecursionError) as err:
        raise ConfigError(f"{place}: {' '.join(str(err).splitlines())}") from err


def _host(entry: _PeerEntry) -> ListedHost:
    if (name := PeerName.parse(entry.name)) == UNKNOWN_PEER:
        raise ConfigError(f"{name} is reserved; choose another name")
    nick = str(name) if entry.nickname is None else parse_nickname(entry.nickname)
    texts = [entry.address] if isinstance(entry.address, str) else entry.address
    addresses = {Family.of(each[0]): each for each in map(_address, texts)}
    if not 0 < len(addresses) == len(texts):
        raise ConfigError("give one IPv4 address, one IPv6 address, or one of each")
    return ListedHost(name, nick, addresses)


def _address(text: str) -> tuple[str, int]:
    host, port = parse_peer_text(text)
    if (ip := literal_address(text, host, port)) is None:
        raise ConfigError(f'address "{text}": host names are not looked up; give an IP address')
    return ip, port or DEFAULT_PORT


def _end(text: str, known: dict[str, ListedHost]) -> ListedHost:
    with suppress(ValueError):
        text = text if text in known else str(PeerName.parse(text))
    if text not in known:
        raise ConfigError(f'no peer is called "{text}"; add a [[peer]] or correct the link')
    return known[text]


def _check_families(one: ListedHost, other: ListedHost, remedy: str) -> None:
    if one.addresses.keys().isdisjoint(other.addresses):
        raise ConfigError(
            f"{one.nick} and {other.nick} have no family of IP in common; give one of them an "
            f"address of each, or {remedy}"
        )
