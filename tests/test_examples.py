"""Each file of examples/ is accepted by what it is for."""

from __future__ import annotations

import json
import re
import shlex
from pathlib import Path

import pytest

from tests.control.processes import weft
from tests.tree import ROOT
from weftnet.cni.config import parse_base, parse_weave_ipam, parse_weave_net
from weftnet.cni.hostlocal.config import parse_host_local
from weftnet.control.membership.peers_file import read_file

DIRECTORY = ROOT / "examples"
MANIFEST = (ROOT / "deploy" / "kubernetes" / "weave-net.yaml").read_text(encoding="utf-8")


def test_peers_file() -> None:
    table = read_file(DIRECTORY / "peers.toml")
    assert [peer.nick for peer in table.peers] == ["host1", "host2", "host3"]
    assert len(table.links or ()) == 2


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
    assert len(names) == 3
    assert all(name in MANIFEST for name in names)
