"""Tests of policy enforcement with an API server and a real kernel, but without a whole node."""

from __future__ import annotations

import errno
from functools import partial

import anyio
import pytest

from tests.cluster.server import (
    CLUSTER_POLICIES,
    PODS,
    POLICIES,
)
from tests.host.firewall.kernels import lacking
from tests.host.netns_host import in_netns, ruleset, sh
from tests.policy.chance import both, mapped
from tests.policy.served import LOCAL, PolicyOnRealKernel, running, serving
from tests.waiting import until
from weftnet.base.errors import NftError
from weftnet.base.reconciler import failing_tasks
from weftnet.kube_api.reflector import Reflector
from weftnet.linux.packet_filter import nft
from weftnet.linux.packet_filter.table_watch import TableWatch
from weftnet.policy import service as module
from weftnet.policy.kernel.compiler import Compiler
from weftnet.policy.kernel.pod_index import PodIndex
from weftnet.policy.knowledge import saver, snapshot
from weftnet.policy.knowledge.pod_addresses import Attached
from weftnet.policy.service import NotEnforcedError

OTHER = "10.32.9.9"


def allows(address: str) -> bool:
    """Return whether some set in the kernel has the address."""
    return f"\t{address}" in ruleset() or f" {address}" in ruleset()


ONLY_WEB = {"ingress": [{"from": [{"podSelector": {"matchLabels": {"app": "web"}}}]}]}


@pytest.mark.slow
@in_netns
async def test_policies_from_the_api_are_enforced() -> None:
    with serving() as api:
        async with running(api) as node:
            node.pod("a", app="db")
            node.pod("b", OTHER, app="other")
            await node.service.wait_enforced()
            assert "weave_npc" not in ruleset()
            node.policy("p", podSelector={}, policyTypes=["Ingress"], **ONLY_WEB)
            await until(lambda: "10.32.0.1 : jump" in ruleset(), "it is isolated")
            assert not allows(OTHER)
            node.pod("b", OTHER, app="web")
            await until(lambda: allows(OTHER), "a label changed")
            node.pod("b", OTHER, app="none")
            await until(lambda: not allows(OTHER), "it changed back")
            api.collections[POLICIES].remove("x/p")
            await until(lambda: "weave_npc" not in ruleset(), "the policy is gone")


@pytest.mark.slow
@in_netns
async def test_announcements_apply_before_the_api_reports() -> None:
    with serving() as api:
        async with running(api) as node:
            node.pod("a", app="db")
            node.pod("b", app="web")
            node.policy("p", podSelector={}, policyTypes=["Ingress"], **ONLY_WEB)
            await until(lambda: "10.32.0.1 : jump" in ruleset(), "it is isolated")
            node.announce(Attached("", (OTHER,), "x/b", "uid-b"))
            await until(lambda: allows(OTHER), "the client is known")
            block = {"ipBlock": {"cidr": "192.0.2.1/32"}}
            node.policy("q", podSelector={}, policyTypes=["Ingress"], ingress=[{"from": [block]}])
            await until(lambda: allows("192.0.2.1"), "the block")
            assert not allows("10.32.0.8")
            node.announce(Attached("", (), "x/b", "uid-b"), "10.32.0.8")
            await until(lambda: allows("10.32.0.8"), "the same host by its other address")


@in_netns
async def test_pods_are_isolated_until_their_labels_are_known() -> None:
    with serving() as api:
        async with running(api) as node:
            selector = {"matchLabels": {"app": "db"}}
            node.policy("p", podSelector=selector, policyTypes=["Ingress"], ingress=[{}])
            await until(lambda: "pod not known yet" in ruleset(), "closed")
            node.pod("a", app="web")
            await until(lambda: "weave_npc" not in ruleset(), "the policy does not select it")


@in_netns
async def test_no_pod_starts_before_the_policies_are_known() -> None:
    with serving() as api:
        api.refuses = 403
        async with running(api) as node:
            await until(lambda: bool(node.service._cache.problem()), "the API refuses")
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(module, "ENFORCE_TIMEOUT_S", 0.3)
                with pytest.raises(
                    NotEnforcedError, match=r"not known yet: .*apply the manifest's"
                ):
                    await node.service.wait_enforced()
            (warning,) = (await node.service.view()).warnings
            assert "no pod starts" in warning.text
            api.refuses = 0
            await until(node.service.established.is_set, "the API responds")
            await node.service.wait_enforced()


@pytest.mark.slow
@in_netns
async def test_the_last_known_policies_after_a_restart() -> None:
    with serving() as api:
        async with running(api) as node:
            node.pod("a", app="db")
            node.policy("p", podSelector={}, policyTypes=["Ingress"])
            await until(lambda: "10.32.0.1 : jump" in ruleset(), "it is isolated")
        sh("nft flush ruleset")
        api.refuses = 500
        async with running(api) as node:
            await node.service.wait_enforced()
            assert "10.32.0.1 : jump" in ruleset()
            await until(lambda: bool(node.service._cache.problem()), "the API refuses")
            assert "changes of network policy do not arrive" in "".join(
                map(str, (await node.service.view()).warnings)
            )


@pytest.mark.slow
@in_netns
async def test_a_restart_changes_no_rule() -> None:
    block = {"ipBlock": {"cidr": "192.0.2.0/24"}}
    with serving() as api:
        async with running(api) as node:
            node.pod("a", app="db")
            node.pod("b", app="web")
            node.policy("p", podSelector={}, policyTypes=["Ingress"], **ONLY_WEB)
            node.policy("q", podSelector={}, policyTypes=["Ingress"], ingress=[{"from": [block]}])
            node.announce(Attached("", (OTHER,), "x/b", "uid-b"), "10.32.0.7")
            await until(lambda: all(map(allows, (OTHER, "10.32.0.7", "10.32.0.9"))), "all of it")
        before = sorted(ruleset().splitlines())
        async with running(api, own=("", [])) as node:
            await node.service.wait_enforced()
            assert sorted(ruleset().splitlines()) == before


@pytest.mark.slow
@in_netns
async def test_an_outdated_file_does_not_replace_newer_rules() -> None:
    with serving() as api:
        file = api.account.parent / snapshot.FILE
        async with running(api) as node:
            node.pod("a")
            await node.service.wait_enforced()
        outdated = file.read_bytes()
        async with running(api) as node:
            node.policy("p", podSelector={}, policyTypes=["Ingress"])
            await until(lambda: "10.32.0.1 : jump" in ruleset(), "it is isolated")
        file.write_bytes(outdated)
        async with running(api) as node:
            await node.service.next_round()
            assert node.service.rounds.tables.pods == 1


@in_netns
async def test_a_changed_policy_is_saved_without_the_usual_pause() -> None:
    with serving() as api, pytest.MonkeyPatch.context() as patch:
        patch.setattr(saver, "_PAUSE_S", 3600)
        file = api.account.parent / snapshot.FILE
        async with running(api) as node:
            await until(file.exists, "the first write")
            node.policy("p", podSelector={})
            await until(lambda: "x/p" in snapshot.load(file).policies, "the second write")


@in_netns
async def test_a_pod_waits_for_its_labels() -> None:
    with serving() as api:
        async with running(api) as node:
            node.policy("p", podSelector={}, policyTypes=["Ingress"], ingress=[{}])
            await until(lambda: "pod not known yet" in ruleset(), "closed")
            with anyio.move_on_after(0.3) as waiting:
                await node.service.wait_enforced([LOCAL])
            assert waiting.cancelled_caught
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(module, "LABELS_TIMEOUT_S", 0.01)
                await node.service.wait_enforced([LOCAL])
            node.pod("a")
            await node.service.wait_enforced([LOCAL])
            assert "pod not known yet" not in ruleset()


@pytest.mark.slow
@in_netns
async def test_a_policy_that_the_kernel_refuses_closes_only_its_own_pods() -> None:
    transact = nft.transact

    async def choosy(commands, **options) -> None:
        if "198.51.100.66" in str(commands):
            raise NftError("change", "nftables", "out of memory")
        await transact(commands, **options)

    def allow(name: str, address: str) -> None:
        peer = {"ipBlock": {"cidr": f"{address}/32"}}
        node.policy(name, podSelector={}, policyTypes=["Ingress"], ingress=[{"from": [peer]}])

    with serving() as api, pytest.MonkeyPatch.context() as patch:
        patch.setattr(nft, "transact", choosy)
        async with running(api) as node:
            node.pod("a")
            for name, last in (("one", 1), ("bad", 66), ("two", 3)):
                allow(name, f"198.51.100.{last}")
            await until(lambda: allows("198.51.100.1") and allows("198.51.100.3"), "the others")
            await node.service.wait_enforced()
            (warning,) = (await node.service.view()).warnings
            assert (warning.code, warning.subject) == (
                "policy-not-installed",
                "NetworkPolicy x/bad",
            )
            assert "out of memory" in warning.text
            allow("bad", "198.51.100.77")
            await until(lambda: allows("198.51.100.77"), "the corrected policy")
            assert not (await node.service.view()).warnings


@pytest.mark.slow
@in_netns
async def test_a_remote_pod_changes_elements_without_nft() -> None:
    egress = [{"ports": [{"port": "web"}]}]
    spec = {"containers": [{"ports": [{"name": "web", "containerPort": 8080}]}]}
    meta = {"name": "b", "namespace": "x", "labels": {"app": "web"}}
    with serving() as api:
        async with running(api) as node:
            node.pod("a")
            node.policy("p", podSelector={}, egress=egress, **ONLY_WEB)
            await until(lambda: "to itself" in ruleset(), "it is isolated")
            with pytest.MonkeyPatch.context() as patch:
                patch.delattr(nft, "transact")
                api.collections[PODS].put(
                    {"metadata": meta, "spec": spec, "status": {"podIP": OTHER}}
                )
                await until(lambda: ruleset().count(OTHER) == 3, "in both tables")
                assert f"{OTHER} . tcp . 8080" in ruleset()
                api.collections[PODS].remove("x/b")
                await until(lambda: OTHER not in ruleset(), "gone")
            assert (await node.service.view()).repairs == 0


@pytest.mark.slow
@in_netns
async def test_cluster_policies_get_a_condition() -> None:
    with serving() as api:
        policies = api.collections[CLUSTER_POLICIES]
        async with running(api) as node:
            node.pod("a")
            rule = {"action": "Deny", "from": [{"namespaces": {}}]}
            spec = {"tier": "Admin", "priority": 1, "subject": {"namespaces": {}}}
            for name, ingress in (("good", rule), ("odd", rule | {"from": [{"planets": {}}]})):
                policies.put({"metadata": {"name": name}, "spec": spec | {"ingress": [ingress]}})
            await until(lambda: all("status" in one for one in policies.objects.values()), "both")
            conditions = {
                name: one["status"]["conditions"][0] for name, one in policies.objects.items()
            }
            assert (conditions["good"]["status"], conditions["odd"]["status"]) == ("True", "False")
            assert "spec.ingress[0].from[0]" in conditions["odd"]["message"]
            written = len(policies.changes)
            await anyio.sleep(0.3)
            assert len(policies.changes) == written


@pytest.mark.slow
@in_netns
async def test_nodes_are_watched_and_saved_once_a_policy_selects_them() -> None:
    rule = {"action": "Deny", "to": [{"nodes": {}}]}
    spec = {"tier": "Admin", "priority": 1, "subject": {"namespaces": {}}, "egress": [rule]}
    with serving() as api:
        api.add_node("own", "192.0.2.9")
        async with running(api) as node:
            node.pod("a")
            await node.service.wait_enforced()
            assert not node.service._cache.snapshot().nodes
            api.collections[CLUSTER_POLICIES].put({"metadata": {"name": "c"}, "spec": spec})
            await until(lambda: "hook input" in ruleset(), "the own node is closed")
            assert allows("192.0.2.9")
            assert allows("10.32.0.9")
            api.add_node("new", "192.0.2.77")
            await until(lambda: allows("192.0.2.77"), "the new node")
        sh("nft flush ruleset")
        api.refuses = 500
        async with running(api) as node:
            await node.service.wait_enforced()
            assert allows("192.0.2.77")


@pytest.mark.slow
@in_netns
async def test_no_pod_starts_under_a_policy_that_the_kernel_cannot_enforce() -> None:
    with serving() as api, lacking("bridge", "fib") as kernel:
        async with running(api) as node:
            node.pod("a", app="db")
            node.policy("p", podSelector={"matchLabels": {"app": "web"}}, policyTypes=["Ingress"])
            await node.service.wait_enforced([LOCAL])
            await until(lambda: "weave_npc" not in ruleset(), "no policy selects the pod")
            assert (await node.service.view()).warnings == ()
            node.policy("q", podSelector={}, policyTypes=["Ingress"], **ONLY_WEB)
            await until(lambda: "10.32.0.1 : jump" in ruleset(), "the running pod is filtered")
            assert "vmap @ingress" in sh("nft list chain inet weave_npc output")
            node.pod("b", OTHER, app="web")
            await until(lambda: allows(OTHER), "its sets follow other pods")
            lacks = "lacks CONFIG_NF_TABLES_BRIDGE, CONFIG_NFT_FIB_INET"
            with pytest.raises(NotEnforcedError, match=lacks):
                await node.service.wait_enforced([LOCAL])
            (warning,) = (await node.service.view()).warnings
            assert (warning.code, lacks in warning.text) == ("policy-not-enforced", True)
            kernel.lack()
            await node.service.wait_enforced([LOCAL])
            assert "table bridge weave_npc" in ruleset()
            assert "fib saddr" in ruleset()
            assert (await node.service.view()).warnings == ()


@in_netns
async def test_a_kernel_that_cannot_log_enforces_policies() -> None:
    with serving() as api, lacking("log"):
        async with running(api) as node:
            node.pod("a")
            node.policy("p", podSelector={}, policyTypes=["Ingress"])
            await until(lambda: "10.32.0.1 : jump" in ruleset(), "it is isolated")
            await node.service.wait_enforced([LOCAL])
            (warning,) = (await node.service.view()).warnings
            assert "CONFIG_NFT_LOG" in warning.text


@in_netns
async def test_pods_are_isolated_without_br_netfilter() -> None:
    sh("ip link add weave type bridge nf_call_iptables 1; ip link set weave up")
    sh("sysctl -qw net.bridge.bridge-nf-call-iptables=0")
    with serving() as api, pytest.MonkeyPatch.context() as patch:
        patch.setattr(module, "_POLL_S", 0.1)
        async with running(api) as node:
            node.pod("a")
            node.policy("p", podSelector={}, policyTypes=["Ingress"], ingress=[{}])
            await until(lambda: "ether type != ip ether type != arp" in ruleset(), "judged")
            sh("ip link set weave type bridge nf_call_iptables 0")
            await until(lambda: "\tether type != arp" in ruleset(), "closed")
            assert "isolated" in "".join(map(str, (await node.service.view()).warnings))
            sh("ip link set weave type bridge nf_call_iptables 1")
            await until(lambda: "ether type != ip ether type != arp" in ruleset(), "judged again")


@pytest.mark.slow
@in_netns
async def test_ipv6_is_closed_until_it_passes_the_filter_and_then_follows_pods() -> None:
    sh("ip link add weave type bridge nf_call_iptables 1; ip link set weave up")
    sh("sysctl -qw net.bridge.bridge-nf-call-ip6tables=0")
    opened = "oifname . ip6 daddr @own6 accept"
    with serving() as api, pytest.MonkeyPatch.context() as patch:
        patch.setattr(module, "_POLL_S", 0.1)
        async with running(api) as node:
            node.pod("a")
            node.policy("p", podSelector={}, **ONLY_WEB)
            await until(lambda: "to itself" in ruleset(), "it is isolated")
            assert not (await node.service.view()).warnings
            dual = Attached(LOCAL.port, both(*LOCAL.addresses), LOCAL.pod, LOCAL.uid)
            node.service.set_attached([dual])
            await node.service.next_round()
            (warning,) = (await node.service.view()).warnings
            assert "bridged IPv6 packets bypass" in warning.text
            forward = partial(sh, "nft list chain bridge weave_npc forward6")
            assert opened not in forward()
            sh("ip link set weave type bridge nf_call_ip6tables 1")
            await until(lambda: opened in forward(), "IPv6 is judged")
            await node.service.next_round()
            patch.delattr(nft, "transact")
            node.pod("b", app="web")
            node.announce(Attached("", both(OTHER), "x/b", "uid-b"))
            await until(lambda: ruleset().count(mapped(OTHER)) == 2, "in both tables")


@in_netns
async def test_another_controller_is_named() -> None:
    sh("nft add table inet kube-network-policies")
    sh("nft add chain inet kube-network-policies postrouting")
    with serving() as api:
        async with running(api) as node:
            await until(lambda: bool(node.service._other_controllers.names), "it was found")
            assert "kube-network-policies enforces network policy here, too" in "".join(
                map(str, (await node.service.view()).warnings)
            )


@in_netns
async def test_cluster_policies_of_an_unknown_version_are_reported() -> None:
    with serving() as api:
        api.policy_versions = ["v1beta1"]
        async with running(api) as node:
            await node.service.wait_enforced()
            codes = [each.code for each in (await node.service.view()).warnings]
            assert "policy-version-unknown" in codes


def fail(*_: object, **__: object) -> None:
    raise MemoryError


async def codes(node: PolicyOnRealKernel) -> list[str]:
    return [each.code for each in (await node.service.view()).warnings]


@pytest.mark.slow
@in_netns
async def test_a_round_that_raises_early_is_reported_and_loses_no_change() -> None:
    await fail_a_round(PodIndex, "_enter")


@pytest.mark.slow
@in_netns
async def test_a_round_that_raises_late_is_reported_and_loses_no_change() -> None:
    await fail_a_round(Compiler, "compile")


async def fail_a_round(kind: type, method: str) -> None:
    kept = "10.32.9.8"
    with serving() as api:
        async with running(api) as node:
            node.pod("a")
            node.pod("b", OTHER, app="web")
            node.pod("c", app="web")
            node.announce(Attached("", (kept,), "x/c", "uid-c"))
            node.policy("p", podSelector={}, policyTypes=["Ingress"], **ONLY_WEB)
            node.policy("q", podSelector={}, ingress=[{"ports": [{"port": 4242}]}])
            await until(lambda: allows(OTHER) and allows(kept) and allows("4242"), "all of it")
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(kind, method, fail)
                patch.setattr(module, "ENFORCE_TIMEOUT_S", 0.2)
                node.pod("b", OTHER, app="none")
                api.collections[POLICIES].remove("x/q")
                await until(lambda: "enforce network policy" in failing_tasks(), "a round fails")
                assert await codes(node) == ["policy-not-enforced"]
                with pytest.raises(NotEnforcedError, match="MemoryError"):
                    await node.service.wait_enforced()
                assert "10.32.0.1 : jump" in ruleset()
            await until(lambda: not (allows(OTHER) or allows("4242")), "both changes are applied")
            assert allows(kept)
            await until(lambda: not failing_tasks(), "it has recovered")
            node.pod("b", OTHER, app="web")
            await until(lambda: allows(OTHER), "the new sets follow the pods")


@pytest.mark.slow
@in_netns
async def test_no_policy_is_blamed_when_nft_cannot_be_started() -> None:
    transact, attempts = nft.transact, []

    async def rarely(commands, **options) -> None:
        if "198.51.100.1" in str(commands):  # the trial without policies gets a process
            attempts.append(options)
            raise NftError("run", "nft", "Resource temporarily unavailable", errno.EAGAIN)
        await transact(commands, **options)

    with serving() as api:
        async with running(api) as node:
            node.pod("a")
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(nft, "transact", rarely)
                peer = {"ipBlock": {"cidr": "198.51.100.1/32"}}
                node.policy("p", podSelector={}, ingress=[{"from": [peer]}])
                await until(lambda: {"check": True} in attempts, "the policy is tried alone")
            await until(lambda: allows("198.51.100.1"), "the policy is installed")


@pytest.mark.slow
@in_netns
async def test_a_flush_is_repaired_after_the_watch_has_failed() -> None:
    with serving() as api:
        async with running(api) as node:
            node.pod("a")
            node.policy("p", podSelector={})
            await until(lambda: "to itself" in ruleset(), "it is isolated")
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(TableWatch, "poll", fail)
                sh("nft flush ruleset")
                await until(
                    lambda: "restore the rules of network policy" in failing_tasks(), "fails"
                )
            await until(lambda: "to itself" in ruleset(), "the rules are back")


@pytest.mark.slow
@in_netns
async def test_a_watch_that_raises_is_stale_and_loses_no_change() -> None:
    with serving() as api:
        async with running(api) as node:
            node.pod("a")
            await node.service.wait_enforced([LOCAL])
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(Reflector, "line", fail)
                node.policy("p", podSelector={})
                await until(lambda: bool(failing_tasks()), "the watch fails")
                assert await codes(node) == ["policy-stale"]
            await until(lambda: "to itself" in ruleset(), "it is isolated")
