"""Helpers that describe pods, and load their compiled policy rules into a real kernel."""

from __future__ import annotations

import json
import subprocess

from tests.policy.chance import ALIASES6, ONLY_PODS, OWN, POD_RANGES, Chance, both
from tests.policy.wire import Station
from tests.policy.world import ClusterFromYaml, policy
from weftnet.base.ip import Family
from weftnet.linux.packet_filter.nft import Command
from weftnet.linux.packet_filter.tables import transaction
from weftnet.policy.kernel.layout import Tables
from weftnet.policy.knowledge.api_cache import ApiChanges
from weftnet.policy.knowledge.pod_addresses import Attached
from weftnet.policy.rounds import HostState, Rounds
from weftnet.policy.rules.model import Pod
from weftnet.policy.rules.modes import Modes
from weftnet.policy.rules.objects import KnownPod


def tables(spec: str, *, filtered: bool = True, audit: bool = False) -> Tables:
    """Return the rules for pods p0, p1 and p2 of the namespace x, each with its name as a label."""
    pods = {
        f"x/p{at}": Pod("x", f"p{at}", {"pod": f"p{at}"}, addresses=(f"10.32.0.{at + 1}",))
        for at in range(3)
    }
    policies = (
        {str(each): each for each in ClusterFromYaml(policy(spec)).read.policies} if spec else {}
    )
    api = ApiChanges({key: KnownPod(pod) for key, pod in pods.items()}, {"x": {}}, policies)
    host = HostState(attached(pods), filtered=tuple(Family) if filtered else ())
    return Rounds(Modes(audit=audit)).run(api, {}, host)


PODS = 8
#: Pods of this host; the others are beyond the port of the router.
LOCAL = 6
ROUTER = "router"
#: So many steps from one set of policies to the next before all begins anew.
STEPS = 8
V4, V6, DUAL = (Family.IPV4,), (Family.IPV6,), tuple(Family)
#: The families that pods may have, for one cluster after the other. The last has got IPv6 late.
CLUSTERS = ([DUAL], [V4], [DUAL], [V6], [DUAL, DUAL, V4, V6])
NODE = both(OWN[0])


def transact(commands: list[Command]) -> None:
    """Run a transaction in the namespace of this thread."""
    if commands:
        text = json.dumps({"nftables": commands})
        done = subprocess.run(
            ["nft", "-j", "-f", "-"], input=text, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, f"{done.stderr[:2000]}\n{text[:4000]}"


def install(wanted: Tables, present: Tables | None = None) -> None:
    """Replace the tables in the namespace of this thread, or update them from ``present``."""
    transact(transaction(wanted.both, () if present is None else present.both))
    for table in wanted.both:
        for live in table.changed_sets():
            live.commit()


def station(pod: Pod, address: str = "") -> Station:
    """Return where a pod is, by default with its first address."""
    number = int(pod.name[1:])
    port = f"vethwepl{number}" if number < LOCAL else ROUTER
    return Station(address or pod.addresses[0], port, bytes([0x0A, 0, 0, 0, 1, number]))


def attached(pods: dict[str, Pod]) -> tuple[Attached, ...]:
    """Return the interfaces of this host."""
    found = ((key, pod, station(pod).port) for key, pod in pods.items())
    return tuple(Attached(port, pod.addresses, key) for key, pod, port in found if port != ROUTER)


class PolicyRounds:
    """The rounds of one process, which get only what has changed."""

    def __init__(self, modes: Modes) -> None:
        self._rounds = Rounds(modes)
        self._objects: list[dict[str, object]] = [{}, {}, {}, {}]
        self.tables: Tables | None = None

    def apply(self, chance: Chance) -> None:
        """Bring the kernel's tables to the state of the cluster."""
        objects = [
            {key: KnownPod(pod) for key, pod in chance.pods.items()},
            dict(chance.namespaces),
            {str(each): each for each in chance.policies},
            {each.addresses[0]: each for each in chance.nodes},
        ]
        changes = (
            {key: new.get(key) for key in old | new if old.get(key) != new.get(key)}
            for old, new in zip(self._objects, objects, strict=True)
        )
        state = HostState(
            attached(chance.pods), ALIASES6, NODE, pod_ranges=POD_RANGES, only_pods=ONLY_PODS
        )
        tables = self._rounds.run(ApiChanges(*changes), {}, state)
        install(tables, self.tables)
        self._objects, self.tables = objects, tables
