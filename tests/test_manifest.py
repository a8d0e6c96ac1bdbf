"""Tests of the Kubernetes manifest and its privileges on a host. tests/kubernetes applies it."""

from __future__ import annotations

import re

import typer
import yaml

from tests.tree import ROOT
from weftnet.base.version import VERSION
from weftnet.cli.main import app

MANIFEST = (ROOT / "deploy" / "kubernetes" / "weave-net.yaml").read_text(encoding="utf-8")
WEB = (ROOT / "tests" / "lab" / "kubernetes" / "web.yaml").read_text(encoding="utf-8")


def test_the_image_is_the_one_that_is_built() -> None:
    images = set(re.findall(r"image: (\S+)", MANIFEST + WEB))
    assert images == {f"localhost/weftnet:{VERSION}"}


def test_the_pods_run_commands_of_ours() -> None:
    commands = re.findall(r"args: \[([\w-]+)", MANIFEST)
    assert len(commands) == 3
    assert set(commands) <= set(typer.main.get_command(app).commands)  # type: ignore[attr-defined]


def test_no_container_is_privileged_or_sees_the_whole_host() -> None:
    sets = [each for each in yaml.safe_load_all(MANIFEST) if each["kind"] == "DaemonSet"]
    assert sets
    for pod in (each["spec"]["template"]["spec"] for each in sets):
        for container in (*pod["containers"], *pod.get("initContainers", ())):
            rights = container["securityContext"]
            assert not rights.get("privileged")
            assert rights["readOnlyRootFilesystem"]
            assert rights["capabilities"]["drop"] == ["ALL"]
        paths = {each["hostPath"]["path"] for each in pod.get("volumes", ()) if "hostPath" in each}
        assert not paths & {"/", "/etc", "/proc", "/var", "/var/lib", "/opt", "/sys", "/dev"}
