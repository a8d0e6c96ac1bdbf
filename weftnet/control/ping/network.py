"""Indexes what a node knows of its network at one moment, for ``weft ping`` and doctor. Sans-IO."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from ipaddress import ip_address

from weftnet.api.node_view import NodeView
from weftnet.api.views.connections import peer_paths
from weftnet.base.errors import ConfigError
from weftnet.base.ip import Address, split_host_port
from weftnet.base.names import PeerName, format_peer
from weftnet.containers.records import Attachment
from weftnet.contract.ipc import ForwarderReport
from weftnet.contract.members import MemberRecord, MemberRole
from weftnet.contract.status import PeerPath, RouteKind
from weftnet.control.ping.frames import Hop
from weftnet.control.ping.results import Link, Path
from weftnet.mesh.connection.close_reason import CloseReason
from weftnet.mesh.gossip.dns_wire import Name
from weftnet.mesh.gossip.peer_info import PeerInfo


def address_in(text: str) -> Address | None:
    """Return the address in ``IP``, ``[IP]``, ``IP/length`` or ``IP:port``; None if it has none."""
    with suppress(ValueError):
        return ip_address(text.partition("/")[0].removeprefix("[").removesuffix("]"))
    with suppress(ValueError, ConfigError):
        return ip_address(split_host_port(text)[0])
    return None


@dataclass
class Network:
    """The node's ``view``, the peers' records (``infos``), and the local containers.

    ``configured`` holds the IP addresses of each configured peer. ``other_passwords`` holds the IP
    addresses of routers that were refused because they have another password.
    """

    view: NodeView
    infos: Mapping[PeerName, PeerInfo] = field(default_factory=dict)
    attachments: Sequence[Attachment] = ()
    configured: Mapping[str, Sequence[str]] = field(default_factory=dict)
    other_passwords: Set[str] = frozenset()

    @cached_property
    def ourself(self) -> PeerName:
        """The name of this node."""
        return PeerName(self.view.snapshot.name)

    @cached_property
    def routes(self) -> dict[PeerName, PeerPath]:
        """The route to each other peer of the topology, according to the routing tables."""
        return {each.peer: each for each in peer_paths(self.view)}

    @cached_property
    def members(self) -> dict[PeerName, MemberRecord]:
        """The hosts that the member list admits, including those that are down."""
        listed = () if self.view.members is None else self.view.members.members
        admitted = (each for each in listed if each.role in (MemberRole.ADMIN, MemberRole.MEMBER))
        return {PeerName.parse(each.name): each for each in admitted}

    @cached_property
    def nicks(self) -> dict[PeerName, str]:
        """The nicknames of the peers and of the members."""
        listed = {name: each.current_nick for name, each in self.members.items()}
        return listed | {name: nick or listed.get(name, "") for name, nick in self.peers.items()}

    @cached_property
    def peers(self) -> dict[PeerName, str]:
        """The nicknames of the peers that are in the topology, have a path, or own addresses."""
        shares = () if self.view.ipam is None else self.view.ipam.status.shares
        owners = {each.peer: each.nick for each in shares if each.ip_count}
        linked = {name: each.nick for name, each in self.links.items()}
        return owners | linked | {each.peer: each.nick for each in self.view.membership.peers}

    @cached_property
    def links(self) -> dict[PeerName, ForwarderReport]:
        """The router's side of each connection and direct path."""
        report = self.view.report
        found = () if report is None else (*report.forwarders, *report.paths)
        return {PeerName(each.peer): each for each in found}

    @cached_property
    def addresses(self) -> defaultdict[PeerName, list[Address]]:
        """The host addresses of each peer: first those it publishes, then those others see."""
        membership = self.view.membership
        texts = [(name, ip) for name, info in self.infos.items() for ip in info.ips]
        links = dict.fromkeys(link for peer in membership.peers for link in peer.connections)
        texts += [(link.peer, link.address) for link in links]
        texts += ((PeerName.parse(name), text) for name, text in membership.remembered.items())
        found: defaultdict[PeerName, list[Address]] = defaultdict(list)
        for name, text in dict.fromkeys(texts):
            if (address := address_in(text)) is not None and address not in found[name]:
                found[name].append(address)
        return found

    @cached_property
    def unconnected(self) -> dict[Address, str]:
        """The addresses that this node dials in vain, each with its last error."""
        targets = (
            each
            for each in self.view.membership.connections
            if each.name is None and each.error is not CloseReason.OURSELF
        )
        errors = ((address_in(each.address), each.error or "no response yet") for each in targets)
        return {address: error for address, error in errors if address is not None}

    @cached_property
    def dns(self) -> list[Name]:
        """The DNS entries that are not deleted."""
        entries = () if self.view.names is None else self.view.names.entries()
        return [name for name, state in entries if not state.tombstone]

    @cached_property
    def _nick_counts(self) -> Counter[str]:
        return Counter(self.nicks.values())

    @cached_property
    def _parents(self) -> dict[PeerName, PeerName]:
        ends = {
            each.peer: {link.peer for link in each.connections if link.established}
            for each in self.view.membership.peers
        }
        parents, level = {self.ourself: self.ourself}, [self.ourself]
        while level:
            peers, level = sorted(level), []
            for peer in peers:
                for other in ends.get(peer, ()):
                    if other not in parents and peer in ends.get(other, ()):
                        parents[other] = peer
                        level.append(other)
        return parents

    def relays(self, peer: PeerName) -> list[PeerName]:
        """List the relays to a peer according to the topology, the nearest first."""
        found: list[PeerName] = []
        if peer in self.routes and self.routes[peer].via is not None:
            while (peer := self._parents.get(peer, self.ourself)) != self.ourself:
                found.insert(0, peer)
        return found

    def label(self, peer: PeerName) -> str:
        """Return a peer's nickname, with its name if the nickname does not identify it."""
        if not (nick := self.nicks.get(peer, "")):
            return str(peer)
        return nick if self._nick_counts[nick] == 1 else format_peer(peer, nick)

    def answers(self, peer: PeerName) -> bool:
        """Return whether a peer's router answers pings, or may do so."""
        # Every Weftnet node does. It is known by its record, or by the echoes of a link, since a
        # link may exist before the peer's record arrives, and after it is gone.
        has_echoes = peer in self.links and self.links[peer].echoes
        return peer in self.infos or has_echoes

    def owner(self, address: Address) -> PeerName | None:
        """Return the peer that owns an address according to the IPAM ring, or None."""
        ring_address = self.view.plan.ring_address(address)
        if ring_address is None or self.view.ipam is None:
            return None
        entries = self.view.ipam.status.entries
        return next(
            (one.peer for one in entries if 0 <= int(ring_address) - one.token < one.size), None
        )

    def path_of(self, peer: PeerName, hops: Sequence[Hop]) -> Path:
        """Describe the route that a reply has recorded."""
        links: list[Link] = []
        visited = [self.ourself]

        def go(target: PeerName, overlay: str | None = None, sealed: bool | None = None) -> None:
            if target != visited[-1]:
                links.append(Link(self.label(visited[-1]), self.label(target), overlay, sealed))
                visited.append(target)

        for hop in hops:
            go(hop.source)
            go(hop.target, hop.overlay, hop.encrypted)
        if peer not in visited:  # The route has more hops than a ping can record.
            go(peer)
        go(self.ourself)
        turn = visited.index(peer)
        via, back = (
            tuple(map(self.label, each)) for each in (visited[1:turn], visited[turn + 1 : -1])
        )
        is_neighbour = peer in self.routes and self.routes[peer].is_neighbour
        sealed = {each.encrypted for each in links}
        return Path(
            route=RouteKind.RELAYED
            if via
            else RouteKind.CONNECTION
            if is_neighbour
            else RouteKind.DIRECT,
            address=None if via or peer not in self.links else self.links[peer].addr or None,
            via=via,
            return_via=back,
            overlay="+".join(dict.fromkeys(each.overlay for each in links if each.overlay)),
            encrypted=False if False in sealed else None if None in sealed else True,
            hops=tuple(links),
        )
