"""Tests that announcements and ``policy.state`` work with the real code of release 0.2."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

import anyio
import msgspec
import pytest

from tests.policy.chance import both, mapped
from tests.policy.world import ClusterFromYaml, cluster_policy, policy
from tests.releases import OLD_ROUTER, built
from weftnet.policy.knowledge import announcements, snapshot
from weftnet.policy.knowledge.pod_addresses import Attached, PodRef
from weftnet.policy.knowledge.snapshot import ClusterSnapshot
from weftnet.policy.rules.model import Node, Pod
from weftnet.policy.rules.objects import KnownPod

pytestmark = [pytest.mark.anyio, pytest.mark.timeout(300), pytest.mark.slow]

POD, HOST, NODE = both("10.32.0.1"), both("10.32.0.9"), both("192.0.2.1")
#: As the old channel does, up to the confirmation.
RECEIVE = """
from weftnet.policy.knowledge.announcements import Announcements, decode, encode_confirmation
heard, confirmations = Announcements(), []
for found in (decode(bytes.fromhex(each)) for each in sys.argv[1:]):
    heard.hear(found, 0.0)
    confirmations += [encode_confirmation(found.request).hex()] if found.request else []
print(json.dumps([{at: each.pod for at, each in heard.pods.items()}, heard.hosts, confirmations]))
"""
REWRITE = """
from pathlib import Path
from weftnet.policy.knowledge import memory
state = memory.load(Path(sys.argv[1]))
memory.save(Path(sys.argv[1]), state)
print(json.dumps([state.pods["x/a"].pod.addresses, state.nodes["one"].addresses]))
"""


async def old(program: str, *arguments: str) -> Any:
    """Run a program with the old release's modules; return the JSON that it prints."""
    argv = [sys.executable, "-c", f"import json, sys{program}", *arguments]
    done = await anyio.run_process(argv, cwd=await built(OLD_ROUTER), stderr=None)
    return json.loads(done.stdout)


async def test_it_confirms_pods_with_ipv6_and_takes_their_ipv4() -> None:
    messages = [
        *announcements.encode([Attached("", POD, "x/a", "a")], NODE, HOST, request=7),
        *announcements.encode([Attached("", (mapped("10.32.0.2"),), "x/b", "b")], request=8),
        *announcements.encode([], (mapped("192.0.2.2"),), both("10.32.0.8")),
        *announcements.encode([], withdrawn=[Attached("", both("10.32.0.3"), "x/c", "c")]),
    ]
    pods, hosts, confirmations = await old(RECEIVE, *(each.hex() for each in messages))
    assert (pods, hosts) == ({POD[0]: "x/a"}, {HOST[0]: NODE[0]})
    numbers = [announcements.decode_confirmation(bytes.fromhex(each)) for each in confirmations]
    assert numbers == [7, 8]


async def test_each_opens_the_others_saved_policies(tmp_path: Path) -> None:
    block = "{cidr: '::/0', except: ['fd00::/8', '2001:db8:1:2:3:4:5:6/128']}"
    allow, deny = ClusterFromYaml(
        policy(f"podSelector: {{}}\ningress: [{{from: [{{ipBlock: {block}}}]}}, {{}}]")
        + cluster_policy(
            "subject: {namespaces: {}}\n"
            "egress: [{action: Deny, to: [{networks: [0.0.0.0/0, '::/0']}, {nodes: {}}]}]"
        )
    ).read.policies
    state = ClusterSnapshot(
        {"x/a": KnownPod(Pod("x", "a", addresses=POD))},
        {"x": {}},
        {"x/p": allow},
        {"c": deny},
        nodes={"one": Node({}, NODE)},
        announced=dict.fromkeys(POD, PodRef("x/a", "a")),
        hosts=dict(zip(HOST, NODE, strict=True)),
        node_addresses=NODE,
        withdrawn=((POD[1], PodRef("x/b", "b")),),
        outside_peers=frozenset([7]),
    )
    (file := tmp_path / snapshot.FILE).write_bytes(snapshot.encode(state))
    assert snapshot.load(file) == state
    assert await old(REWRITE, str(file)) == [[POD[0]], [NODE[0]]]
    assert snapshot.load(file) == msgspec.structs.replace(
        ClusterSnapshot({"x/a": KnownPod(Pod("x", "a", addresses=POD[:1]))}, {"x": {}}, {}, {}),
        policies=state.policies,
        cluster_policies=state.cluster_policies,
        nodes={"one": Node({}, NODE[:1])},
    )
