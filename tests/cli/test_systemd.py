"""Tests of the units in deploy/systemd: their settings, and the commands that they run."""

from __future__ import annotations

import re
import shlex
import subprocess
from pathlib import Path
from shutil import which

import pytest
import typer

from tests.control.processes import ROOT
from weftnet.base.watchdog import HANG_SIGNAL
from weftnet.cli.main import app
from weftnet.control.password import CREDENTIAL

UNITS = ROOT / "deploy" / "systemd"
SERVICES = sorted(UNITS.glob("*.service"))


def _settings(path: Path) -> dict[str, list[str]]:
    """Key → values in order; comments and sections dropped."""
    found: dict[str, list[str]] = {}
    for line in path.read_text(encoding="ascii").splitlines():
        if match := re.fullmatch(r"([A-Za-z]+)=(.*)", line):
            found.setdefault(match[1], []).append(match[2])
        else:
            assert not line or line.startswith(("#", "[")), line
    return found


@pytest.mark.parametrize("path", SERVICES, ids=lambda path: path.name)
def test_service(path: Path) -> None:
    settings = _settings(path)
    assert settings["Type"] == ["notify"]
    assert settings["NoNewPrivileges"] == ["yes"]
    assert settings["LimitCORE"] == ["0"], "keys must not reach a core file"
    assert settings["LimitNOFILE"] == ["65536"]
    assert settings["CPUWeight"] == ["1000"], "each container has 100"
    assert (settings["WatchdogSec"], settings["WatchdogSignal"]) == (["30"], [HANG_SIGNAL.name])
    (start,) = settings["ExecStart"]
    program, verb, *options = shlex.split(start)
    assert program == "/usr/local/bin/weft"
    command = typer.main.get_command(app)
    subcommand = command.commands[verb]  # type: ignore[attr-defined]
    known = {option for parameter in subcommand.params for option in parameter.opts}
    assert {option for option in options if option.startswith("--")} <= known


@pytest.mark.parametrize("path", SERVICES, ids=lambda path: path.name)
def test_boot(path: Path) -> None:
    """Containers start after the node, and no series of quick failures is the last."""
    unit = path.read_text(encoding="ascii").partition("[Service]")[0]
    assert "StartLimitIntervalSec=0" in unit.splitlines()
    settings = _settings(path)
    assert {"podman-restart.service", "kubelet.service"} <= set(settings["Before"][0].split())
    # what weft stop has ended is not started again
    assert settings["Restart"] == ["on-failure"]
    assert int(settings["RestartSec"][0]) >= 1


@pytest.mark.slow
@pytest.mark.skipif(which("systemd-analyze") is None, reason="systemd is not installed")
def test_systemd_verifies_the_units_without_warnings(tmp_path: Path) -> None:
    for path in SERVICES:
        text = path.read_text(encoding="ascii").replace("/usr/local/bin/weft", "/bin/true")
        (tmp_path / path.name).write_text(text)
    argv = ["systemd-analyze", "verify", "--man=no", *map(str, tmp_path.iterdir())]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=60, check=False)
    if "Failed to" in done.stderr:
        pytest.skip(f"systemd-analyze does not work here: {done.stderr.strip()[-200:]}")
    assert not [line for line in done.stderr.splitlines() if "weft" in line]


def test_the_split_units_conflict_with_the_single_unit() -> None:
    assert [path.name for path in SERVICES] == [
        "weft-control.service",
        "weft-router.service",
        "weft.service",
    ]
    whole = _settings(UNITS / "weft.service")
    assert whole["Conflicts"] == ["weft-control.service weft-router.service"]
    for name in ("weft-control.service", "weft-router.service"):
        assert _settings(UNITS / name)["Conflicts"] == ["weft.service"]


@pytest.mark.parametrize("name", ["weft.service", "weft-control.service"])
def test_state_outlives_the_unit_and_no_password_is_in_it(name: str) -> None:
    settings = _settings(UNITS / name)
    assert settings["StateDirectory"] == ["weave"]
    assert settings["StateDirectoryMode"] == ["0700"]
    # its content distinguishes a stopped node from one that was never launched
    assert settings["RuntimeDirectoryPreserve"] == ["yes"]
    # host-local writes there, and systemd passes over a directory that is missing
    assert "-+/bin/mkdir -p -m 755 /var/lib/cni" in settings["ExecStartPre"]
    assert settings["ReadWritePaths"] == ["-/var/lib/cni", "-/run/docker/plugins"]
    (start,) = settings["ExecStart"]
    assert "password" not in start
    assert f"#LoadCredential={CREDENTIAL}:" in (UNITS / name).read_text(encoding="ascii")


def test_every_service_reads_the_variables() -> None:
    for name in ("weft.service", "weft-control.service", "weft-router.service"):
        assert _settings(UNITS / name)["EnvironmentFile"] == ["-/etc/weft/weft.env"]
        assert _settings(UNITS / name)["Environment"] == ["WEFT_ENV_FILE=/etc/weft/weft.env"]
        assert _settings(UNITS / name)["RestartPreventExitStatus"] == ["78"]
    router = _settings(UNITS / "weft-router.service")
    assert router["UnsetEnvironment"] == ["WEAVE_PASSWORD WEAVE_PASSWORD_OLD"]


def test_capabilities_are_minimal() -> None:
    router = _settings(UNITS / "weft-router.service")
    assert router["CapabilityBoundingSet"] == ["CAP_NET_ADMIN CAP_NET_RAW CAP_BPF CAP_PERFMON"]
    assert router["RestrictNamespaces"] == ["yes"]
    for name in ("weft.service", "weft-control.service"):
        settings = _settings(UNITS / name)
        # what it may not do itself, and does not fail without
        assert settings["ExecStartPre"][0].startswith("-+")
        assert "modprobe br_netfilter" in settings["ExecStartPre"][0]
        (capabilities,) = settings["CapabilityBoundingSet"]
        # containers are entered, the host's packet filter is written, and DNS is on port 53
        assert (
            capabilities
            == "CAP_NET_ADMIN CAP_NET_BIND_SERVICE CAP_NET_RAW CAP_SYS_ADMIN CAP_SYS_PTRACE"
        )
        assert settings["RestrictNamespaces"] == ["net"]
        assert "ProtectKernelTunables" not in settings, "/proc/sys/net is written"
        assert "AF_NETLINK" in settings["RestrictAddressFamilies"][0].split()
    for name in ("weft.service", "weft-router.service"):
        assert _settings(UNITS / name)["DeviceAllow"] == ["/dev/net/tun rw"]


@pytest.mark.parametrize(
    ("name", "key", "value"),
    [
        ("70-weft.link", "OriginalName", "weave vethwe*"),
        ("70-weft.link", "MACAddressPolicy", "none"),
        ("70-weft.network", "Name", "weave vethwe*"),
        ("70-weft.network", "Unmanaged", "yes"),
    ],
)
def test_drop_ins(name: str, key: str, value: str) -> None:
    assert _settings(UNITS / name)[key] == [value]


def test_networkmanager() -> None:
    text = (UNITS / "70-weft-networkmanager.conf").read_text(encoding="ascii")
    assert "match-device=interface-name:weave;interface-name:vethwe*\nmanaged=0\n" in text
