"""A model test that runs the operations on host keys in any order, on the simulated mesh.

The test's oracle knows the true order of all steps. No host knows that order.
"""

from __future__ import annotations

import itertools
import os
import random
from collections import Counter
from contextlib import suppress
from pathlib import Path

import pytest

from tests.members.hosts import KeyedHost, key_of
from tests.sim.mesh.net import SimulatedMesh
from weftnet.base.errors import ConfigError
from weftnet.base.names import PeerName
from weftnet.members import admission, invitations, joining, storage
from weftnet.members.joining import Newcomer, Verdict
from weftnet.members.records import Admit, Host, Revoke
from weftnet.members.roster import SignedRoster, found_network
from weftnet.members.storage import Stored
from weftnet.members.tokens import NETWORK_LEN, Token
from weftnet.mesh.connection.key_handshake import Hello, Keyless
from weftnet.state.key_files import KeyFiles

pytestmark = [pytest.mark.sim, pytest.mark.slow]

SEEDS = int(os.environ.get("WEFT_LIFE_SEEDS") or 10)
HOSTS, STEPS = 5, 70
WEIGHTS = {
    "invite": 5,
    "join": 4,
    "enrol": 8,
    "sneak_in": 4,
    "rerun": 4,
    "restart": 2,
    "reset": 0.7,
    "reinstall": 0.7,
    "back_up": 2,
    "restore": 2,
    "revoke": 3,
    "partition": 3,
    "heal": 2,
    "add_admin": 2,
    "remove_admin": 1,
    "new_root": 0.4,
}


class SimulatedMachine:
    """A host with its disk. ``had`` are the tokens with which a launch has succeeded."""

    def __init__(self, life: MembershipLife, number: int):
        self.life, self.number = life, number
        self.backup = None
        self.install()

    def install(self):
        serial = next(self.life.serials)
        self.name, self.key, self.had = PeerName.from_int(0xCE << 40 | serial), key_of(serial), []
        self.start(None)

    def start(self, stored: Stored | None):
        self.life.told.add(self)
        self._stored = stored
        roster = stored and SignedRoster(stored.key, stored.members.copy())
        self.key = stored.key if stored else self.key
        self.node = KeyedHost(self.life.net, self.number, roster, name=self.name, discovery=False)
        if roster is not None:
            self.node.host.connect(*(each for each in range(1, HOSTS + 1) if each != self.number))

    @property
    def roster(self) -> SignedRoster | None:
        return self.node.roster

    @property
    def state(self) -> Stored | None:
        return self._stored and self._stored._replace(members=self.roster.list.copy())

    def update(self, **fields):
        self._stored = self._stored._replace(**fields)

    def read_back(self) -> Stored | None:
        """Return the state as a start finds it in the files."""
        if (state := self.state) is not None:
            storage.save_with_key(self.life.files, state)
            return storage.load(self.life.files)
        return None

    def identity(self):
        return self.key.public, self.roster and self.roster.list.network


class MembershipLife:
    def __init__(self, seed: int, directory: Path):
        self.rng, self.net, self.step = random.Random(seed), SimulatedMesh(seed), 0
        self.files, self.serials = KeyFiles(f"{directory}/"), itertools.count(1)
        #: The machines that the present step has started anew.
        self.told = set()
        self.machines = [SimulatedMachine(self, number) for number in range(1, HOSTS + 1)]
        self.roots, self.tokens, self.seen = {}, [], Counter()
        #: The steps in which tokens were made, keys admitted, and revocations signed.
        self.made, self.admitted, self.revoked = {}, {}, {}

    def run(self):
        first, second, *_ = self.machines
        self.new_root(first)
        for machine in self.machines[1:]:
            self.invite(first)
            self.launch(machine, self.tokens[-1])
        self.net.run(1)
        self.add_admin(second)
        self.net.run(1)
        for machine in self.machines:
            self.invite(machine)
            self.back_up(machine)
        for self.step in range(1, STEPS):
            (action,) = self.rng.choices(list(WEIGHTS), list(WEIGHTS.values()))
            machine = self.rng.choice(self.machines)
            if action in ("invite", "revoke", "remove_admin"):
                admins = [each for each in self.machines if each.roster and each.roster.since]
                machine = self.rng.choice(admins or self.machines)
            before = {each: (each.identity(), self.shut_out(each)) for each in self.machines}
            self.told.clear()
            with suppress(ConfigError):
                getattr(self, action)(machine)
            self.net.run(self.rng.choice((0.002, 0.5, 8)))
            for each, (identity, shut_out) in before.items():
                self.check_tokens(each)
                if each not in self.told or action in ("rerun", "restart"):
                    assert each.identity() == identity, "a host has changed its network untold"
                    self.check_still_out(each, shut_out)
        self.heal(None)
        self.net.run(75)
        self.check_agreement()

    # --- steps -----------------------------------------------------------------------------------

    def invite(self, machine):
        if not (roster := machine.roster) or not roster.since:
            return
        uses, members = self.rng.choice((1, 20)), roster.list
        table, secret = machine.state.invitations.with_new(roster, uses, 3600, self.net.now)
        machine.update(invitations=table)
        origin = members.network[:NETWORK_LEN], members.stamp, machine.name
        token = Token(machine.key.public, secret, ((machine.node.host.ip, 1),), uses > 1, *origin)
        self.tokens.append(Token.parse(token.encode()))
        self.made[token.id] = self.step

    def join(self, machine, token=None):
        token, known = token or self.rng.choice(self.tokens), machine.state
        self.launch(machine, token)
        if known and known.members.network != machine.roster.list.network:
            is_alone = not joining.other_members(known)
            is_member = known.members.admits(machine.name, known.key.public)
            assert is_alone or not is_member or known.members.owner(token.inviter)
            self.seen["moved"] += 1

    def enrol(self, _):
        """Give a host that is no member a fresh token, as an operator does."""
        admins = [each for each in self.machines if each.roster and each.roster.since]
        outside = [each for each in self.machines if not self.neighbours(each)]
        if admins and outside:
            self.invite(self.rng.choice(admins))
            self.join(self.rng.choice(outside), self.tokens[-1])

    def sneak_in(self, _):
        """Let a revoked host drop its identity, and try every token that was ever made."""
        revoked = {key for key, _ in self.revoked}
        for machine in [each for each in self.machines if each.key.public in revoked][:1]:
            machine.install()
            for token in self.tokens:
                if machine.roster is None:
                    self.launch(machine, token)

    def rerun(self, machine):
        if machine.had:
            before = machine.state
            try:
                self.launch(machine, self.rng.choice(machine.had))
            except ConfigError as err:
                pytest.fail(f"a repeated launch has failed: {err}")
            assert machine.state.members.digest == before.members.digest
            assert machine.state.history == before.history
            self.seen["rerun"] += 1

    def launch(self, machine, token):
        known, host = machine.state, Newcomer(machine.name, "", [machine.node.host.ip])
        verdict = joining.judge(token, host, known)
        if verdict is Verdict.IGNORE:
            machine.update(history=joining.noted(token, known).history)
            machine.had.append(token)
            return
        inviter = next((one for one in self.machines if one.key.public == token.inviter), None)
        if inviter is None or not self.net.connected(machine.node.host, inviter.node.host):
            return
        key = machine.key
        if self.ask(inviter, machine, key, token, is_dry_run=True).needs_new_key:
            key = key_of(next(self.serials))
        if (response := self.ask(inviter, machine, key, token, is_dry_run=False)).refusal:
            self.seen["refused for a revocation"] += "was revoked" in response.refusal
            return
        stored = joining.conclude(token, machine.name, key, known, response)
        machine.had.append(token)
        machine.start(stored)

    def ask(self, inviter, machine, key, token, *, is_dry_run):
        request = Hello(machine.name.octets, secret=token.secret, is_dry_run=is_dry_run)
        roster, table = inviter.roster, inviter.state.invitations
        decision = admission.decide(roster, table, request, key.public, self.net.now)
        if decision.change is not None:
            roster.merge(decision.change)
            inviter.update(invitations=decision.invitations)
            self.admitted[key.public, token.id] = self.step
        return decision.response(roster, inviter.name, key.public, {})

    def restart(self, machine):
        machine.start(machine.read_back())

    def reset(self, machine):
        if machine.node.mesh.is_member:
            is_connected = any(
                self.net.connected(machine.node.host, self.net.hosts[number])
                for number in self.neighbours(machine)
            )
            machine.node.replication.propose(machine.roster.leave(machine.name, ""))
            self.net.run(1)
            assert not (is_connected and machine.node.mesh.is_member)
            self.seen["left"] += is_connected
        machine.install()

    def reinstall(self, machine):
        machine.install()

    def back_up(self, machine):
        machine.backup = machine.name, machine.key, list(machine.had), machine.read_back()

    def restore(self, machine):
        if machine.backup is not None:
            machine.name, machine.key, had, stored = machine.backup
            machine.had = list(had)
            machine.start(stored)

    def revoke(self, machine):
        if (roster := machine.roster) and roster.since:
            hosts = [each for each in roster.list.members.values() if isinstance(each, Admit)]
            if hosts := [Host(each.name, each.nick, each.key) for each in hosts]:
                self.apply(machine, roster.signed(Revoke, [self.rng.choice(hosts)], self.net.now))

    def add_admin(self, machine):
        if machine.node.mesh.is_member:
            roster, host = machine.roster, Host.of(machine.name, "", machine.key.public)
            roster.merge(roster.with_admin(self.roots[roster.list.network], host))

    def remove_admin(self, machine):
        if (roster := machine.roster) and roster.since:
            root, admin = (
                self.roots[roster.list.network],
                self.rng.choice(roster.list.admins.admins),
            )
            revoke = self.rng.random() < 0.5
            self.apply(machine, roster.without_admin(root, admin, (), self.net.now, revoke=revoke))

    def apply(self, machine, change):
        machine.roster.merge(change)
        for _, entry in machine.roster.list.entries(Revoke):
            self.revoked.setdefault((entry.key, entry.at), self.step)

    def new_root(self, machine):
        root, state = key_of(next(self.serials)), machine.state
        self.roots[root.public] = root
        members = found_network(root, Host.of(machine.name, "", machine.key.public), Keyless.NONE)
        history = state.history.with_network(state.members.network) if state else storage.History()
        machine.start(Stored(machine.key, members, history=history))

    def partition(self, _):
        numbers = set(range(1, HOSTS + 1))
        group = set(self.rng.sample(sorted(numbers), self.rng.choice((1, 2))))
        self.net.part(group, numbers - group)
        for one, other in itertools.product(group, numbers - group):
            self.net.reset(self.net.hosts[one], other)
            self.net.reset(self.net.hosts[other], one)

    def heal(self, _):
        self.net.heal()

    # --- the oracle ------------------------------------------------------------------------------

    def neighbours(self, machine):
        names = machine.node.mesh.peers.ourself.neighbours_established
        return [each.number for each in self.machines if each.name in names]

    def shut_out(self, machine):
        return set(machine.roster.list.revocations) if machine.roster else set()

    def check_still_out(self, machine, keys):
        """Only the root key, by appointing it, brings a revoked key back; a warning says so."""
        for key in keys:
            members = machine.roster.list
            if members.owner(key) is not None:
                assert members.admin(key) is not None
                assert key in {each.key for each in members.lapsed}

    def check_tokens(self, machine):
        """No member has used a token after a revocation, if the token was made before that."""
        if machine.roster is None:
            return
        members, first = machine.roster.list, {}
        for _, entry in members.entries(Revoke):
            step = self.revoked[entry.key, entry.at]
            first[entry.key] = min(step, first.get(entry.key, step))
        for each in members.members.values():
            if isinstance(each, Admit) and each.token:
                made, used = self.made[each.token], self.admitted[each.key, each.token]
                assert not any(made < step < used for step in first.values())
        self.seen["void"] += bool(members.void)

    def check_agreement(self):
        keyed = [each for each in self.machines if each.roster is not None]
        for one, other in itertools.permutations(keyed, 2):
            ours, theirs = one.roster.list, other.roster.list
            if other.number in self.neighbours(one):
                assert ours.network == theirs.network
                assert (ours.digest, ours.extra_digest) == (theirs.digest, theirs.extra_digest)
                assert ours.members.keys() == theirs.members.keys()
                self.seen["agreed"] += 1
            elif ours.network == theirs.network:
                pairs = [(each.name, each.key.public) for each in (one, other)]
                assert not all(each.admits(*pair) for each in (ours, theirs) for pair in pairs)


def live(seed, directory, monkeypatch) -> Counter:
    monkeypatch.setattr(invitations.secrets, "token_bytes", random.Random(seed).randbytes)
    life = MembershipLife(seed, directory)
    life.run()
    return life.seen


@pytest.mark.timeout(30 * SEEDS)
def test_a_networks_life(tmp_path, monkeypatch):
    seen = Counter()
    for seed in range(SEEDS):
        print("seed", seed)
        seen += live(seed, tmp_path, monkeypatch)
    print(seen)
    assert set(seen) == {"agreed", "left", "moved", "refused for a revocation", "rerun", "void"}
