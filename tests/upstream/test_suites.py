"""Upstream's suites, each on a cluster of its own. Their logs stay in build/upstream."""

from __future__ import annotations

import os
import re
from collections.abc import AsyncIterator
from pathlib import Path
from xml.etree import ElementTree as ET

import pytest

from tests.netns.support import netns
from tests.upstream import images
from weftnet.lab.kubernetes import programs, settings
from weftnet.lab.kubernetes.cluster import Cluster

LIMIT_S = 3600
pytestmark = netns(LIMIT_S + 900)

REPORTS = programs.TREE / "build" / "upstream"
FOCUS = {
    "network": r"\[sig-network\].*(\[Conformance\]|Granular Checks|Conntrack|NoSNAT|HostPort"
    r"|Connectivity Pod Lifecycle)",
    "netpol": r"\[sig-network\] Netpol",
}
#: docs/internals/testing.md has the reasons.
LEFT_OUT = r"IPv6DualStack|SCTPConnectivity"


@pytest.fixture
async def cluster(anyio_backend: object, tmp_path: Path) -> AsyncIterator[Cluster]:
    REPORTS.mkdir(exist_ok=True)
    archive = images.write(tmp_path)
    async with Cluster(2, [programs.IMAGE, archive]) as running:
        archive.unlink()
        await running.install()
        await running.kubectl("apply", f"--filename={Path(__file__).with_name('dns.yaml')}")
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


@pytest.mark.parametrize("suite", FOCUS)
async def test_kubernetes(cluster: Cluster, suite: str) -> None:
    report = REPORTS / f"{suite}.xml"
    report.unlink(missing_ok=True)
    focus = os.environ.get("WEFT_FOCUS", FOCUS[suite])
    status = await run_suite(
        *(cluster, suite, "ginkgo", "--procs=4", "--no-color", "--silence-skips"),
        *(f"--focus={focus}", f"--skip={LEFT_OUT}"),
        *(f"--output-dir={REPORTS}", f"--junit-report={report.name}"),
        *(str(programs.FOLDER / "e2e.test"), "--", "--provider=skeleton", "--num-nodes=2"),
    )
    specs = {
        case.attrib["name"]: case.attrib["status"]
        for case in ET.parse(report).iter("testcase")
        if case.attrib["name"].startswith("[It]") and case.attrib["status"] != "skipped"
    }
    assert [name for name, result in specs.items() if result != "passed"] == []
    assert specs
    assert status == 0


async def test_cluster_network_policy(cluster: Cluster) -> None:
    (definition,) = (images.POLICY_MODULE / "config/crd/experimental").glob("policy.*.yaml")
    await cluster.kubectl("create", f"--filename={definition}")
    await cluster.kubectl("wait", "--for=condition=Established", f"--filename={definition}")
    status = await run_suite(
        *(cluster, "cluster-policy", "policy.test", "-test.v", "-test.run=^TestConformance$"),
        "-supported-features=ClusterNetworkPolicy,ClusterNetworkPolicyNamedPorts,"
        "ClusterNetworkPolicyEgressNodePeers",
    )
    log = (REPORTS / "cluster-policy.log").read_text(encoding="utf-8")
    assert re.findall(r"--- FAIL: (\S+)", log) == []
    assert re.findall(r"--- PASS: TestConformance/", log)
    assert status == 0
