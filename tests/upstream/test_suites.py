"""Tests that run the upstream Kubernetes test suites, each on a cluster of its own.

Their logs stay in build/upstream.
"""

from __future__ import annotations

import os
import re
import select
import socket
from collections.abc import AsyncIterator
from pathlib import Path
from xml.etree import ElementTree as ET

import anyio
import pytest

from tests.lab.kubernetes import programs, settings
from tests.lab.kubernetes.cluster import DAEMON_SET, Cluster
from tests.netns.support import netns
from tests.upstream import images
from tests.waiting import until
from weftnet.base.ip import Family

LIMIT_S = 3600
pytestmark = netns(LIMIT_S + 900)

REPORTS = programs.TREE / "build" / "upstream"
FOCUS = {
    "network": r"\[sig-network\].*(\[Conformance\]|Granular Checks|Conntrack|NoSNAT|HostPort"
    r"|Connectivity Pod Lifecycle)",
    "conformance": r"\[sig-network\].*\[Conformance\]",
    "netpol": r"\[sig-network\] Netpol",
    "dualstack": r"\[sig-network\].*IPv6DualStack",
}
#: Each suite with the mode and the families of its cluster.
RUNS = [
    ("network", "keys", "ipv4"),
    ("netpol", "keys", "ipv4"),
    ("dualstack", "keys", "both"),
    ("conformance", "keys", "ipv6"),
    ("netpol", "unencrypted", "ipv6"),
]
#: docs/internals/testing.md has the reasons.
LEFT_OUT = "SCTPConnectivity"
DNS = Path(__file__).with_name("dns.yaml").read_text(encoding="utf-8")
#: The names of dns.yaml, and whether domain_names.yaml allows them.
NAMES = {
    "exact.example": True,
    "www.exact.example": False,
    "wild.example": False,
    "www.wild.example": True,
    "latest.blog.wild.example": True,
    "my-wild.example": False,
    "alias.names.svc.cluster.local": True,
    "tcp.wild.example": True,
}


@pytest.fixture
def mode() -> str:
    return "keys"


@pytest.fixture
async def cluster(
    anyio_backend: object, tmp_path: Path, mode: str, families: str
) -> AsyncIterator[Cluster]:
    REPORTS.mkdir(exist_ok=True)
    archive = images.write(tmp_path)
    async with Cluster(2, [programs.IMAGE, archive], families) as running:
        archive.unlink()
        if mode == "unencrypted":
            await running.set_variables(WEFT_NO_PASSWORD="1")
        await running.install()
        address = settings.DNS[running.families[0]]
        await running.apply(DNS.replace(settings.DNS[Family.IPV4], f'"{address}"'))
        dns = ("--namespace=kube-system", "deployment/kube-dns")
        await running.kubectl("rollout", "status", *dns, timeout_s=180)
        yield running


async def run_suite(cluster: Cluster, name: str, *argv: str) -> int:
    """Run a program on the first host, with its output in the log ``name``; return its status."""
    done = await cluster.nodes[0].host.run(
        *("sh", "-c", 'exec "$@" >"$0" 2>&1', str(REPORTS / f"{name}.log"), *argv),
        env=programs.environment() | {"KUBECONFIG": settings.KUBECONFIG},
        check=False,
        timeout_s=LIMIT_S,
    )
    return done.returncode


@pytest.mark.parametrize(("suite", "mode", "families"), RUNS)
async def test_kubernetes(cluster: Cluster, suite: str, families: str) -> None:
    report = REPORTS / f"{suite}-{families}.xml"
    report.unlink(missing_ok=True)
    focus = os.environ.get("WEFT_FOCUS", FOCUS[suite])
    skipped = LEFT_OUT if families == "both" else f"{LEFT_OUT}|IPv6DualStack"
    status = await run_suite(
        *(cluster, report.stem, "ginkgo", "--procs=4", "--no-color", "--silence-skips"),
        *(f"--focus={focus}", f"--skip={skipped}"),
        *(f"--output-dir={REPORTS}", f"--junit-report={report.name}"),
        *(str(programs.DIRECTORY / "e2e.test"), "--", "--provider=skeleton", "--num-nodes=2"),
    )
    specs = {
        case.attrib["name"]: case.attrib["status"]
        for case in ET.parse(report).iter("testcase")
        if case.attrib["name"].startswith("[It]") and case.attrib["status"] != "skipped"
    }
    assert [name for name, result in specs.items() if result != "passed"] == []
    assert specs
    assert status == 0


async def define_cluster_policies(cluster: Cluster) -> None:
    (definition,) = (images.POLICY_MODULE / "config/crd/experimental").glob("policy.*.yaml")
    await cluster.kubectl("create", f"--filename={definition}")
    await cluster.kubectl("wait", "--for=condition=Established", f"--filename={definition}")


@pytest.mark.parametrize("families", ["ipv4", "ipv6"])
async def test_cluster_network_policy(cluster: Cluster, families: str) -> None:
    name = f"cluster-policy-{families}"
    await define_cluster_policies(cluster)
    status = await run_suite(
        *(cluster, name, "policy.test", "-test.v", "-test.run=^TestConformance$"),
        "-supported-features=ClusterNetworkPolicy,ClusterNetworkPolicyNamedPorts,"
        "ClusterNetworkPolicyEgressNodePeers",
    )
    log = (REPORTS / f"{name}.log").read_text(encoding="utf-8")
    assert re.findall(r"--- FAIL: (\S+)", log) == []
    assert re.findall(r"--- PASS: TestConformance/", log)
    assert status == 0


@pytest.mark.parametrize("families", ["ipv4"])
async def test_domain_names(cluster: Cluster) -> None:
    """The expected behaviour of NPEP-133, for which the suite has no tests.

    The names lead to the first host. It is outside of the cluster for the client on the second.
    """
    first, second = (node.host for node in cluster.nodes)
    await first.run("ip", "route", "add", "local", "198.18.0.0/24", "dev", "lo")
    await second.run("ip", "route", "add", "198.18.0.0/24", "via", first.address)
    await define_cluster_policies(cluster)
    await cluster.kubectl("set", "env", *DAEMON_SET, "POLICY_DOMAIN_MIN_TTL=1")
    await cluster.rolled_out()
    await cluster.kubectl("apply", f"--filename={Path(__file__).with_name('domain_names.yaml')}")
    await cluster.kubectl("rollout", "status", "--namespace=names", "ds/client", timeout_s=180)
    there = f"--field-selector=spec.nodeName={cluster.nodes[1].name}"
    (pod,) = (await cluster.get("pods", "--namespace=names", there))["items"]
    inside = ("exec", "--namespace=names", pod["metadata"]["name"], "--")

    async def connects(host: str) -> bool:
        """Connect without time for a second SYN; a name that is not resolved is an error."""
        options = "RES_OPTIONS=use-vc" if host.startswith("tcp.") else "RES_OPTIONS="
        target = f"TCP4:{host}:8080,connect-timeout=0.9"
        done = await cluster.ask(*inside, "env", options, "socat", "-u", "/dev/null", target)
        assert done.returncode == 0 or "timed out" in done.stderr, done.stderr
        return done.returncode == 0

    async def is_closed(address: str) -> bool:
        return not await connects(address)

    with first.call(lambda: socket.create_server(("", 8080), backlog=1024)) as server:
        await until(lambda: is_closed("198.18.0.1"), "the policy is enforced", poll_s=0.5)
        assert {name: await connects(name) for name in NAMES} == NAMES
        assert await connects("198.18.0.8")
        # half-closed connections are in use, and kube-proxy has conntrack keep them for an hour
        while select.select([server], [], [], 0)[0]:
            server.accept()[0].close()
        # no polling: each connection counts as use until conntrack has forgotten it
        await anyio.sleep(240)
        assert await is_closed("198.18.0.8")
        assert await connects("tcp.wild.example")
