"""Tests of the manifests in deploy/kubernetes, applied to a real API server."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.control.processes import ROOT
from tests.docs.pages import Page
from tests.lab.kubernetes import programs
from tests.lab.kubernetes.cluster import Cluster

pytestmark = [pytest.mark.netns, pytest.mark.anyio, pytest.mark.timeout(600)]

MANIFEST = programs.MANIFEST.read_text(encoding="utf-8")
ACCOUNT = "system:serviceaccount:kube-system:weave-net"
SECRET = "secretGenerator: [{name: weave-passwd, namespace: kube-system, files: [weave-passwd]}]\n"


async def test_every_field_is_known(cluster: Cluster) -> None:
    said = await cluster.kubectl(
        *("apply", "--dry-run=server", "--validate=strict", "--filename=-"), stdin=MANIFEST
    )
    assert said.count("(server dry run)") == MANIFEST.count("\nkind: ")


@pytest.mark.parametrize(
    ("verb", "what", "allowed"),
    [
        ("watch", "nodes", True),
        ("patch", "nodes/status", True),
        ("create", "events", True),
        ("patch", "configmaps/weave-net", True),
        ("watch", "services", True),
        ("watch", "endpointslices", True),
        ("get", "daemonsets/weave-net", True),
        ("get", "daemonsets/kube-proxy", False),
        ("patch", "nodes", False),
        ("delete", "nodes", False),
        ("get", "secrets", False),
        ("list", "configmaps", False),
        ("create", "configmaps", False),
        ("patch", "configmaps/kube-proxy", False),
        ("watch", "configmaps/weave-net-host-keys", True),
        ("patch", "configmaps/weave-net-host-keys", False),
    ],
)
async def test_the_account_may_do_what_it_needs(
    cluster: Cluster, verb: str, what: str, allowed: bool
) -> None:
    await cluster.apply(MANIFEST)
    target = ["nodes", "--subresource=status"] if what == "nodes/status" else [what]
    done = await cluster.ask(
        *("auth", "can-i", verb, *target, f"--as={ACCOUNT}", "--namespace=kube-system")
    )
    assert done.stdout.strip() == ("yes" if allowed else "no"), done.stderr


async def test_a_kustomization_of_ones_own(cluster: Cluster, tmp_path: Path) -> None:
    (kustomization,) = Page("operate/kubernetes.md").listings("yaml")
    (tmp_path / "weave-passwd").write_text("correct horse battery staple")
    (tmp_path / "kustomization.yaml").write_text(kustomization + SECRET)
    (tmp_path / "weftnet").symlink_to(ROOT)
    made = await cluster.kubectl(
        *("kustomize", "--load-restrictor=LoadRestrictionsNone", str(tmp_path))
    )
    assert "image: registry.example/weftnet:" in made
    assert "image: localhost/" not in made
    for name, users in (("weave-passwd", 1), ("weave-net-settings", 5)):
        names = re.findall(rf"[nN]ame: ({name}-\w+)\n", made)
        assert len(names) == 1 + users, "made, and named by the DaemonSet"
        assert len(set(names)) == 1
    await cluster.kubectl("apply", "--dry-run=server", "--filename=-", stdin=made)
