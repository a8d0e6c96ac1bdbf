"""Tests of the core that manages the bridges' addresses, under random orders of events.

The core's environment is a model of the kernel and the allocator. The test resumes the core's
coroutines by hand, and each call of the model pauses or fails. During a pause containers come and
go, bridges are lost, and the node may crash.
"""

from __future__ import annotations

import logging
import random
import types
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Generator, Mapping
from contextlib import closing
from functools import partial, wraps
from ipaddress import IPv4Address, IPv4Interface, IPv4Network
from typing import Any

import pytest

from weftnet.base.address_plan import parse_plan
from weftnet.base.errors import (
    ClaimConflictError,
    NetlinkError,
    NftError,
    NoAddressError,
    NotHeldError,
    NotStoredError,
    WeftError,
)
from weftnet.base.ip import Interface
from weftnet.host.address_spec import Access, AddressSpec, FixedAddress, FromSubnet
from weftnet.host.addresses.core import AddressCore
from weftnet.host.addresses.environment import Use
from weftnet.host.bridge import BridgeState
from weftnet.host.firewall.ports import Port
from weftnet.ipam.idents import EXPOSE_IDENT, GATEWAY_IDENT
from weftnet.ipam.mapping import AddressMapping, ring_address_of, ring_addresses_of
from weftnet.linux.errors import BridgeMissingError
from weftnet.state.store import StateWriteError

OWN, OTHER = "weave", "storage"
RANGE = IPv4Network("10.32.0.0/24")
#: Small subnets, so that a released number is soon allocated again.
SUBNETS = {OWN: IPv4Network("10.32.0.0/29"), OTHER: IPv4Network("10.32.0.8/29")}
IDENTS = {OWN: {EXPOSE_IDENT, GATEWAY_IDENT}, OTHER: {f"{EXPOSE_IDENT}:{OTHER}"}}
FAULTS: dict[str, Callable[[], WeftError]] = {
    "add": partial(NetlinkError, "add", OWN, "refused"),
    "remove": partial(NetlinkError, "remove", OWN, "refused"),
    "apply_rules": partial(NftError, "apply", OWN, "refused"),
    "store": partial(StateWriteError, "disk full"),
    "release": partial(NotStoredError, "disk full"),
}
#: A request. At each pause it yields its state: "running", "queued" for the lock, or "waiting".
Task = Coroutine[str, None, object]


@types.coroutine
def pause(state: str) -> Generator[str]:
    """Return to the test, which puts the request among the running, queued or waiting ones."""
    yield state


def io[T](method: Callable[..., T]) -> Callable[..., Awaitable[T]]:
    """Make a method of the model a call that may fail, and that pauses after its effect."""

    @wraps(method)
    async def call(host: CoreOnSimulatedHost, *arguments: Any, **options: Any) -> T:
        host.calls += 1
        try:
            if method.__name__ in FAULTS and host.rng.random() < host.fault_rate:
                raise FAULTS[method.__name__]()  # noqa: RSE102
            result = method(host, *arguments, **options)
        except WeftError:
            await pause(host.after_call)
            raise
        await pause(host.after_call)
        return result

    return call


class CoreOnSimulatedHost:
    """Kernel, allocator, state file and containers, and the node that runs on them.

    The object is also the environment of the node's core.
    """

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.seen = Counter[str]()
        self.fault_rate = 0.04
        self.bridges: dict[str, dict[Interface, bool]] = {OWN: {}, OTHER: {}}
        self.index = 1
        self.rules: dict[str, set[Interface]] = {OWN: set(), OTHER: set()}
        self.records: dict[IPv4Address, str] = {}
        self.settings: dict[str, str] = {}
        self.ports: dict[str, Port] = {}
        #: By container, the number that it routes through.
        self.via: dict[str, IPv4Address] = {}
        self.unreadable: set[str] = set()
        #: Whether the user may ask for an open address.
        self.opens = seed % 3 < 2
        self.calls = 0
        #: The state of a request after its next call.
        self.after_call = "running"
        #: The request that holds the lock, and those that wait for the lock or the allocator.
        self.running: Task | None = None
        self.queued: list[Task] = []
        self.waiting: list[Task] = []
        self.restart()

    # Events

    def restart(self) -> None:
        """Crash the node, and start it again, perhaps with other address families."""
        plan = parse_plan("fd00:32::/56", self.rng.choice(["ipv4", "both", "ipv6"]))
        self.mapping = AddressMapping(plan, RANGE, SUBNETS[OWN])
        self.core = AddressCore(OWN, self, self.mapping)
        for task in filter(None, (self.running, *self.queued, *self.waiting)):
            task.close()
        self.running, self.queued, self.waiting = None, [], []
        #: Bridge and chosen gateway of each attach in progress; recovery undoes these attaches.
        self.attaching: dict[object, tuple[str, IPv4Address | None]] = {}
        self.last_use: dict[IPv4Address, Use] = {}
        self.core.start(self.settings, dict.fromkeys(self.bridges.get(OWN, ()), True))

    def recover(self) -> None:
        self.core.ports = dict(self.ports)

    def begin_attach(self) -> None:
        key, bridge = object(), self.rng.choice([OWN, OWN, OTHER])
        found = ring_addresses_of(self.bridges.get(bridge, ())) if self.rng.random() < 0.7 else ()
        self.core.attaches[key] = set()
        self.attaching[key] = bridge, min(found, default=None)

    def end_attach(self) -> None:
        """Publish the record of an attach in progress, or let the attach fail."""
        if not self.attaching:
            return
        key = self.rng.choice(list(self.attaching))
        bridge, gateway = self.attaching.pop(key)
        del self.core.attaches[key]
        free = self.free(SUBNETS[bridge])
        if self.core.ports is None or bridge not in self.bridges or len(free) < 3:
            return
        name = self.records[free[0]] = f"c{free[0]}"
        self.ports[name] = Port("", self.mapping.addresses(IPv4Interface((free[0], 29))), bridge)
        if gateway is not None:
            self.via[name] = gateway
        if bridge == OWN and self.rng.random() < 0.3:
            self.unreadable.add(name)
        self.recover()

    def detach(self) -> None:
        if self.ports and self.core.ports is not None:
            name = self.rng.choice(list(self.ports))
            del self.records[ring_address_of(self.ports.pop(name).addresses[0])]
            self.via.pop(name, None)
            self.unreadable.discard(name)
            self.recover()

    def lose_bridge(self) -> None:
        """Flush a bridge, or delete it."""
        bridge = self.rng.choice([OWN, OTHER])
        self.bridges.get(bridge, {}).clear()
        if self.rng.random() < 0.5:
            self.bridges.pop(bridge, None)

    def make_bridges(self) -> None:
        self.index += OWN not in self.bridges
        self.bridges = {OWN: {}, OTHER: {}} | self.bridges

    def request(self) -> None:
        core, rng = self.core, self.rng
        number = IPv4Interface((SUBNETS[OWN][rng.randint(1, 3)], 29))
        specs: list[AddressSpec] = [rng.choice([FromSubnet(None), FixedAddress(number)])]
        access = rng.choice([*Access]) if self.opens else Access.CLOSED
        requests = [
            *[core.expose(specs, access), core.hide(specs)] * 3,
            core.allocate(OWN, SUBNETS[OWN], None),
            core.route(OWN, number),
            core.release(number.ip),
            core.allocate(OTHER, SUBNETS[OTHER], None),
            *self.round(),
        ]
        if len(self.queued) < 3:
            self.queued.append(rng.choice(requests))
        for unused in {*requests} - {*self.queued}:
            unused.close()

    def round(self) -> list[Task]:
        core = self.core
        core.last_seen = self.state()
        return [core.reconcile_exposed(), core.reconcile_gateways(), core.reconcile_retained()]

    def grant(self) -> None:
        """Let the allocator respond to a request that waits."""
        if self.waiting:
            self.after_call = "queued"
            self.resume(self.waiting.pop(0))
            self.after_call = "running"

    def step(self) -> None:
        """Let the request that holds the lock make one call."""
        if self.running or self.queued:
            task = self.running or self.queued.pop(self.rng.randrange(len(self.queued)))
            self.running = None
            self.resume(task)

    def resume(self, task: Task) -> None:
        try:
            state = task.send(None)
        except (StopIteration, WeftError) as end:
            self.seen[type(end).__name__] += 1
            return
        if state == "running":
            self.running = task
        else:
            {"queued": self.queued, "waiting": self.waiting}[state].append(task)

    def finish(self, *requests: Task) -> None:
        """Run each of these requests to its end, together with all that are pending."""
        for task in requests:
            self.queued.append(task)
            while self.running or self.queued or self.waiting:
                self.step()
                self.grant()
                self.check()

    # The environment

    async def unlocked[T](self, wait: Coroutine[str, None, T]) -> T:
        with closing(wait):
            await pause("waiting")
            return await wait

    @io
    def read_bridge(self) -> tuple[BridgeState | None, None]:
        return self.state(), None

    @io
    def read_gateways(self) -> list[tuple[str, Interface]]:
        return [(OTHER, each) for each in self.bridges.get(OTHER, ())]

    @io
    def read_use(self, number: IPv4Address) -> Use:
        known = {*(self.core.ports or ())}  # the registry is empty until recovery ends
        use = Use.UNKNOWN if known & self.unreadable else Use.UNUSED
        if number in map(self.via.get, known - self.unreadable):
            use = Use.USED
        self.seen[use.name] += 1
        self.last_use[number] = use
        return use

    @io
    def add(self, bridge: str, address: Interface, of_range: bool = False) -> bool:
        if bridge not in self.bridges:
            raise (NetlinkError if bridge == OWN else BridgeMissingError)("use", bridge, "")
        is_new = address not in self.bridges[bridge]
        self.bridges[bridge][address] = of_range
        return is_new

    @io
    def remove(self, address: Interface) -> None:
        self.bridges.get(OWN, {}).pop(address, None)

    @io
    def apply_rules(self, bridge: str) -> None:
        self.rules[bridge] = set(self.core.routed[bridge])

    @io
    def store(self, settings: Mapping[str, str]) -> None:
        self.settings |= settings

    def owns(self, _number: IPv4Address) -> bool:
        return True

    @io
    def lookup(self, ident: str, _subnet: IPv4Network | None = None) -> list[IPv4Interface]:
        return [IPv4Interface((each, 29)) for each in self.held(ident)]

    @io
    def allocate(self, ident: str, subnet: IPv4Network, _timeout_s: float | None) -> IPv4Interface:
        if not (found := self.held(ident) or self.free(subnet)):
            raise NoAddressError("full")
        self.records[found[0]] = ident
        return IPv4Interface((found[0], 29))

    @io
    def claim(self, cidr: IPv4Interface, _confirmed: bool = False) -> None:
        if self.records.setdefault(cidr.ip, EXPOSE_IDENT) != EXPOSE_IDENT:
            raise ClaimConflictError("in use")

    @io
    def release(self, ident: str, number: IPv4Address, to: str = "") -> None:
        if self.records.get(number) != ident:
            raise NotHeldError("not held")
        del self.records[number]
        if to:
            self.records[number] = to
        else:
            assert self.last_use.pop(number, None) is Use.UNUSED, "released on unknown"

    def held(self, ident: str) -> list[IPv4Address]:
        return [number for number, owner in self.records.items() if owner == ident]

    def free(self, subnet: IPv4Network) -> list[IPv4Address]:
        return [each for each in subnet.hosts() if each not in self.records]

    def state(self) -> BridgeState | None:
        if (found := self.bridges.get(OWN)) is None:
            return None
        unused = (True, "", 1376, False, False, True, True, None, ())
        marked = frozenset(filter(found.get, found))
        return BridgeState(self.index, "bridge", *unused, tuple(found), marked)

    # Properties

    def check(self) -> None:
        """Check that no container can get a number that a bridge has or a route leads to."""
        needed = [(name, each) for name, found in self.bridges.items() for each in found]
        needed += [(self.ports[name].bridge, each) for name, each in self.via.items()]
        needed += [(bridge, each) for bridge, each in self.attaching.values() if each]
        for bridge, address in needed:
            assert self.records.get(ring_address_of(address)) in IDENTS[bridge], "an address twice"
        assert self.core.ready <= self.rules[OWN], "a gateway without rules"
        is_open = any(self.core.is_open(OWN, each) for each in self.bridges.get(OWN, ()))
        assert self.opens or not is_open, "open without a request"

    def check_convergence(self) -> None:
        """Check that the node restores all addresses without faults, and leaks no number."""
        self.fault_rate = 0
        self.make_bridges()
        self.recover()
        self.finish(self.core.reconcile_retained())
        self.finish(*self.round())
        assert {*self.bridges[OWN]} == {*self.core.exposed}, "not restored"
        # a crash or a full disk may have left a record, which the next start exposes
        recorded = {*self.held(EXPOSE_IDENT)}
        self.restart()
        self.recover()
        self.finish(*self.round())
        assert ring_addresses_of(self.bridges[OWN]) == {*self.held(EXPOSE_IDENT)} >= recorded
        versions = {each.version for each in self.mapping.plan.families}
        for name, number in self.via.items():
            port = self.ports[name]
            if port.bridge == OTHER and port.addresses[0].version in versions:
                assert number in ring_addresses_of(self.bridges[OTHER]), "gateway not restored"
        assert all({*found} <= self.rules[name] for name, found in self.bridges.items())
        self.begin_attach()
        self.finish(self.core.hide([FromSubnet(None)]))
        self.end_attach()
        while self.ports:
            self.detach()
        self.finish(self.core.hide([FromSubnet(None)]))  # the containers' former gateway
        self.begin_attach()  # a busy node always has an attach in progress
        self.finish(*self.round())
        assert {*self.records.values()} <= IDENTS[OTHER], "leaked"
        assert not self.bridges[OWN]
        assert not self.settings.get("gateways")


EVENTS = {
    CoreOnSimulatedHost.step: 100,
    CoreOnSimulatedHost.request: 25,
    CoreOnSimulatedHost.grant: 15,
    CoreOnSimulatedHost.begin_attach: 6,
    CoreOnSimulatedHost.end_attach: 8,
    CoreOnSimulatedHost.detach: 5,
    CoreOnSimulatedHost.recover: 4,
    CoreOnSimulatedHost.make_bridges: 5,
    CoreOnSimulatedHost.lose_bridge: 2,
    CoreOnSimulatedHost.restart: 2,
}


@pytest.mark.slow
@pytest.mark.parametrize("first_seed", [0, 100])
def test_no_address_is_duplicated_leaked_or_released_on_unknown(
    first_seed: int, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    seen = Counter[str]()
    for seed in range(first_seed, first_seed + 100):
        host = CoreOnSimulatedHost(seed)
        try:
            for event in host.rng.choices([*EVENTS], [*EVENTS.values()], k=400):
                event(host)
                host.check()
            host.check_convergence()
        except AssertionError as err:
            err.add_note(f"seed {seed}")
            raise
        seen += host.seen
    assert {*seen, *caplog.messages} >= {
        *Use.__members__,
        "RequestCancelledError",
        "former gateway address kept",
        "missing gateway address restored",
        "address removed from the bridge",
    }


def test_a_round_reads_nothing_while_the_bridge_is_in_order() -> None:
    host = CoreOnSimulatedHost(0)
    host.fault_rate = 0
    host.recover()
    host.finish(host.core.expose([FromSubnet(None)], Access.MASQUERADED), *host.round())
    calls = host.calls
    host.finish(*host.round())
    assert host.calls == calls


def test_a_gateway_is_restored_that_no_round_has_seen_with_its_container() -> None:
    host, gateway = CoreOnSimulatedHost(0), IPv4Interface("192.0.2.1/24")
    host.fault_rate = 0
    host.records[gateway.ip] = f"{EXPOSE_IDENT}:{OTHER}"
    host.recover()
    host.finish(host.core.add(OTHER, gateway), *host.round())
    host.core.ports = {"c1": Port(bridge=OTHER)}  # without addresses, so the record does not help
    host.bridges[OTHER].clear()
    host.finish(*host.round())
    assert [*host.bridges[OTHER]] == [gateway]


def test_hide_frees_the_address_whatever_error_the_rules_end_with() -> None:
    """Applying the rules also deletes the flows of published ports, by netlink."""
    host = CoreOnSimulatedHost(0)
    host.fault_rate = 0
    host.recover()
    host.finish(host.core.expose([FromSubnet(None)], Access.MASQUERADED))

    async def refuse(_bridge: str) -> None:
        raise NetlinkError("delete", "flows", "refused")

    host.apply_rules = refuse
    host.finish(host.core.hide([FromSubnet(None)]))
    del host.apply_rules
    host.finish(*host.round())
    assert (host.records, host.seen["NetlinkError"]) == ({}, 1)


def boot(host: CoreOnSimulatedHost) -> list[bool]:
    """Reboot the host; return for each address of its bridge whether the address is open."""
    host.bridges[OWN].clear()
    host.restart()
    host.recover()
    host.finish(*host.round())
    return sorted({host.core.is_open(OWN, each) for each in host.bridges[OWN]})


def test_an_address_of_an_earlier_release_stays_open_until_it_is_hidden() -> None:
    host, gateway = CoreOnSimulatedHost(1), SUBNETS[OWN][1]
    host.fault_rate = 0
    host.records[gateway] = EXPOSE_IDENT
    host.ports["c1"], host.via["c1"] = Port(), gateway
    assert boot(host) == boot(host) == [True]
    host.finish(host.core.allocate(OWN, SUBNETS[OWN], None))
    assert boot(host) == [True], "a container's need of a gateway closes nothing"
    host.finish(host.core.hide([FromSubnet(None)]))
    assert host.bridges[OWN]
    assert boot(host) == [False]


def test_a_gateway_is_closed_although_its_address_was_once_open() -> None:
    host = CoreOnSimulatedHost(1)
    host.fault_rate = 0
    host.finish(host.core.expose([FromSubnet(None)], Access.ROUTED))
    host.records.clear()
    host.bridges[OWN].clear()
    host.restart()
    host.finish(host.core.allocate(OWN, SUBNETS[OWN], None))
    assert boot(host) == [False]
