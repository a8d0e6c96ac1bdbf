"""Tests that each variable of Weave Net 2.8 takes effect, or the node says that it is ignored."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import typer

from tests.docs.pages import Page
from tests.tree import ROOT
from weftnet.cli import main
from weftnet.cli.commands.kube import launch_arguments
from weftnet.cli.launch.arguments import given
from weftnet.cli.legacy import variable_warnings
from weftnet.containers.runtimes import names
from weftnet.control.password import find_password
from weftnet.host.firewall.third_party import Backend
from weftnet.kube_pod.settings import KubeSettings, node_name
from weftnet.options.node import LaunchOptions

#: What the script ``weave`` of release 2.8.1 takes from its environment.
OF_THE_SCRIPT = {
    *("AWSVPC", "CHECKPOINT_DISABLE", "COVERAGE", "DNS_ADDRESS", "DNS_DOMAIN", "DOCKERHUB_USER"),
    *("DOCKER_BRIDGE", "DOCKER_BRIDGE_IP", "DOCKER_CLIENT_ARGS", "DOCKER_CLIENT_HOST"),
    *("DOCKER_HOST", "HAIRPIN_MODE", "HOST_ROOT", "ORIG_DOCKER_HOST", "PROXY_HOST"),
    *("WEAVEEXEC_DOCKER_ARGS", "WEAVE_CNI_PLUGIN_DIR", "WEAVE_CONTAINER_NAME", "WEAVE_DEBUG"),
    *("WEAVE_DOCKER_ARGS", "WEAVE_HTTP_ADDR", "WEAVE_MTU", "WEAVE_NO_BRIDGED_FASTDP"),
    *("WEAVE_NO_FASTDP", "WEAVE_PASSWORD", "WEAVE_PORT", "WEAVE_STATUS_ADDR", "WEAVE_VERSION"),
}
#: What its pod's launch.sh and init.sh take besides.
OF_THE_POD = {
    *("CONN_LIMIT", "DB_PREFIX", "EXPECT_NPC", "EXTRA_ARGS", "HOSTNAME", "INIT_CONTAINER"),
    *("IPALLOC_INIT", "IPALLOC_RANGE", "IPTABLES_BACKEND", "KUBE_PEERS", "NO_MASQ_LOCAL"),
    *("WEAVE_EXPOSE_IP", "WEAVE_METRICS_ADDR"),
}
#: Variable → a value, and the option of the node that it sets, with the result.
OPTIONS = {
    "CONN_LIMIT": ("30", "conn_limit", 30),
    "DOCKER_BRIDGE": ("br7", "docker_bridge", "br7"),
    "EXTRA_ARGS": ("--no-discovery", "no_discovery", True),
    "HOSTNAME": ("node7", "nickname", "node7"),
    "HOST_ROOT": ("/host", "host_root", "/host"),
    "IPALLOC_INIT": ("observer", "ipalloc_init", "observer"),
    "IPALLOC_RANGE": ("10.48.0.0/12", "ipalloc_range", "10.48.0.0/12"),
    "KUBE_PEERS": ("192.0.2.1\n192.0.2.2", "peers", ("192.0.2.1", "192.0.2.2")),
    "NO_MASQ_LOCAL": ("0", "no_masq_local", False),
    "WEAVE_DEBUG": ("0", "log_level", "debug"),
    "WEAVE_HTTP_ADDR": ("127.0.0.1:7000", "http_addr", "127.0.0.1:7000"),
    "WEAVE_METRICS_ADDR": ("127.0.0.1:7000", "metrics_addr", "127.0.0.1:7000"),
    "WEAVE_MTU": ("8916", "mtu", "8916"),
    "WEAVE_NO_FASTDP": ("1", "no_fastdp", True),
    "WEAVE_PORT": ("7000", "port", 7000),
    "WEAVE_STATUS_ADDR": ("127.0.0.1:7000", "status_addr", "127.0.0.1:7000"),
}
#: Variables that are no options of the node.
SETTINGS = {
    "DOCKER_HOST": "unix:///run/other.sock",
    "HAIRPIN_MODE": "false",
    "IPTABLES_BACKEND": "legacy",
    "WEAVE_CNI_PLUGIN_DIR": "/opt/other",
    "WEAVE_EXPOSE_IP": "10.32.0.7/12",
    "WEAVE_PASSWORD": "made up for this test",
}
#: These ask for what always holds: no check for updates, an init container, and enforced policies.
ALWAYS_SO = {"CHECKPOINT_DISABLE", "INIT_CONTAINER", "EXPECT_NPC"}


def parsed(name: str, environ: dict[str, str], *words: str) -> dict[str, Any]:
    command = typer.main.get_command(main.app).commands[name]
    with patch.dict(os.environ, environ, clear=True):
        return command.make_context(name, list(words)).params


def in_pod(environ: dict[str, str]) -> dict[str, Any]:
    return parsed("launch", environ, *launch_arguments(environ))


@pytest.mark.parametrize("variable", OPTIONS)
def test_a_variable_sets_its_option(variable: str) -> None:
    value, option, result = OPTIONS[variable]
    assert in_pod({variable: value})[option] == result != in_pod({})[option]
    assert in_pod({variable: ""}) == in_pod({})
    if variable in OF_THE_SCRIPT:
        assert parsed("launch", {variable: value})[option] == result


def test_the_other_settings(tmp_path: Path) -> None:
    (tmp_path / "namespace").write_text("kube-system")
    api = {"KUBERNETES_SERVICE_HOST": "127.0.0.1", "KUBERNETES_SERVICE_ACCOUNT": str(tmp_path)}
    pod = KubeSettings.of(SETTINGS | api, LaunchOptions(log_level="info", nickname="h1"))
    assert (pod.conflist.hairpin, pod.plugins) == (False, Path("/opt/other"))
    assert "10.32.0.7" in repr(pod.expose)
    host = parsed("setup-cni", SETTINGS)
    assert (host["hairpin"], str(host["plugin_dir"])) == (False, "/opt/other")
    assert Backend.of(SETTINGS) is Backend.LEGACY
    assert find_password(None, SETTINGS).value == b"made up for this test"
    with patch.dict(os.environ, SETTINGS, clear=True):
        assert next(names._docker_sockets(None)) == Path("/run/other.sock")


@pytest.mark.parametrize("value", ["true", "0", "false", "any text"])
def test_any_value_turns_the_fast_path_off(value: str) -> None:
    environ = {"WEAVE_NO_FASTDP": value}
    assert parsed("control", environ)["no_fastdp"] is True
    assert in_pod(environ)["no_fastdp"] is True
    # the service that --detach starts does not inherit the environment
    assert given(LaunchOptions(**parsed("launch", environ)))["no_fastdp"] == ["--no-fastdp"]


def test_node_name_wins_over_hostname() -> None:
    assert node_name({"HOSTNAME": "Node7"}) == "node7"
    both = {"HOSTNAME": "node7", "NODE_NAME": "node8"}
    assert node_name(both) == in_pod(both)["nickname"] == "node8"


def test_all_others_get_a_warning() -> None:
    environ = dict.fromkeys(OF_THE_SCRIPT | OF_THE_POD, "1")
    others = environ.keys() - {*OPTIONS, *SETTINGS, *ALWAYS_SO}
    for is_pod, expected in ((True, others), (False, others - OF_THE_POD)):
        assert {line.split()[0] for line in variable_warnings(environ, in_pod=is_pod)} == expected
    assert variable_warnings(dict.fromkeys(environ, ""), in_pod=True) == []


@pytest.mark.parametrize("value", ["0", "1"])
def test_only_the_option_turns_network_policy_off(value: str) -> None:
    environ = {"EXPECT_NPC": value}
    assert in_pod(environ) == in_pod({})
    assert variable_warnings(environ, in_pod=True) == []
    assert in_pod(environ | {"EXTRA_ARGS": "--expect-npc"})["expect_npc"] is True


@pytest.mark.parametrize(
    "words", ["control --static /none --kubernetes", "launch --detach --standby"]
)
def test_the_warning_reaches_the_user(words: str) -> None:
    """The options conflict, so that no node starts."""
    argv = [sys.executable, "-m", "weftnet.cli", *words.split()]
    environ = os.environ | {"WEAVE_VERSION": "2.8.1"}
    done = subprocess.run(argv, env=environ, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.stderr.count("WEAVE_VERSION has no effect") == 1


def test_the_manual_names_each() -> None:
    page = Page("reference/variables.md").text
    assert {name for name in OF_THE_SCRIPT | OF_THE_POD if f"`{name}`" not in page} == set()
