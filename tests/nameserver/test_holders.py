"""Tests of which copy of a container holds its names, over the whole life of several hosts."""

from __future__ import annotations

import itertools
import random
from ipaddress import ip_interface, ip_network

import pytest
from msgspec.structs import replace

from weftnet.base.ip import Family
from weftnet.contract.networks import NetworkEndpoint
from weftnet.nameserver import holders as module
from weftnet.nameserver.directory import Directory, Membership, Runtime, Scope
from weftnet.nameserver.domain import Domain
from weftnet.nameserver.holders import Holders
from weftnet.nameserver.table import NameTable
from weftnet.networks.wire import CODEC, Kind

SCOPE = Scope((Membership("shop", (ip_network("10.40.0.0/24"),), isolated=True),), Runtime.DOCKER)


class Host:
    """A host that can run the container "shop-db-1". ``stored`` is its state file."""

    def __init__(self, world, origin, *, skew_s=0):
        self.world, self.origin, self.skew_s = world, origin, skew_s
        self.stored, self.container, self.attached_s = {}, "", None
        self.is_cut_off = self.is_old = self.is_exposed = False
        self.has_network = True
        self.announced = None
        self.start_node()

    def clock(self):
        self.world.now += 0.001
        return self.world.now + self.skew_s

    def start_node(self, *, learns=True):
        self.directory = Directory([NameTable(self.origin, each) for each in Family], Domain())
        self.holders = Holders(self.stored, self.directory, self, self.clock)
        self.holders.has_learned = learns
        self.known = {}

    def reaches(self, origin):
        return origin == self.origin or not (self.is_cut_off or self.world.of(origin).is_cut_off)

    def is_on(self, origin, _network):
        return self.reaches(origin) and self.world.of(origin).has_network

    def is_visiting_alone(self, _network):
        return self.is_exposed and self.is_cut_off

    def start(self, *, anew=False):
        if anew or not self.container:
            self.container = f"c{next(self.world.idents)}"
        self.attached_s = self.clock()
        self.world.settle()

    def stop(self):
        self.attached_s = None
        self.world.settle()

    def reboot(self, *, anew=False):
        """Start the node, and the container before the other hosts' endpoints have arrived."""
        self.start_node(learns=False)
        self.start(anew=anew)
        self.holders.has_learned = True
        self.world.settle()

    def claim(self):
        self.holders.claim([self.endpoint()])
        self.world.settle()

    def endpoint(self):
        names = ("shop-db-1", "db", f"db{self.origin}")
        address = ip_interface(f"10.40.0.{self.origin}/24")
        return NetworkEndpoint("shop", self.container, "shop-db-1", (address,), names, unique=True)

    def step(self):
        """Receive the endpoints of the reachable hosts, and decide; return whether that is new."""
        before = dict(self.known), self.announced
        for other in self.world.hosts:
            if self.reaches(other.origin) and self.known.get(other.origin) != other.announced:
                gone, new = self.known.get(other.origin), other.announced
                self.directory.change_endpoints(
                    other.origin, filter(None, [gone]), filter(None, [new])
                )
                self.known[other.origin] = new
                if new and other is not self:
                    self.holders.handle_endpoint(new)
        self.announced = None
        if self.attached_s is not None:
            own = self.endpoint()
            own = own if self.is_old else self.holders.decide(own, self.attached_s)
            self.announced = CODEC.decode_value(Kind.ENDPOINT, "", CODEC.encode_value(own))
        self.stored |= self.holders.take_changes()
        self.stored = {key: each for key, each in self.stored.items() if each}
        return before != (self.known, self.announced)

    def resolve(self, name="db"):
        found = self.directory.lookup_short_name(SCOPE, name).entries
        return sorted(each.origin for each in self.directory.select(found))


class World:
    def __init__(self, count=3):
        self.now, self.idents = 1.8e9, itertools.count()
        self.hosts = [Host(self, origin) for origin in range(1, count + 1)]

    def of(self, origin):
        return self.hosts[origin - 1]

    def settle(self):
        for _ in range(10):
            if not any([host.step() for host in self.hosts]):  # noqa: C419
                return
        raise AssertionError("the hosts do not agree")

    def resolve(self, name="db"):
        """Return the hosts to which a name leads, on which all connected hosts must agree."""
        (found,) = {tuple(host.resolve(name)) for host in self.hosts if not host.is_cut_off}
        return list(found)


@pytest.fixture
def world():
    return World()


def test_a_copy_never_gets_the_name_by_itself(world):
    real, copy, _ = world.hosts
    real.start()
    copy.start()
    assert world.resolve() == world.resolve("shop-db-1") == [1]
    assert world.resolve("db2") == [2]  # the members of a cluster keep their own aliases
    real.stop()
    assert world.resolve() == []
    copy.reboot()
    assert world.resolve() == []
    copy.start(anew=True)  # as in an update of all hosts at once
    assert world.resolve() == []
    real.start(anew=True)
    assert world.resolve() == [1]
    copy.start(anew=True)
    assert world.resolve() == [1]


@pytest.mark.parametrize("state", [{"is_cut_off": True}, {"has_network": False}])
def test_a_copy_is_replaced_by_a_holder_when_the_project_has_left_its_host(world, state):
    real, copy, _ = world.hosts
    real.start()
    copy.start()
    real.stop()
    vars(real).update(state)
    copy.start(anew=True)
    assert world.resolve() == [2]


def test_a_laptop_that_was_offline_takes_no_name(world):
    real, laptop, _ = world.hosts
    real.start()
    laptop.is_exposed = laptop.is_cut_off = True
    laptop.start_node()
    laptop.start()
    assert laptop.resolve() == [2]
    laptop.is_cut_off = False
    world.settle()
    assert world.resolve() == [1]
    assert laptop.announced.is_unused


@pytest.mark.parametrize("skew_s", [0, -3600])
@pytest.mark.parametrize("returns", ["running", "rebooted", "created", "created alone"])
def test_a_host_that_returns_does_not_take_the_name_back(world, returns, skew_s):
    first, second, _ = world.hosts
    second.skew_s = skew_s
    second.start_node()
    first.start()
    first.is_cut_off = True
    second.start()
    assert world.resolve() == [2]
    first.is_cut_off = returns == "created alone"
    if returns != "running":
        first.reboot(anew=returns != "rebooted")
    first.is_cut_off = False
    world.settle()
    assert world.resolve() == [2]
    second.stop()
    assert world.resolve() == []
    second.start()
    assert world.resolve() == [2]


def test_a_container_that_starts_at_boot_waits_for_the_other_hosts(world):
    first = world.of(1)
    first.start()
    first.start_node(learns=False)
    world.settle()
    assert world.resolve() == [1]  # only the node has restarted
    first.start()
    assert world.resolve() == []
    assert not first.announced.is_unused


def test_a_move_there_and_back_by_stop_and_start(world):
    first, second, _ = world.hosts
    first.start()
    first.stop()
    second.start()
    assert world.resolve() == [2]
    second.is_cut_off = True
    first.start()
    second.is_cut_off = False
    world.settle()
    assert world.resolve() == [1]


def test_a_claim_moves_the_name_for_good(world):
    first, second, _ = world.hosts
    first.start()
    second.start()
    second.claim()
    assert world.resolve() == [2]
    second.stop()
    first.reboot()
    assert world.resolve() == []


@pytest.mark.parametrize("order", [(1, 2), (2, 1)])
def test_of_two_copies_that_ran_before_the_upgrade_the_older_holds_the_name(world, order):
    for host in (world.of(2), world.of(1)):
        host.is_old = True
        world.now += 60
        host.start()
    assert len(world.resolve()) == 1
    for host in map(world.of, order):
        host.is_old = False
        host.start_node()
        world.settle()
        assert len(world.resolve()) == 1
    assert world.resolve() == [2]


@pytest.mark.parametrize("old", [1, 2])
def test_the_first_copy_holds_the_name_next_to_a_node_without_holders(world, old):
    world.of(old).is_old = True
    world.of(1).start()
    world.of(2).start()
    assert world.resolve() == [1]


def test_a_standing_applies_before_the_runtime_has_described_the_container(world):
    real, copy, _ = world.hosts
    real.start()
    copy.start()
    copy.start_node()
    undescribed = replace(copy.endpoint(), unique=False)
    assert copy.holders.decide(undescribed, copy.attached_s).is_unused


def test_only_the_standings_of_ended_containers_are_dropped(world, monkeypatch):
    monkeypatch.setattr(module, "STANDINGS_MAX", 3)
    host = world.of(1)
    host.start()
    for number in range(10):
        host.holders.decide(replace(host.endpoint(), label=f"job{number}"), host.clock())
    world.settle()
    assert sorted(host.stored) == ["job8 shop", "job9 shop", "shop-db-1 shop"]


@pytest.mark.parametrize("seed", range(40))
def test_any_history_leaves_one_holder_and_no_unused_copy_returns(world, seed):
    rng, unused = random.Random(seed), set()
    for _ in range(80):
        host = rng.choice(world.hosts)
        match rng.randrange(7):
            case 0 | 1:
                host.start(anew=rng.random() < 0.5)
            case 2:
                host.stop()
            case 3:
                host.reboot(anew=rng.random() < 0.3)
            case 4:
                host.start_node()
            case 5:
                host.is_cut_off = not host.is_cut_off
            case 6 if host.announced:
                unused.discard(host.container)
                host.claim()
        world.settle()
        named = [each for each in world.hosts if each.announced and "db" in each.announced.names]
        assert sum(not each.is_cut_off for each in named) <= 1
        assert unused.isdisjoint(each.container for each in named)
        assert all(len(each.resolve()) <= 1 for each in world.hosts)
        unused |= {one.container for one in world.hosts if one.announced and one.announced.ceded}
