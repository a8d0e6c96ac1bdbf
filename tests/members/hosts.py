"""Helpers that create hosts with host keys, either standalone or on the simulated mesh."""

from __future__ import annotations

import hashlib

from tests.sim.mesh.net import SimulatedMesh, name_of
from weftnet.base.ip import Family
from weftnet.crypto.host_key import PrivateKey
from weftnet.members.member_list import Change, MemberList
from weftnet.members.records import Admit, Host, Revoke
from weftnet.members.replication import Replication
from weftnet.members.roster import SignedRoster, found_network, read_credentials
from weftnet.mesh.connection.key_handshake import Keyless


def key_of(number: object) -> PrivateKey:
    return PrivateKey(hashlib.sha256(str(number).encode()).digest())


ROOT = key_of("root")
NOW = 1000.0


def host_of(number: int, key: object = None) -> Host:
    return Host.of(name_of(number), f"host{number}", key_of(number if key is None else key).public)


def founder(keyless: Keyless = Keyless.NONE, root: PrivateKey = ROOT, number: int = 1):
    """Return the roster of a network's first admin."""
    return SignedRoster(key_of(number), found_network(root, host_of(number), keyless))


def admit(admin: SignedRoster, *numbers: int) -> Change:
    admin.merge(change := admin.signed(Admit, list(map(host_of, numbers)), NOW))
    return change


def revoke(admin: SignedRoster, *numbers: int) -> Change:
    admin.merge(change := admin.signed(Revoke, list(map(host_of, numbers)), NOW))
    return change


def joined(admin: SignedRoster, number: int) -> SignedRoster:
    """Admit a host; return its roster, which has only its credentials."""
    admit(admin, number)
    credentials = read_credentials(admin.credentials_of(key_of(number).public))
    members = MemberList(credentials.admins)
    members.merge(credentials)
    return SignedRoster(key_of(number), members)


def appointed(admin: SignedRoster, number: int) -> SignedRoster:
    """Appoint another admin; return its roster, with the whole list."""
    admin.merge(admin.with_admin(ROOT, host_of(number)))
    return SignedRoster(key_of(number), admin.list.copy())


def members_of(roster: SignedRoster) -> list[int]:
    return sorted({int.from_bytes(name[-2:]) for name, _ in roster.list.members})


class KeyedHost:
    """A simulated router with the channel of the member list. It stores and enforces at once."""

    def __init__(self, net: SimulatedMesh, number: int, roster: SignedRoster | None, **options):
        self.host = net.add(number, families=[Family.IPV4], **options)
        self.mesh = self.host.mesh
        self.replication = Replication(self.mesh, self._adopt)
        self.host.on_event = self.replication.handle_mesh_event
        #: Set for a revoked host that keeps its connections.
        self.ignores_changes = False
        if roster is not None:
            self.use(roster)

    @property
    def roster(self) -> SignedRoster:
        return self.replication.roster

    def use(self, roster: SignedRoster) -> None:
        roster.changed.connect(lambda *_: self.host.net.later(0, self._enforce))
        self.replication.use(roster)
        self._enforce()

    def _adopt(self, members: MemberList) -> None:
        self.host.net.later(0, self.use, SignedRoster(key_of(self.host.number), members))

    def _enforce(self) -> None:
        if self.host.alive and not self.ignores_changes:
            self.replication.flood()
            self.mesh.set_roster(self.roster)
            self.replication.enforced(self.roster.list.copy())

    def keyed_neighbours(self) -> list[int]:
        return sorted(int(one.peer) & 0xFFFF for one in self.mesh.connections() if one.peer_key)
