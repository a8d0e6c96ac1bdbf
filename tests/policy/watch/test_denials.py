"""Tests of how a node turns the kernel's log of denied packets into its list of denials."""

from __future__ import annotations

import logging
import socket

import anyio
import pytest
from msgspec.structs import replace

from tests.cluster.server import PODS
from tests.host.netns_host import in_netns, sh
from tests.policy.served import serving
from tests.policy.watch.samples import CLOSED, DB, SCANNER, WEB, SampleShop, denial, packet
from weftnet.base.address_plan import IPV4_ONLY
from weftnet.kube_api.api import Api, Server
from weftnet.linux.packet_filter.packet_log import NflogSocket
from weftnet.policy.denials import BURST, KEPT, Denials
from weftnet.policy.knowledge.pod_lookup import PodLookup
from weftnet.policy.rules.model import Action, Block, Direction, Rule, Tier
from weftnet.policy.rules.modes import Modes
from weftnet.policy.status import audit_warnings
from weftnet.policy.watch.fair_log import FairLog

GROUP = "239.1.1.1"


def _lines(denials: Denials) -> list[str]:
    return [each.text().partition(" ")[2] for each in denials.recent.after(0, KEPT)]


def test_a_connection_is_reported_once_with_pods_and_rule() -> None:
    denials = Denials(SampleShop())
    denials.add([packet(), packet(), packet("192.0.2.1")])
    assert _lines(denials) == [
        f"TCP 80 shop/web ({WEB}) → shop/db ({DB}): ingress denied; {CLOSED}",
        f"TCP 80 192.0.2.1 → shop/db ({DB}): ingress denied; {CLOSED}",
    ]


def test_audit_mode_is_distinguished_from_a_denial(caplog: pytest.LogCaptureFixture) -> None:
    denials = Denials(SampleShop())
    with caplog.at_level(logging.INFO):
        denials.add([packet(prefix="audit egress old rule"), packet(prefix="audit ingress x")])
        denials.add([packet()])
    assert [line.partition(": ")[2] for line in _lines(denials)] == [
        "egress would be denied; old rule",
        f"ingress would be denied; {CLOSED}",
        f"ingress denied; {CLOSED}",
    ]
    assert caplog.messages == [*["connection would be denied"] * 2, "connection denied"]


def test_the_text_of_a_huge_rule_is_truncated() -> None:
    shop = SampleShop()
    rule = Rule(1, Action.DENY, (Block(((0, 2**32 - 1),), "0.0.0.0/0"),) * 1000)
    policy = replace(shop.rules.policies[0], tier=Tier.ADMIN, rules={Direction.INGRESS: (rule,)})
    shop.rules = replace(shop.rules, policies=(policy,))
    denials = Denials(shop)
    denials.add([packet()])
    (found,) = denials.recent.after(0, 1)
    assert found.reason.startswith("rule 1 of ClusterNetworkPolicy closed: deny from 0.0.0.0/0 or")
    assert len(found.reason) == 500


def test_a_flood_does_not_use_up_the_rate_of_its_target() -> None:
    denials = Denials(SampleShop())
    denials.add([*(packet(SCANNER, port) for port in range(1, 5001)), packet()])
    kept = denials.recent.after(0, KEPT)
    assert len(kept) <= BURST + 1
    assert (kept[-1].source, kept[-1].number) == ("shop/web", 5001)


def test_a_flood_displaces_only_its_own_denials() -> None:
    recent = FairLog(100)
    for port in range(3):
        recent.add(denial(port=port))
    for port in range(1000):
        recent.add(denial("lab/scan", port))
    assert len(recent.after(0, 1000)) == 100
    assert [each.port for each in recent.after(0, 5)] == [0, 1, 2, 998, 999]
    assert [each.port for each in recent.after(2, 3)] == [2, 998, 999]
    assert [each.port for each in recent.after(0, 1)] == [2]


@in_netns
async def test_denied_multicast_names_each_receiver_by_its_port() -> None:
    sh("ip link add weave type bridge mcast_snooping 0; ip link set weave up")
    for name in ("sender", "web", "db"):
        sh(f"ip link add {name} up master weave type veth peer name {name}0")
        sh(f"ip link set {name}0 up")
    sh(f"ip address add {SCANNER}/24 dev sender0; ip route add {GROUP} dev sender0")
    sh("nft add table bridge t")
    sh("nft 'add chain bridge t c { type filter hook forward priority 0; }'")
    sh("""nft 'add rule bridge t c udp dport 5000 log group 7 prefix "ingress x" drop'""")
    shop = SampleShop()
    shop.ports = {"web": WEB, "db": DB}
    denials = Denials(shop)
    sh("for try in $(seq 50); do bridge link | grep -qv forwarding || break; sleep 0.1; done")
    with NflogSocket(7) as packets, socket.socket(type=socket.SOCK_DGRAM) as sender:
        sender.sendto(b"", (GROUP, 5000))
        denials.add(await packets.wait())
    assert sorted(_lines(denials)) == [
        f"UDP 5000 lab/scan ({SCANNER}) → shop/{name} ({GROUP}): ingress denied; {CLOSED}"
        for name in ("db", "web")
    ]


@pytest.mark.parametrize(
    ("cluster", "labels", "scope"),
    [
        (False, ["", "enforce", "Audit"], None),
        (False, ["", "audit"], "the namespace n1"),
        (False, ["audit", "audit"], "the namespaces n0, n1"),
        (True, ["", "audit"], "the cluster"),
        (True, ["enforce", "", "typo"], "the cluster, except the namespaces n0, n2"),
    ],
)
def test_status_says_what_is_audited(cluster: bool, labels: list[str], scope: str | None) -> None:
    namespaces = {f"n{at}": {"weft/policy": mode} if mode else {} for at, mode in enumerate(labels)}
    found = [each.text.partition(":")[0] for each in audit_warnings(Modes(cluster), namespaces)]
    assert found == ([f"audit mode is on for {scope}"] if scope else [])


@in_netns
async def test_a_pod_that_is_not_watched_is_named_by_one_request() -> None:
    with serving() as api:
        for name, phase in (("old", "Succeeded"), ("new", "Running")):
            status = {"podIP": "10.40.0.9", "phase": phase}
            api.collections[PODS].put(
                {"metadata": {"name": name, "namespace": "x"}, "status": status}
            )
        denials = Denials(
            SampleShop(), PodLookup(Api(Server.of(api.environ)), "10.32.0.0/12", IPV4_ONLY)
        )
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(denials.run)
            denials.add([packet("10.40.0.9"), packet("192.0.2.1")])
            await denials.after(1, 10)
            denials.add([packet("10.40.0.9", prefix="audit ingress x")])
            assert len(api.requests) == 1
            api.refuses = 500
            denials.add([packet("10.40.0.10")])
            await denials.after(3, 10)
            tasks.cancel_scope.cancel()
    assert [each.source for each in denials.recent.after(0, KEPT)] == ["", "x/new", "x/new", ""]
