"""Tests of how ``weft kube-node`` and ``weft kube-init`` derive options from a pod's variables."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.control.processes import ROOT, weft
from weftnet.base.errors import ConfigError
from weftnet.cli.commands.kube import launch_arguments
from weftnet.cni.install import NAMES
from weftnet.kube_pod.prepare import DROP_INS


def test_defaults_on_kubernetes() -> None:
    flags = ["--no-masq-local", "--port-security"]
    assert launch_arguments({}) == ["--kubernetes", *flags, "--metrics-addr=0.0.0.0:6782"]
    assert launch_arguments({"WEAVE_METRICS_ADDR": "off"}) == ["--kubernetes", *flags]


@pytest.mark.parametrize(
    ("environ", "address"),
    [
        ({"IPALLOC_RANGE6": "fd00:32::/56"}, "[::]:6782"),
        ({"KUBERNETES_SERVICE_HOST": "fd00:96::1", "WEAVE_METRICS_ADDR": ":9000"}, "[::]:9000"),
        ({"KUBERNETES_SERVICE_HOST": "10.96.0.1", "WEAVE_METRICS_ADDR": ":9000"}, "0.0.0.0:9000"),
        ({"IPALLOC_RANGE6": "fd00:32::/56", "WEAVE_METRICS_ADDR": "0.0.0.0:9"}, "0.0.0.0:9"),
    ],
)
def test_metrics_in_the_families_of_the_cluster(environ: dict[str, str], address: str) -> None:
    assert f"--metrics-addr={address}" in launch_arguments(environ)


def test_environment_of_weaves_manifest() -> None:
    environ = {
        "NODE_NAME": "n1",
        "IPALLOC_RANGE": "10.40.0.0/16",
        "IPALLOC_INIT": "consensus=3",
        "KUBE_PEERS": "192.0.2.1 192.0.2.2",
        "EXPECT_NPC": "1",
        "NO_MASQ_LOCAL": "0",
        "PORT_SECURITY": "0",
        "CONN_LIMIT": "50",
        "WEAVE_METRICS_ADDR": "0.0.0.0:6782",
        "EXTRA_ARGS": "--log-level=debug --trusted-subnets '10.0.0.0/8,192.0.2.0/24'",
    }
    assert launch_arguments(environ) == [
        "--kubernetes",
        "--nickname=n1",
        "--conn-limit=50",
        "--ipalloc-range=10.40.0.0/16",
        "--ipalloc-init=consensus=3",
        "--metrics-addr=0.0.0.0:6782",
        "--log-level=debug",
        "--trusted-subnets",
        "10.0.0.0/8,192.0.2.0/24",
        "192.0.2.1",
        "192.0.2.2",
    ]


@pytest.mark.parametrize(
    "environ",
    [
        {"NO_MASQ_LOCAL": "perhaps"},
        {"NO_MASQ_CIDRS": "10.0.0.0/8,db.example"},
        {"NO_MASQ_CIDRS": "192.0.2.1/24"},
        {"EXTRA_ARGS": "'"},
        {"KUBE_PEERS": '"'},
    ],
)
def test_a_variable_that_cannot_be_read_is_named(environ: dict[str, str]) -> None:
    with pytest.raises(ConfigError, match=f"^{next(iter(environ))}: "):
        launch_arguments(environ)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("variable", "value"),
    [
        ("HAIRPIN_MODE", "perhaps"),
        ("ALLOWED_PEERS", "example.org"),
        ("WEAVE_EXPOSE_IP", "10.32.0.1"),
        ("CNI_EXTRA_PLUGINS", "{}"),
        ("KUBERNETES_SERVICE_HOST", ""),
    ],
)
def test_control_names_a_variable_that_it_cannot_read(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, variable: str, value: str
) -> None:
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    monkeypatch.setenv("KUBERNETES_SERVICE_PORT", "1")  # nothing listens there
    monkeypatch.setenv(variable, value)
    done = weft(
        *("control", "--kubernetes", "--host", "127.0.0.1", "--port", "1"),
        *("--control-socket", f"{tmp_path}/r.sock", "--db-prefix", f"{tmp_path}/w-"),
        *("--http-addr", "", "--ipalloc-range", "10.254.0.0/24"),
    )
    assert (done.returncode, done.stderr.splitlines()[-1].partition(": ")[2][: len(variable)]) == (
        1,
        variable,
    )


@pytest.mark.slow
@pytest.mark.root
def test_init_prepares_a_host(tmp_path: Path) -> None:
    plugins, lacking, host = (tmp_path / name for name in ("bin", "lib", "host"))
    networkd = host / "etc" / "systemd" / "network"
    networkd.mkdir(parents=True)
    lacking.mkdir()
    (lacking / "bandwidth").write_text("from the image")
    words = ["kube-init", "--plugin-dir", str(plugins), "--plugins-from", str(lacking)]
    words += ["--host-root", str(host)]
    done = weft(*words, apart=True)
    assert done.returncode == 0, done.stderr
    assert "plugin loopback is missing" in done.stderr
    assert {*NAMES, "bandwidth"} <= {path.name for path in plugins.iterdir()}
    for name in ("70-weft.link", "70-weft.network"):
        assert (networkd / name).read_bytes() == (DROP_INS / name).read_bytes()
    assert not (host / "etc" / "NetworkManager").exists()
    assert str(plugins) not in weft(*words, apart=True).stdout


def test_drop_ins_are_where_the_docs_say() -> None:
    for path in DROP_INS.iterdir():
        assert (ROOT / "deploy" / "systemd" / path.name).read_bytes() == path.read_bytes()
