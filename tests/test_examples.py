"""Tests that each file in examples/ is accepted by the program that it is written for."""

from __future__ import annotations

import json
import re
import shlex
import subprocess
from pathlib import Path

import pytest
import yaml

from tests.control.processes import weft
from tests.docs.pages import Page
from tests.tree import ROOT
from weftnet.cni.config import parse_base, parse_weave_ipam, parse_weave_net
from weftnet.cni.hostlocal.config import parse_host_local
from weftnet.control.membership.peers_file import read_file

DIRECTORY = ROOT / "examples"
MANIFEST = (ROOT / "deploy" / "kubernetes" / "weave-net.yaml").read_text(encoding="utf-8")


def test_peers_file() -> None:
    table = read_file(DIRECTORY / "peers.toml")
    assert [peer.nick for peer in table.hosts] == ["host1", "host2", "host3"]
    assert len(table.links) == 2


def test_arguments_of_the_unit() -> None:
    (text,) = re.findall(r'^WEFT_ARGS="(.*)"$', (DIRECTORY / "weft.env").read_text(), re.MULTILINE)
    done = weft("launch", *shlex.split(text), "--version")
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.parametrize("path", sorted(DIRECTORY.glob("*.conflist")), ids=lambda path: path.stem)
def test_networks(path: Path) -> None:
    found = json.loads(path.read_text(encoding="utf-8"))
    (plugin,) = found["plugins"]
    config = {"cniVersion": found["cniVersion"], "name": found["name"], **plugin}
    base = parse_base(json.dumps(config).encode())
    parse_weave_net(base, {})
    if base.ipam_type == "host-local":
        parse_host_local(base, {})
    else:
        assert parse_weave_ipam(base, {}).subnet is not None


def test_kustomization() -> None:
    """tests/kubernetes applies such a one; here are the names that it relies on."""
    text = (DIRECTORY / "kubernetes" / "kustomization.yaml").read_text(encoding="utf-8")
    (base,) = re.findall(r"^resources:\n- (\S+)$", text, re.MULTILINE)
    assert (DIRECTORY / "kubernetes" / base / "kustomization.yaml").is_file()
    names = re.findall(r"^- name: (\S+)$", text, re.MULTILINE)
    assert len(names) == 2
    assert all(name in MANIFEST for name in names)


def test_the_example_names_both_drivers() -> None:
    """Without the IPAM driver, the node replaces a network behind Compose's back."""
    networks = yaml.safe_load((DIRECTORY / "compose/compose.yaml").read_text())["networks"]
    assert {(one["driver"], one["ipam"]["driver"]) for one in networks.values()} == {("weave",) * 2}


def test_the_override_needs_no_replacement_of_the_network() -> None:
    """Compose connects running containers to a new network at once."""
    override = yaml.safe_load((ROOT / "deploy/compose/compose.yaml").read_text())
    assert override == {"networks": {"default": {"driver": "weave", "ipam": {"driver": "weave"}}}}


def test_a_node_as_a_container_outweighs_the_others() -> None:
    """Under cgroup v2 they have the weight 100, and runc before 1.3.2 converts shares linearly."""
    service = yaml.safe_load((ROOT / "deploy/docker/compose.yaml").read_text())["services"]["weft"]
    weight = 1 + (service["cpu_shares"] - 2) * 9999 // 262142  # from 2..262144 to 1..10000
    assert weight > 3 * 100
    (command,) = Page("start/install.md", "A node as a container").listings("sh")
    assert f"--cpu-shares={service['cpu_shares']}" in command.split()


@pytest.mark.parametrize(
    ("arguments", "has_file", "has_password"),
    [
        ("", False, True),
        ("192.0.2.1", False, True),
        ("--join weft1a", False, False),
        ("--mtu 1400 --join=weft1a", False, False),
        ("--join weft1a", True, True),
    ],
)
def test_only_a_token_replaces_the_password_of_a_node_under_compose(
    tmp_path: Path, arguments: str, has_file: bool, has_password: bool
) -> None:
    service = yaml.safe_load((ROOT / "deploy/docker/compose.yaml").read_text())["services"]["weft"]
    *shell, script = service["entrypoint"]
    password = tmp_path / "password"
    if has_file:
        password.touch()
    script = script.replace("$$", "$").replace("/host/etc/weft/password", str(password))
    words = service["command"].replace("${WEFT_ARGS:-}", arguments).split()
    argv = [*shell, script.replace("exec weft", "echo"), *words]
    option = ["--password-file=/etc/weft/password"] * has_password
    expected = ["docker-node", *option, *arguments.split()]
    assert subprocess.check_output(argv, text=True).split() == expected
