"""All decisions of one node about named networks. Sans-IO.

Each node announces its networks (*claims*), its addresses in them (*usages*) and its containers
(*endpoints*) as records of a replicated table. Every node derives the same networks from the table:

    own claims, addresses, endpoints ─▶ Table ◀─▶ Replication ◀─▶ peers
                                          └─▶ Catalogue ─▶ networks, signals

A change on this host is applied before the call returns, so that the packet filter has it before a
container sends its first packet. :meth:`NetworkCore.poll` applies received records in batches.

This package uses these terms:

- An *isolated* network is separated from the other networks by the packet filter. An *open* network
  is not. Weave Net's networks are open, and a runtime may have stored open ones too.
- A *user* is a runtime or command that holds a reference to a network on this host.
- If networks conflict in name or subnet, one is the *winner*. A *loser* takes no new containers.
- An *unaware* peer knows no networks: it runs Weave Net, is on Kubernetes, or has no address range.
  While there is one, a host *remembers* each open network that it removes, since that peer may
  still have it.
- A *client* is a host that has no containers, and owns no addresses except those at which it is
  exposed, such as an administrator's machine. The network loses nothing while a client is off.
- The *ring* is IPAM's table of which peer owns which part of the address range. A *custom subnet*
  lies outside that range. A block of the range, its *slot*, represents the subnet's *window* in the
  ring (:mod:`weftnet.base.custom_subnets`).

Ref: docs/protocol/networks.md.
"""

from __future__ import annotations

import enum
import logging
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress

import msgspec
from msgspec.structs import replace

from weftnet.base.log import kv
from weftnet.base.names import PeerName
from weftnet.base.signals import Signal
from weftnet.contract.features import Feature
from weftnet.contract.networks import EXPOSE_USER, NamedNetwork, NetworkEndpoint, NetworkRequest
from weftnet.ipam.address import Cidr, Range
from weftnet.ipam.idents import EXPOSE_IDENT, NETWORK_IDENT, exposed_bridge
from weftnet.ipam.rangeset import RangeSet
from weftnet.ipam.ring.ring import Ring
from weftnet.ipam.store import Allocation, RingEntry
from weftnet.mesh.gossip.replication import Replication
from weftnet.mesh.gossip.table import Record, Table
from weftnet.mesh.interface import Mesh
from weftnet.networks.admission import admit
from weftnet.networks.catalogue import Catalogue
from weftnet.networks.endpoints import Endpoints
from weftnet.networks.subnets import Space, choose, owned_by, subnet_of
from weftnet.networks.wire import (
    CHANNEL,
    CODEC,
    LIST_MAX,
    NAME_LEN_MAX,
    Claim,
    Kind,
    Settings,
    Usage,
    Value,
    printable,
)

log = logging.getLogger(__name__)


class OwnClaim(msgspec.Struct, frozen=True):
    """A claim of this host, and the users that have a reference to its network."""

    claim: Claim
    users: frozenset[str] = frozenset()


#: Changes to this host's claims, by the claims' keys. None deletes a claim.
Changes = dict[str, OwnClaim | None]


class Stored(msgspec.Struct, frozen=True):
    """The state that a node keeps across a restart. ``unaware`` has unaware peers' nicknames."""

    own_claims: list[OwnClaim] = []
    records: list[Record[Value]] = []
    unaware: dict[PeerName, str] = {}


class _Role(enum.Enum):
    MEMBER = enum.auto()
    GATEWAY = enum.auto()
    FOREIGN = enum.auto()
    UNNAMED = enum.auto()


class LocalUsage:
    """The classification of this host's addresses, from which its usage records are made.

    Other hosts must know which addresses are members of an isolated network, which are gateways,
    and which are foreign to the network in whose subnet they lie. Most addresses need no record,
    and cost only one look-up.

    Ref: docs/protocol/networks.md#members.
    """

    def __init__(self, catalogue: Catalogue) -> None:
        #: The ranges that this host owns in the ring. Call :meth:`reclassify` after changing them.
        self.owned = RangeSet()
        self._catalogue = catalogue
        self._is_client = False
        self._own: dict[Cidr, Settings] = {}
        self._allocations: dict[int, Allocation] = {}
        self._attached: dict[object, list[tuple[int, int]]] = {}
        #: For each address of a container, the key of its interface and its subnet.
        self._interfaces: dict[int, tuple[object, Cidr]] = {}
        self._roles: dict[int, list[tuple[Cidr, _Role]]] = {}

    def allocated(self, gone: Collection[int], new: Collection[Allocation]) -> bool:
        """Record freed and new allocations; return whether :meth:`usages` may have changed."""
        for addr in gone:
            self._allocations.pop(addr, None)
        self._allocations.update((each.addr, each) for each in new)
        return self._classify((*gone, *(each.addr for each in new)))

    def set_interface(self, key: object, addresses: list[tuple[int, int]]) -> bool:
        """Set the addresses of an interface; return whether :meth:`usages` may have changed."""
        before = self._attached.pop(key, [])
        for addr, _ in before:
            if addr in self._interfaces and self._interfaces[addr][0] == key:
                del self._interfaces[addr]
        if addresses:
            self._attached[key] = addresses
        # An interface's IPv4 and IPv6 address can correspond to the same address in the ring. IPv4
        # is listed first, and its prefix length must win, so go through the list backwards.
        for addr, prefix_len in reversed(addresses):
            self._interfaces[addr] = key, subnet_of(addr, prefix_len)
        return self._classify(addr for addr, _ in (*before, *addresses))

    def has_containers(self, subnet: Cidr) -> bool:
        """Return whether a container is attached to a subnet."""
        return any(each == subnet for _, each in self._interfaces.values())

    def is_bare(self) -> bool:
        """Return whether the host uses no addresses except those at which it is exposed."""
        idents = (each.ident for each in self._allocations.values())
        return not self._interfaces and all(ident == EXPOSE_IDENT for ident in idents)

    def reclassify(self, own: Iterable[Settings]) -> None:
        """Classify all addresses again after the networks changed; this host now has ``own``."""
        self._own = {one.subnet: one for one in own}
        self._classify({*self._allocations, *self._interfaces})

    def usages(self) -> dict[str, Usage]:
        """Return the usage records of this host, by their keys."""
        having: dict[tuple[Cidr, _Role], list[int]] = defaultdict(list)
        for addr, roles in sorted(self._roles.items()):
            for each in roles:
                having[each].append(addr)
        found = {}
        for subnet in {*self._own, *(subnet for subnet, _ in having)}:
            members = having.get((subnet, _Role.MEMBER), [])
            network = self._network(subnet) if members or subnet in self._own else None
            ranges = [] if network is None else self._owned_in(network)
            if members:
                ranges = list(RangeSet((*ranges, *(Range(addr, addr + 1) for addr in members))))
            foreign_addresses = having.get((subnet, _Role.FOREIGN), [])
            is_unnamed = (subnet, _Role.UNNAMED) in having
            if network is not None or foreign_addresses or is_unnamed:
                found[str(subnet)] = Usage(
                    subnet,
                    "" if network is None else network.name,
                    tuple((start, end - 1) for start, end in ranges[:LIST_MAX]),
                    (subnet, _Role.GATEWAY) in having,
                    tuple(foreign_addresses[:LIST_MAX]),
                    is_unnamed,
                )
        if self._is_client:
            whole = self._catalogue.space.universe
            found[str(whole)] = Usage(whole, client=True)
        return found

    def _owned_in(self, network: Settings) -> list[Range]:
        """List the address ranges of a network that this host owns in the ring.

        For a custom subnet, the ranges are translated from its slot to its window.
        """
        offset = network.window.addr - network.slot if network.slot else 0
        owned = self.owned.clipped(network.ring_subnet.range)
        return [Range(start + offset, end + offset) for start, end in owned]

    def _network(self, subnet: Cidr) -> Settings | None:
        """Return the isolated network with this subnet, even if this host has it as an open one."""
        if (network := self._catalogue.enforced.get(subnet)) or subnet not in self._own:
            return network
        named = self._catalogue.by_name[self._own[subnet].name]
        return next((one for one in named if one.isolated and one.subnet == subnet), None)

    def _classify(self, addrs: Iterable[int]) -> bool:
        was_client, used = self._is_client, len(self._allocations)
        self._is_client = used > 0 and self.is_bare() and sum(r.size for r in self.owned) <= used
        has_changed = self._is_client != was_client
        for addr in addrs:
            roles = self._roles_of(addr)
            has_changed |= roles != self._roles.pop(addr, [])
            if roles:
                self._roles[addr] = roles
        return has_changed

    def _roles_of(self, addr: int) -> list[tuple[Cidr, _Role]]:
        if (subnet := self._subnet(addr)) is None:
            return []
        if (network := self._network(subnet)) is None:
            around = filter(self._catalogue.space.is_own, self._catalogue.around(Cidr(addr, 32)))
            roles = [(each, _Role.FOREIGN) for each in around]
            # The host's own address on a network is freed a moment after the network is removed.
            # In that moment, the subnet must not be announced as one in use without a network.
            is_left = addr in self._allocations and self._allocations[addr].ident == NETWORK_IDENT
            if not is_left and subnet not in self._own and self._catalogue.space.is_own(subnet):
                roles.append((subnet, _Role.UNNAMED))
            return roles
        roles = [(subnet, _Role.GATEWAY)] if addr == network.gateway else []
        if subnet not in self._own or not any(
            one.contains(addr) for one in self._owned_in(network)
        ):
            roles.append((subnet, _Role.MEMBER))
        return roles

    def _subnet(self, addr: int) -> Cidr | None:
        """Return the subnet of the interface that has an address, or is about to get it."""
        if addr in self._interfaces:
            return self._interfaces[addr][1]
        if (allocation := self._allocations.get(addr)) is None:
            return None
        subnet = subnet_of(addr, allocation.prefix_len)
        if exposed_bridge(allocation.ident) is not None:
            return subnet
        # An address from a network's IP range is allocated with the prefix length of that range. So
        # prefer a network of this host that contains the allocation's subnet.
        return next((each for each in self._catalogue.around(subnet) if each in self._own), subnet)


class NetworkCore:
    """The networks as one node knows them. ``clock`` returns the seconds since 1970.

    Call :meth:`poll` soon after each call of ``wake``, and at the time that the last poll returned.
    ``has_path`` returns whether frames still reach a peer that has left the mesh.

    A method that returns :data:`Changes` does not apply them. The caller first stores the changes,
    and then passes them to :meth:`apply`.
    """

    def __init__(
        self,
        mesh: Mesh,
        space: Space,
        stored: Stored,
        clock: Callable[[], float],
        wake: Callable[[], None],
        has_path: Callable[[PeerName], bool],
    ) -> None:
        self.name = mesh.options.name
        self.changed = Signal[[]]()
        self._endpoints = Endpoints(self.name)
        self.endpoints_changed = self._endpoints.changed
        self.catalogue = Catalogue(space)
        self.networks: dict[Settings, NamedNetwork] = {}
        self.clients: frozenset[PeerName] = frozenset()
        self.endpoints = self._endpoints.of_hosts
        #: The networks of this host, each with its users.
        self.own: dict[Settings, frozenset[str]] = {}
        #: The unaware peers with their nicknames. One that is down stays while it owns addresses.
        self.unaware = dict(stored.unaware)
        self._mesh = mesh
        self._clock = clock
        self._wake = wake
        self._own_claims: dict[str, OwnClaim] = {}
        self._usage = LocalUsage(self.catalogue)
        self._usages: dict[str, Usage] = {}
        self._ring = Ring(space.universe.range, int(self.name))
        self._owners: set[int] = set()
        self._of_unaware = RangeSet()
        #: Peers that have lost all their ranges in the ring, and whose records are not deleted yet.
        self._dispossessed: set[PeerName] = set()
        self._is_leaving = False
        self._needs_ranking = self._needs_usages = True
        self._stale_subnets: set[Cidr] = set()
        self.table = Table(
            self.name, CODEC, clock=clock, on_change=self._record_changed, on_limit=_log_limit
        )
        self.table.load(stored.records)
        self.replication = Replication(
            mesh,
            self.table,
            channel=CHANNEL,
            feature=Feature.NETWORKS,
            has_path=has_path,
            wake=wake,
        )
        valid = (each for each in stored.own_claims if self.catalogue.is_valid(each.claim))
        self._set_claims({each.claim.key: each for each in valid})

    # --- this host's networks --------------------------------------------------------------------

    def acquire(self, request: NetworkRequest, user: str) -> tuple[Settings, Changes]:
        """Decide which network a user gets; return it with the changes to store.

        Raises ConfigError like :func:`admit`.
        """
        self.refresh()
        network = admit(request, self.catalogue, self.own, self._choose)
        if user in self.own.get(network, ()):
            return network, {}
        is_known = network in self.catalogue.claims
        created = self.catalogue.created(network) if is_known else int(self._clock() * 1000)
        claim = Claim(network, created, printable(self._mesh.options.nick).strip()[:NAME_LEN_MAX])
        users = self._own_claims.get(claim.key, OwnClaim(claim)).users
        return network, {claim.key: OwnClaim(claim, users | {user})}

    def drop(self, name: str, user: str) -> Changes:
        """Return the changes that drop a user's reference to the networks with this name.

        After its last user, an open network is remembered if an unaware peer may still have it.
        """
        changes: Changes = {}
        self.replication.survey()
        self._follow_peers()
        for key, own in self._own_claims.items():
            claim = own.claim
            if claim.settings.name != name or user not in own.users:
                continue
            if users := own.users - {user}:
                changes[key] = OwnClaim(claim, users)
            elif not claim.settings.isolated and self._may_have_unaware_peers():
                changes[key] = OwnClaim(replace(claim, released=True))
            else:
                changes[key] = None
        return changes

    def remembered(self, name: str | None = None) -> Changes:
        """Return the changes that forget the remembered networks with this name, or all of them."""
        return {
            claims[self.name].key: None
            for network, claims in self.catalogue.remembered.items()
            if self.name in claims and name in (None, network.name)
        }

    def obsolete(self) -> Changes:
        """Return the changes that delete the claims which this host no longer needs.

        These are remembered networks once no unaware peer is left, and losers whose containers have
        all moved to the winner.
        """
        self.refresh()
        changes = self.remembered()
        if changes and self._may_have_unaware_peers():
            changes = {}
        for loser in filter(self.own.__contains__, self.catalogue.lost_to):
            winner = self.catalogue.by_name[loser.name][0]
            has_moved = winner != loser and self.own[loser] <= self.own.get(winner, frozenset())
            if has_moved and not self._usage.has_containers(loser.subnet):
                changes[self.catalogue.claims[loser][self.name].key] = None
        return changes

    def apply(self, changes: Changes) -> None:
        """Apply changes that the caller has stored, and announce them to the peers."""
        self._set_claims(changes)
        self.refresh()

    def get(self, name: str) -> NamedNetwork | None:
        """Return the network that a name refers to on this host; None if the name is unknown."""
        return next(iter(self.named(name)), None)

    def named(self, name: str) -> list[NamedNetwork]:
        """List this host's networks with this name, the winner first.

        If this host has none, list only the winner among the other hosts' networks.
        """
        named = self.catalogue.by_name.get(name, [])
        return [self.networks[one] for one in [*filter(self.own.__contains__, named)] or named[:1]]

    def _set_claims(self, changes: Changes) -> None:
        for key, own in changes.items():
            if (before := self._own_claims.pop(key, None)) is not None:
                self.own.pop(before.claim.settings, None)
            if own is not None:
                self._own_claims[key] = own
                if own.users:
                    self.own[own.claim.settings] = own.users
            previous, new = (each.claim if each else None for each in (before, own))
            self._update(self.name, previous, new)
        self._announce(Kind.CLAIM, {key: each.claim for key, each in self._own_claims.items()})

    def _choose(self, key: str, length: int, taken: RangeSet, *, is_slot: bool) -> Cidr | None:
        peers, usages = self.replication, self.catalogue.usages
        peers.survey()
        inside = filter(self.catalogue.space.is_own, usages)
        unnamed = [one for one in inside if any(each.unnamed for each in usages[one].values())]
        unaware = set(map(int, (*peers.unaware, *peers.unknown)))
        # Use the routes of frames: a host that has failed stays in the topology for a minute.
        reachable = set(map(int, (self.name, *self._mesh.routes.frame_routes())))
        if is_slot:
            # Ignore reachability, so that both sides of a partition choose the same slot. The ring
            # then prevents the two sides from allocating the same address.
            reachable = self._ring.peers()
        return choose(
            key, length, self.catalogue.space, taken, unnamed, self._ring, reachable, unaware
        )

    # --- this host's addresses and endpoints -----------------------------------------------------

    def set_ring(self, entries: Iterable[RingEntry]) -> None:
        """Record a change of the owners in the ring; call :meth:`refresh` afterwards."""
        self._ring = Ring(self._ring.universe, self._ring.peer, entries)
        before, self._owners = self._owners, self._ring.peers()
        self._dispossessed.update(map(PeerName.from_int, before - self._owners))
        if (owned := owned_by(self._ring, {self._ring.peer})) != self._usage.owned:
            self._usage.owned = owned
            self._needs_ranking = True
        self._unaware_ranges_changed()
        self._wake()

    def allocated(self, gone: Collection[int], new: Collection[Allocation]) -> None:
        """Record freed and new allocations; call :meth:`refresh` afterwards."""
        self._needs_usages |= self._usage.allocated(gone, new)

    def set_interface(self, key: object, addresses: list[tuple[int, int]]) -> None:
        """Set the addresses of a container's interface, each with its prefix length."""
        self._needs_usages |= self._usage.set_interface(key, addresses)
        self.refresh()
        if self.catalogue.lost_to:
            self._wake()

    def is_bare(self) -> bool:
        """Return whether this host has addresses and networks only through ``weft expose``."""
        return self._usage.is_bare() and all(each == {EXPOSE_USER} for each in self.own.values())

    def set_endpoints(
        self, endpoints: Iterable[NetworkEndpoint], containers: Collection[str] | None = None
    ) -> None:
        """Replace this host's endpoints of the given containers, or with None all of them."""
        self._endpoints.announce(self.table, endpoints, containers)

    # --- hosts that go ---------------------------------------------------------------------------

    def set_leaving(self, is_leaving: bool) -> None:
        """Withdraw this host's networks from the peers, or announce them again.

        The host itself keeps its networks, so that its remaining containers stay isolated.
        """
        self._is_leaving = is_leaving
        self._needs_usages = True
        self.apply({})

    def forget(self, name: str) -> None:
        """Delete, on all nodes, the records that unreachable hosts have about this network."""
        self.replication.survey()
        for host in self._unreachable():
            for record in self.table.of(host):
                match record.value:
                    case Claim(Settings(named)) | Usage(member=named) if named == name:
                        self.table.delete(record)
        self.refresh()

    def remove_peer(self, text: str) -> None:
        """Delete the networks of the unreachable host with this peer name or nickname.

        Nothing is deleted while that host owns addresses in the ring.
        """
        self.replication.survey()
        every = (*self.catalogue.claims.values(), *self.catalogue.remembered.values())
        named = {host for claims in every for host, claim in claims.items() if claim.nick == text}
        with suppress(ValueError):
            named = {PeerName.parse(text)}
        named = {host for host in named & self._unreachable() if int(host) not in self._owners}
        self._delete_hosts(named)
        self.refresh()

    def _unreachable(self) -> set[PeerName]:
        peers = self.replication
        return self.table.origins(durable=True).difference(
            peers.capable, peers.unknown, [self.name]
        )

    def _delete_hosts(self, hosts: set[PeerName]) -> None:
        for host in sorted(hosts):
            for record in self.table.of(host):
                if CODEC.is_durable(record):
                    self.table.delete(record)

    # --- peers -----------------------------------------------------------------------------------

    def poll(self) -> float:
        """Apply received records and send what is due; return the time of the next poll."""
        deadline = self.replication.poll()
        self._follow_peers()
        self.refresh()
        return deadline

    def _may_have_unaware_peers(self) -> bool:
        """Return whether there is an unaware peer, or a peer or ring owner that may be one."""
        peers = self.replication
        known = (self.name, *peers.capable, *self.table.origins(durable=True))
        return bool(self.unaware or peers.unknown or self._owners.difference(map(int, known)))

    def _follow_peers(self) -> None:
        peers = self.replication
        unaware = {
            peer: nick
            for peer, nick in self.unaware.items()
            if peer not in peers.capable and int(peer) in self._owners
        }
        unaware |= {
            each.name: each.nick for each in map(self._mesh.peers.get, peers.unaware) if each
        }
        if unaware != self.unaware:
            self.unaware = unaware
            self._unaware_ranges_changed()
        if self._dispossessed:
            # If 'weft rmpeer' ran on an unaware peer, it has removed the peer only from the ring.
            # So this node deletes that peer's records.
            self._dispossessed = {
                peer
                for peer in self._dispossessed & self.table.origins(durable=True)
                if int(peer) not in self._owners
            }
            self._delete_hosts(self._dispossessed & self._unreachable())

    def _unaware_ranges_changed(self) -> None:
        if (of_unaware := owned_by(self._ring, set(map(int, self.unaware)))) != self._of_unaware:
            self._of_unaware = of_unaware
            self._stale_subnets.update(self.catalogue.enforced)

    # --- from records to networks ----------------------------------------------------------------

    def refresh(self) -> None:
        """Bring networks and endpoints up to date with all inputs, and emit the signals."""
        catalogue = self.catalogue
        if self._needs_ranking:
            before_ranking = (one.subnet for pair in catalogue.lost_to.items() for one in pair)
            self._stale_subnets.update(before_ranking)
            catalogue.rank(self.own)
            self._stale_subnets.update(one.subnet for one in catalogue.lost_to)
            self._usage.reclassify(self.own)
        if self._needs_ranking or self._needs_usages:
            self._needs_ranking = self._needs_usages = False
            before, self._usages = self._usages, self._usage.usages()
            for key in before.keys() | self._usages.keys():
                self._update(self.name, before.get(key), self._usages.get(key))
            self._announce(Kind.USAGE, self._usages)
        if stale := self._stale_subnets:
            # A loser and its winner each depend on the usages in the other's subnet.
            for pair in catalogue.lost_to.items():
                stale.update(one.subnet for one in pair)
            known, self._stale_subnets = self.networks, set()
            self.networks = {
                one: catalogue.merged(one, self.name, self._of_unaware)
                if one.subnet in stale
                else known[one]
                for named in catalogue.by_name.values()
                for one in named
            }
            of_range = catalogue.usages.get(catalogue.space.universe, {})
            clients = frozenset(host for host, usage in of_range.items() if usage.client)
            if self.networks != known or clients != self.clients:
                self.clients = clients
                self.changed.emit()
        self._endpoints.publish()

    def _announce(self, kind: Kind, values: Mapping[str, Value]) -> None:
        self.table.announce(kind, {} if self._is_leaving else values)

    def _record_changed(self, before: Record[Value] | None, record: Record[Value]) -> None:
        if record.origin != self.name and record.kind == Kind.ENDPOINT:
            endpoint = record.value if isinstance(record.value, NetworkEndpoint) else None
            self._endpoints.put(record.origin, record.key, endpoint)
        elif record.origin != self.name:
            self._update(record.origin, before.value if before else None, record.value)
        self._wake()

    def _update(self, host: PeerName, before: Value | None, value: Value | None) -> None:
        if before == value:
            return
        for each, exists in ((before, False), (value, True)):
            standing = None if self._needs_ranking else self.catalogue.standing(each)
            if (subnet := self.catalogue.update(host, each, exists=exists)) is not None:
                self._stale_subnets.add(subnet)
                if isinstance(each, Claim) and not self._needs_ranking:
                    # During a conflict, rank again after any claim, because the conflict's
                    # description names the hosts.
                    is_needed = host == self.name or bool(self.catalogue.lost_to)
                    self._needs_ranking = is_needed or self.catalogue.standing(each) != standing


def _log_limit(origin: PeerName) -> None:
    log.warning("networks or endpoints exceed the limits; some are ignored", extra=kv(peer=origin))
