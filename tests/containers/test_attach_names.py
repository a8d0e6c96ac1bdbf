"""Tests of ``weft detach`` and ``weft ps`` with names of running, stopped or removed containers."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.cli.daemon import Daemon, attach
from tests.containers.runtimes.fake_docker import docker_at
from tests.containers.wires import make_bridge, new_netns
from tests.native.namespace import in_new_netns
from weftnet.containers.runtimes import names as containers


@pytest.mark.slow
@in_new_netns
@pytest.mark.timeout(120)
def test_names_of_what_is_attached(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("PODMAN_SOCKET", "DOCKER_SOCKET", "NAMED"):
        monkeypatch.setattr(containers, name, tmp_path / name.lower())
    monkeypatch.setattr(containers, "CRI_SOCKETS", ())
    monkeypatch.delenv(containers.CRI_VARIABLE, raising=False)
    docker = {"web": {"Id": "d0c4e4", "State": {"Pid": 0}}}
    make_bridge("weave")
    with (
        new_netns() as one,
        new_netns() as two,
        new_netns() as three,
        Daemon(tmp_path, "--ipalloc-range", "") as node,
    ):
        monkeypatch.setenv("PATH", str(tmp_path))  # no podman
        # a pod, its successor of the same name, and a container of Docker's that has stopped since
        attach(node, "a11", one, "10.2.1.1/24", "default/web")
        attach(node, "a22", two, "10.2.1.2/24", "default/web")
        attach(node, "d0c4e4", three, "10.2.1.3/24", "")
        assert [row.split()[0] for row in node.says("ps", "a").splitlines()] == ["a11", "a22"]
        for command in ("ps", "detach"):
            for name in ("nobody", "0a1"):
                assert node.hints(command, name) == ("", f"weft: not attached here: {name}")
        assert "not known here" in node.refuses("detach", "default/nobody")
        for command in ("detach", "ps"):
            assert "2 attached containers" in node.refuses(command, "default/web")
            assert "2 attached containers" in node.refuses(command, "web")
        for name in ("", "a/../b"):
            assert "container id" in node.refuses("detach", name)
        with docker_at(tmp_path / "docker_socket", docker):
            assert "not running" in node.refuses("attach", "web")
            (row,) = json.loads(node.says("ps", "--json", "web"))
            assert row["Container"] == "d0c4e4"
            node.says("detach", "--all", "web")
        node.says("detach", "--all", "a11")
        for name in ("web", "default/web"):
            (row,) = json.loads(node.says("ps", "--json", name))
            assert row["Container"] == "a22"
        node.says("detach", "--all", "web")
        said, hint = node.hints("ps", "web", "weave:expose")
        assert (said.split()[0], hint) == ("weave:expose", "weft: not attached here: web")
        assert node.says("audit") == "nothing is left over\n"
