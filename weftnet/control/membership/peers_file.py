"""Reads the peers file, a fixed table of a network's routers that is the same on all hosts.

    mtu = 1410                       # optional, overlay MTU of every link; otherwise measured

    [[peer]]
    name     = "ce:01:00:00:00:01"   # peer name, six octets
    nickname = "host1"               # optional; default: the name's text
    address  = "192.0.2.1:6783"      # the port defaults to 6783; or a list of one IPv4, one IPv6

    [[link]]                         # optional; without any link every peer reaches every other
    between = ["host1", "host2"]     # names or nicknames
    mtu     = 8950                   # optional

A file is accepted as a whole or not at all. Every error is a ConfigError that names the file, the
line and a remedy. Only :func:`read_file` does I/O. :func:`snapshot_of` builds the state of one
peer's router from the table.
"""

from __future__ import annotations

import hashlib
import ipaddress
import itertools
import re
import tomllib
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final

import msgspec

from weftnet.base.errors import ConfigError
from weftnet.base.ip import Family, join_host_port, split_host_port
from weftnet.base.names import UNKNOWN_PEER, PeerName, parse_nickname
from weftnet.base.text import EncodingError, decode_text, is_quoted_number, list_some
from weftnet.contract.ipc import BroadcastRoute, ConnectionSpec, PeerSpec, Snapshot, UnicastRoute
from weftnet.mesh.endpoints import PORT
from weftnet.mesh.topology.routes import Graph, Link, broadcast_routes, unicast_routes
from weftnet.options.common import DEFAULT_PORT

MTU_MIN: Final = 552
MTU_MAX: Final = 65535
PEERS_MAX: Final = 65000  # The data path numbers peers in 16 bits.

_TOP_KEYS: Final = ("peer", "link", "mtu")
_PEER_KEYS: Final = ("name", "nickname", "address")
_LINK_KEYS: Final = ("between", "mtu")

_HEADER: Final = re.compile(r'\s*(\[\[?)\s*["\']?([A-Za-z0-9_-]+)["\']?\s*\]\]?')
_KEY: Final = re.compile(r'\s*["\']?([^\s"\'=.]+)["\']?\s*[=.]')
_MULTILINE: Final = re.compile(r'"""|\'\'\'')


class StaticPeer(msgspec.Struct, frozen=True):
    """One router, with an address and a port for each IP family that it has, IPv4 first."""

    name: PeerName
    nick: str
    addresses: tuple[tuple[str, int], ...]

    @property
    def families(self) -> frozenset[Family]:
        """The families of the addresses."""
        return frozenset(Family.of(addr) for addr, _ in self.addresses)

    def address_for(self, other: StaticPeer) -> tuple[str, int]:
        """Return the address and port at which ``other`` reaches this peer, preferring IPv4."""
        return next(each for each in self.addresses if Family.of(each[0]) in other.families)


class StaticLink(msgspec.Struct, frozen=True):
    """A link between two peers that exchange datagrams.

    ``ends`` is sorted by name. ``mtu`` is in bytes, and 0 means that the router measures it.
    """

    ends: tuple[PeerName, PeerName]
    mtu: int = 0


class StaticPeers(msgspec.Struct, frozen=True):
    """A whole peers file. ``peers`` and ``links`` are sorted by name.

    ``links`` is None for a full mesh, since a thousand peers would have half a million links. In
    that case ``mtu`` is the MTU of every link.
    """

    peers: tuple[StaticPeer, ...]
    links: tuple[StaticLink, ...] | None = None
    mtu: int = 0


def read_file(path: Path) -> StaticPeers:
    """Read and check a peers file.

    Raises:
        ConfigError: the file is wrong; one line names file, line, fault and remedy.
    """
    try:
        text = decode_text(path.read_bytes())
    except FileNotFoundError as err:
        raise ConfigError(f"{path}: no such file; write one or name another") from err
    except EncodingError as err:
        raise ConfigError(f"{path}: {err}") from err
    except OSError as err:
        reason = err.strerror or str(err)
        raise ConfigError(f"{path}: cannot be read ({reason}); check path and permissions") from err
    return parse(text, str(path))


def parse(text: str, file: str = "peers.toml") -> StaticPeers:
    """Parse the text of a peers file; ``file`` is only for messages.

    Raises:
        ConfigError: the text is invalid; one line names file, line, fault and remedy.
    """
    try:
        document = tomllib.loads(text)
    except tomllib.TOMLDecodeError as err:
        raise ConfigError(_syntax_error(file, str(err), text)) from err
    except ValueError as err:
        # int() has refused a number with thousands of digits, so blame the longest line.
        lengths = [len(line) for line in text.splitlines()]
        line = 1 + lengths.index(max(lengths))
        raise ConfigError(f"{file}:{line}: a number is too long; correct this line") from err
    except RecursionError as err:
        raise ConfigError(f"{file}:1: nested too deeply; is it the right file?") from err
    return _Reader(file, LineIndex(text)).table(document)


def _syntax_error(file: str, message: str, text: str) -> str:
    """Rewrite an error of tomllib so that it begins with the file and the line number.

    tomllib puts the position last: ``... (at line 3, column 7)`` or ``(at end ...)``.
    """
    what, _, where = message.rpartition(" (at ")
    line = where.removeprefix("line ").partition(",")[0]
    if not line.isdigit():
        line = str(max(1, len(text.splitlines())))
    return f"{file}:{line}: not valid TOML: {what or message}; correct this line"


def _name_or_none(text: str) -> PeerName | None:
    try:
        return PeerName.parse(text)
    except ValueError:
        return None


class _Reader:
    """Validates a parsed document. It remembers line numbers to name both sides of a conflict."""

    def __init__(self, file: str, lines: LineIndex) -> None:
        self._file = file
        self._lines = lines
        self._peers: dict[PeerName, StaticPeer] = {}
        # Maps each name, nickname and "address ..." to its peer, and to the line that defines it.
        self._idents: dict[str, tuple[PeerName, int]] = {}

    def table(self, document: dict[str, Any]) -> StaticPeers:
        for key in document:
            if key not in _TOP_KEYS:
                raise self._error(self._lines.at(key), _unknown_key(key, _TOP_KEYS))
        mtu = self._mtu(document, self._lines.at("mtu"))
        entries = self._tables(document, "peer")
        if not entries:
            raise self._error(1, "no peer; add a [[peer]] with name and address for every host")
        if len(entries) > PEERS_MAX:
            line = self._lines.at("peer", PEERS_MAX)
            raise self._error(line, f"more than {PEERS_MAX} peers; split the cluster")
        for index, entry in enumerate(entries):
            self._peer(index, entry)
        peers = tuple(self._peers[name] for name in sorted(self._peers))
        entries = self._tables(document, "link")
        if not entries:
            kinds = {peer.families: peer for peer in peers}.values()
            for one, other in itertools.combinations(kinds, 2):
                line = self._idents[str(other.name)][1]
                self._check_families(one, other, line, "list [[link]]s through a host with both")
            return StaticPeers(peers, None, mtu)
        links = sorted(self._links(entries, mtu), key=lambda link: link.ends)
        return StaticPeers(peers, tuple(links), mtu)

    def _error(self, line: int, message: str) -> ConfigError:
        return ConfigError(f"{self._file}:{line}: {message}")

    def _tables(self, document: dict[str, Any], kind: str) -> list[dict[str, Any]]:
        entries = document.get(kind, [])
        if not isinstance(entries, list) or not all(isinstance(entry, dict) for entry in entries):
            raise self._error(self._lines.at(kind), f"{kind} is not a list; write [[{kind}]]")
        return entries

    def _mtu(self, table: dict[str, Any], line: int) -> int:
        mtu = table.get("mtu", 0)
        if "mtu" not in table:
            return 0
        if is_quoted_number(mtu):
            raise self._error(line, f'mtu "{mtu}" is text, not a number; remove the quotes')
        if isinstance(mtu, bool) or not isinstance(mtu, int) or not MTU_MIN <= mtu <= MTU_MAX:
            raise self._error(
                line,
                f"mtu {mtu!r} is not a number from {MTU_MIN} to {MTU_MAX}; leave it out to measure",
            )
        return mtu

    def _text(self, table: dict[str, Any], kind: str, index: int, key: str) -> tuple[str, int]:
        line = self._lines.at(kind, index, key)
        if key not in table:
            raise self._error(self._lines.at(kind, index), f"[[{kind}]] without {key}; add it")
        value = table[key]
        if not isinstance(value, str):
            raise self._error(line, f"{key} {value!r} is not text; put it in quotes")
        return value, line

    def _peer(self, index: int, entry: dict[str, Any]) -> None:
        for key in entry:
            if key not in _PEER_KEYS:
                line = self._lines.at("peer", index, key)
                raise self._error(line, _unknown_key(key, _PEER_KEYS))
        name_text, name_line = self._text(entry, "peer", index, "name")
        try:
            name = PeerName.parse(name_text)
        except ValueError as err:
            raise self._error(name_line, f'{err}; write six octets as "ce:01:00:00:00:01"') from err
        if name == UNKNOWN_PEER:
            raise self._error(name_line, f"{name} is reserved; choose another name")
        self._claim(str(name), name_line, name)
        nick = str(name)
        if "nickname" in entry:
            nick, nick_line = self._text(entry, "peer", index, "nickname")
            try:
                parse_nickname(nick)
            except ValueError as err:
                raise self._error(nick_line, f"{err}; use the host's name") from err
            if _name_or_none(nick) not in (None, name):
                raise self._error(
                    nick_line, f'nickname "{nick}" looks like a peer name; use the host\'s name'
                )
            if nick != str(name):
                self._claim(nick, nick_line, name)
        self._peers[name] = StaticPeer(name, nick, self._addresses(index, entry, name))

    def _addresses(
        self, index: int, entry: dict[str, Any], name: PeerName
    ) -> tuple[tuple[str, int], ...]:
        listed = entry.get("address")
        tables = [{"address": each} for each in listed] if isinstance(listed, list) else []
        found: dict[Family, tuple[str, int]] = {}
        for table in tables or [entry]:
            text, line = self._text(table, "peer", index, "address")
            try:
                address = parse_address(text)
            except ConfigError as err:
                raise self._error(line, str(err)) from err
            if (family := Family.of(address[0])) in found:
                raise self._error(line, f"two {family} addresses; give one of each family at most")
            self._claim(f"address {join_host_port(*address)}", line, name)
            found[family] = address
        return tuple(found[family] for family in Family if family in found)

    def _check_families(self, one: StaticPeer, other: StaticPeer, line: int, remedy: str) -> None:
        if one.families.isdisjoint(other.families):
            raise self._error(
                line,
                f"{one.nick} and {other.nick} have no family of IP in common; give one of them an "
                f"address of each, or {remedy}",
            )

    def _claim(self, ident: str, line: int, name: PeerName) -> None:
        if ident in self._idents:
            earlier = self._idents[ident][1]
            raise self._error(line, f"{ident} is taken by line {earlier}; give each peer its own")
        self._idents[ident] = (name, line)

    def _links(self, entries: list[dict[str, Any]], mtu: int) -> Iterable[StaticLink]:
        links: dict[tuple[PeerName, PeerName], StaticLink] = {}
        lines: dict[tuple[PeerName, PeerName], int] = {}
        for index, entry in enumerate(entries):
            for key in entry:
                if key not in _LINK_KEYS:
                    line = self._lines.at("link", index, key)
                    raise self._error(line, _unknown_key(key, _LINK_KEYS))
            ends, line = self._ends(index, entry)
            if ends in links:
                raise self._error(line, f"this link is on line {lines[ends]} already; remove one")
            own_mtu = self._mtu(entry, self._lines.at("link", index, "mtu"))
            links[ends] = StaticLink(ends, own_mtu or mtu)
            lines[ends] = line
        return links.values()

    def _ends(self, index: int, entry: dict[str, Any]) -> tuple[tuple[PeerName, PeerName], int]:
        line = self._lines.at("link", index, "between")
        between = entry.get("between")
        if not (
            isinstance(between, list)
            and len(between) == 2
            and all(isinstance(end, str) for end in between)
        ):
            raise self._error(
                line, 'a link joins two peers; write between = ["nickname or name", "another"]'
            )
        names: list[PeerName] = []
        for end in between:
            name = _name_or_none(end)
            if end in self._idents:
                name = self._idents[end][0]
            if name not in self._peers or name is None:
                raise self._error(
                    line, f'no peer is called "{end}"; add a [[peer]] or correct the link'
                )
            names.append(name)
        low, high = sorted(names)
        if low == high:
            raise self._error(line, f'"{between[0]}" is linked to itself; name two peers')
        self._check_families(self._peers[low], self._peers[high], line, "remove the link")
        return (low, high), line


def _unknown_key(key: str, known: tuple[str, ...]) -> str:
    return f'unknown key "{key}"; known here: {", ".join(known)}'


def parse_address(text: str) -> tuple[str, int]:
    """Parse ``ip``, ``ip:port`` or ``[ipv6]:port`` into an address and a port.

    Raises:
        ConfigError: the text has a host name, an address that no host can have, or a bad port.
    """
    host, port_text = split_host_port(text)
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        is_name = ":" not in host and any(char.isalpha() for char in host)
        hint = "host names are not looked up; " if is_name else ""
        raise ConfigError(
            f'address "{text}" is not an IPv4 address or an IPv6 address; {hint}write "192.0.2.1", '
            '"192.0.2.1:6783" or "[2001:db8::1]:6783"'
        ) from None
    if isinstance(address, ipaddress.IPv6Address):
        if address.is_link_local or address.scope_id:
            raise ConfigError(f'address "{text}" is link-local; give a global or unique local one')
        address = address.ipv4_mapped or address
    if (
        address.is_unspecified
        or address.is_multicast
        or address == ipaddress.IPv4Address(2**32 - 1)
    ):
        raise ConfigError(f'address "{text}" is not a host\'s address; give that of an interface')
    if text in (host, f"[{host}]"):
        return str(address), DEFAULT_PORT
    if not (PORT.fullmatch(port_text) and 1 <= int(port_text) <= 65535):
        raise ConfigError(f'address "{text}": the port is not valid; write one from 1 to 65535')
    return str(address), int(port_text)


def identify(table: StaticPeers, file: str, name: str | None, nick: str) -> StaticPeer:
    """Return this host's entry in the table, found by ``name`` if given, and else by nickname.

    Raises:
        ConfigError: no peer matches; the message names the option that selects one.
    """
    if name is not None:
        try:
            wanted = PeerName.parse(name)
        except ValueError as err:
            raise ConfigError(f'--name: {err}; write six octets as "ce:01:00:00:00:01"') from err
        for peer in table.peers:
            if peer.name == wanted:
                return peer
        raise ConfigError(
            f"--name: {file} has no peer {wanted}; add a [[peer]] for this host or name another"
        )
    for peer in table.peers:
        if peer.nick == nick:
            return peer
    raise ConfigError(
        f'--nickname: {file} has no peer with nickname "{nick}"; select an entry with '
        f"--name or --nickname (known: {list_some([peer.nick for peer in table.peers], 5)})"
    )


def connection_uid(one: PeerName, other: PeerName) -> int:
    """Return a 64-bit number for a link, the same at both ends; heartbeats contain it."""
    low, high = sorted((one, other))
    digest = hashlib.sha256(b"weft static link" + low.octets + high.octets).digest()
    return int.from_bytes(digest[:8], "big")


def snapshot_of(table: StaticPeers, ourself: StaticPeer, seq: int = 1) -> Snapshot:
    """Build the state that the router of ``ourself`` needs from the table.

    The peers and the unicast routes leave out ``ourself``, but the broadcast routes include it.
    Every tuple is sorted by name, so that equal tables give equal snapshots. On each link, the end
    with the lower name counts as the end that dialled.
    """
    names = [peer.name for peer in table.peers]
    if table.links is None:
        mtus = {name: table.mtu for name in names if name != ourself.name}
        unicast = {name: name for name in mtus}
        broadcast = {name: frozenset(mtus if name == ourself.name else ()) for name in names}
    else:
        mtus = {
            link.ends[link.ends[0] == ourself.name]: link.mtu
            for link in table.links
            if ourself.name in link.ends
        }
        reports = [Link(*link.ends) for link in table.links]
        reports += [Link(link.target, link.source) for link in reports]
        graph = Graph.established(names, reports)
        unicast = unicast_routes(graph, ourself.name)
        broadcast = broadcast_routes(graph, ourself.name)
    return Snapshot(
        fast_path_off_reason="a peers file gives no short IDs",
        seq=seq,
        name=ourself.name.octets,
        nick=ourself.nick,
        peers=tuple(
            PeerSpec(peer.name.octets, peer.nick)
            for peer in table.peers
            if peer.name != ourself.name
        ),
        connections=tuple(
            ConnectionSpec(
                peer=peer.name.octets,
                addr=peer.address_for(ourself)[0],
                port=peer.address_for(ourself)[1],
                uid=connection_uid(ourself.name, peer.name),
                outbound=ourself.name < peer.name,
                mtu=mtus[peer.name],
                source=ourself.address_for(peer)[0],  # Neighbours accept no other source address.
            )
            for peer in table.peers
            if peer.name in mtus
        ),
        unicast=tuple(
            UnicastRoute(dst.octets, via.octets)
            for dst, via in sorted(unicast.items())
            if dst != ourself.name
        ),
        broadcast=tuple(
            BroadcastRoute(source.octets, tuple(peer.octets for peer in sorted(via)))
            for source, via in sorted(broadcast.items())
        ),
    )


class LineIndex:
    """Finds the line numbers of a TOML document's tables and keys, which tomllib does not report.

    Lines count from 1. The scan is approximate, and good only for messages: it recognises table
    headers and ``key =`` lines outside multi-line strings. A value in an inline table gets the line
    of the enclosing value.
    """

    def __init__(self, text: str) -> None:
        self._found: dict[tuple[str | int, ...], int] = {}
        self._scan(text)

    def _scan(self, text: str) -> None:
        table: tuple[str | int, ...] = ()
        counts: dict[str, int] = {}
        inside: str | None = None
        for number, line in enumerate(text.splitlines(), start=1):
            if inside is None:
                if header := _HEADER.match(line):
                    name = header[2]
                    table = (name,)
                    self._found.setdefault(table, number)
                    if header[1] == "[[":
                        index = counts.get(name, 0)
                        counts[name] = index + 1
                        table = (name, index)
                        self._found[table] = number
                elif key := _KEY.match(line):
                    self._found.setdefault((*table, key[1]), number)
            for mark in _MULTILINE.findall(line):
                if inside is None:
                    inside = mark
                elif inside == mark:
                    inside = None

    def at(self, *path: str | int) -> int:
        """Return the line of ``path``, as in ``at("peer", 2, "name")``, or of what encloses it."""
        for length in range(len(path), 0, -1):
            line = self._found.get(path[:length])
            if line is not None:
                return line
        return 1
