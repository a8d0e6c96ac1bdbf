"""Tests that the compiled rules in a real kernel agree with the policy evaluator.

``WEFT_POLICY_ROUNDS`` sets the number of random sets of policies (64), ``WEFT_POLICY_SEED`` the
first seed.
"""

from __future__ import annotations

import json
import os
import random
from collections import Counter

import pytest
from msgspec.structs import replace

from tests.host.firewall.tables import content
from tests.host.netns_host import sh
from tests.native.namespace import in_new_netns
from tests.policy.chance import (
    ALIASES6,
    ONLY_PODS,
    OUTSIDE,
    OWN,
    POD_RANGES,
    PORTS,
    UNATTRIBUTED,
    Chance,
    both,
    mapped,
)
from tests.policy.kernel import (
    CLUSTERS,
    LOCAL,
    NODE,
    PODS,
    ROUTER,
    STEPS,
    PolicyRounds,
    install,
    station,
)
from tests.policy.wire import HOST, WORLD, Probe, RealPodBridge, Station
from weftnet.base.ip import Family
from weftnet.policy.kernel import matches
from weftnet.policy.kernel.chains import LOGGED_SET
from weftnet.policy.kernel.layout import BRIDGED, NAME, ROUTED
from weftnet.policy.rules.addresses import families_of, of_family, preferred
from weftnet.policy.rules.evaluator import Connection, End, Rules, decide
from weftnet.policy.rules.model import PROTOCOLS, Pod
from weftnet.policy.rules.modes import Modes

ROUNDS = int(os.environ.get("WEFT_POLICY_ROUNDS", "64"))
SEED = int(os.environ.get("WEFT_POLICY_SEED", "1"))
#: The step at which a new process takes over the tables.
RESTART = 3


def listing(family: str) -> tuple[list[str], dict[str, list[str]]]:
    """Return the objects of a table, and its rules by chain in their order."""
    found = content(family, NAME)
    found = [
        each for each in found if not each.get("set", {}).get("name", "").startswith(LOGGED_SET)
    ]
    rules: dict[str, list[str]] = {}
    for each in found:
        if "rule" in each:
            rules.setdefault(each["rule"]["chain"], []).append(json.dumps(each))
    return sorted(json.dumps(each) for each in found if "rule" not in each), rules


def host(number: int, address: str) -> Station:
    """Return where an address without a pod is."""
    if address in (*ALIASES6, *both(UNATTRIBUTED)):
        return Station(address, ROUTER, bytes([0x0A, 0, 0, 0, 2, number]))
    return Station(address, WORLD)


class ProbeRound:
    """The probes of one set of policies, and what the evaluator says about them."""

    def __init__(self, chance: Chance, rng: random.Random, modes: Modes) -> None:
        rules = Rules.of(chance.policies, chance.namespaces, ALIASES6, chance.nodes, modes)
        self.rules = replace(rules, pod_ranges=POD_RANGES, only_pods=ONLY_PODS)
        self.probes: list[Probe] = []
        self.connections: list[Connection] = []
        for family in families_of(one for pod in chance.pods.values() for one in pod.addresses):
            self._add(chance, rng, family)

    def _add(self, chance: Chance, rng: random.Random, family: Family) -> None:
        pods = (
            (one, pod) for pod in chance.pods.values() for one in of_family(pod.addresses, family)
        )
        ends = [(End(one, pod), station(pod, one)) for one, pod in pods]
        ends += [
            (End(one), host(at, one)) for at, one in enumerate(of_family(both(*OUTSIDE), family))
        ]
        own = [
            (End(one, is_node=True, node_address=preferred(NODE, family)), Station(one, HOST))
            for one in of_family(both(*OWN), family)
        ]
        for source, from_ in ends:
            for target, to in (*ends, *own):
                if from_.port in (WORLD, ROUTER) and to.port in (from_.port, HOST):
                    continue
                for _ in range(3):
                    protocol = rng.choice((*PROTOCOLS, *PROTOCOLS, "ICMP"))
                    port = 0 if protocol == "ICMP" else rng.choice(PORTS) + rng.randrange(2)
                    self.probes.append(Probe(from_, to, protocol, port))
                    self.connections.append(Connection(source, target, protocol, port))

    def expected(self) -> list[bool]:
        """Return which packets pass: only the ends on this host are evaluated."""
        found = []
        for probe, connection in zip(self.probes, self.connections, strict=True):
            decision = decide(self.rules, connection)
            ends = ((decision.egress, probe.source), (decision.ingress, probe.target))
            found.append(all(one.allowed or one.audited or at.port == ROUTER for one, at in ends))
        return found

    def differences(self, arrived: list[bool]) -> list[str]:
        """Describe the connections about which kernel and evaluator disagree."""
        pairs = zip(self.connections, self.expected(), arrived, strict=True)
        return [
            f"{one.source.pod or one.source.address} → {one.destination.pod or one.destination}"
            f" {one.protocol} {one.port}: the evaluator says {wanted}, the kernel {passed}"
            for one, wanted, passed in pairs
            if wanted is not passed
        ]


@pytest.mark.slow
@pytest.mark.timeout(max(300, 4 * ROUNDS))
@in_new_netns
def test_random_policies_do_what_the_evaluator_says() -> None:
    ports = [f"vethwepl{number}" for number in range(LOCAL)]
    counts = Counter[tuple[Family, bool]]()
    with RealPodBridge([*ports, ROUTER], ipv6=True) as wire, pytest.MonkeyPatch.context() as patch:
        sh(f"ip addr add {OWN[2]}/32 dev weave; ip addr add {mapped(OWN[2])}/128 dev weave")
        wire.know(host(at, one) for at, address in enumerate(OUTSIDE) for one in both(address))
        pods = (Pod("", f"p{at}", addresses=both(f"10.32.0.{at + 1}")) for at in range(PODS))
        wire.know(station(pod, one) for pod in pods for one in pod.addresses)
        for first in range(SEED, SEED + ROUNDS, STEPS):
            rng = random.Random(first)
            chance = Chance(rng)
            chance.start(PODS, *CLUSTERS[first // STEPS % len(CLUSTERS)])
            modes = Modes(audit=first // STEPS % 8 == 7, own_node=first // STEPS % 2 == 1)
            patch.setattr(matches, "POOLED_MIN", rng.choice((1, 4)))
            control = PolicyRounds(modes)
            for step in range(min(STEPS, SEED + ROUNDS - first)):
                if step:
                    chance.step()
                if step == RESTART:
                    control = PolicyRounds(modes)
                control.apply(chance)
                probes = ProbeRound(chance, rng, modes)
                arrived = wire.send(probes.probes)
                wrong = probes.differences(arrived)
                assert not wrong, "\n".join([f"seed {first}, step {step}", *wrong[:9]])
                families = (Family.of(each.source.address) for each in probes.probes)
                counts.update(zip(families, arrived, strict=True))
            if not control.tables.is_empty:
                changed = [listing(family) for family in (ROUTED, BRIDGED)]
                install(control.tables)
                assert changed == [listing(family) for family in (ROUTED, BRIDGED)], first
    for family in Family:
        allowed, denied = counts[family, True], counts[family, False]
        print(f"{ROUNDS} sets of policies, {family}: {allowed} passed, {denied} were stopped")
        assert min(allowed, denied) > ROUNDS * 20
