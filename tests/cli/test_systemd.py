"""Tests of the files in deploy/systemd: their settings, and the commands that the unit runs."""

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
SERVICE = UNITS / "weft.service"


def _settings(path: Path) -> dict[str, list[str]]:
    """Key → values in order; comments and sections dropped."""
    found: dict[str, list[str]] = {}
    for line in path.read_text(encoding="ascii").splitlines():
        if match := re.fullmatch(r"([A-Za-z]+)=(.*)", line):
            found.setdefault(match[1], []).append(match[2])
        else:
            assert not line or line.startswith(("#", "[")), line
    return found


def test_service() -> None:
    settings = _settings(SERVICE)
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


def test_boot() -> None:
    """Containers start after the node, and no series of quick failures is the last."""
    unit = SERVICE.read_text(encoding="ascii").partition("[Service]")[0]
    assert "StartLimitIntervalSec=0" in unit.splitlines()
    settings = _settings(SERVICE)
    assert {"podman-restart.service", "kubelet.service"} <= set(settings["Before"][0].split())
    # what weft stop has ended is not started again
    assert settings["Restart"] == ["on-failure"]
    assert int(settings["RestartSec"][0]) >= 1


@pytest.mark.slow
@pytest.mark.skipif(which("systemd-analyze") is None, reason="systemd is not installed")
def test_systemd_verifies_the_unit_without_warnings(tmp_path: Path) -> None:
    text = SERVICE.read_text(encoding="ascii").replace("/usr/local/bin/weft", "/bin/true")
    (tmp_path / SERVICE.name).write_text(text)
    argv = ["systemd-analyze", "verify", "--man=no", *map(str, tmp_path.iterdir())]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=60, check=False)
    if "Failed to" in done.stderr:
        pytest.skip(f"systemd-analyze does not work here: {done.stderr.strip()[-200:]}")
    assert not [line for line in done.stderr.splitlines() if "weft" in line]


def test_state_outlives_the_unit_and_no_password_is_in_it() -> None:
    settings = _settings(SERVICE)
    assert settings["StateDirectory"] == ["weave"]
    assert settings["StateDirectoryMode"] == ["0700"]
    # its content distinguishes a stopped node from one that was never launched
    assert settings["RuntimeDirectoryPreserve"] == ["yes"]
    # host-local writes there, and systemd passes over a directory that is missing
    assert "-+/bin/mkdir -p -m 755 /var/lib/cni" in settings["ExecStartPre"]
    assert settings["ReadWritePaths"] == ["-/etc/weft", "-/var/lib/cni", "-/run/docker/plugins"]
    (start,) = settings["ExecStart"]
    assert "password" not in start
    assert f"#LoadCredential={CREDENTIAL}:" in SERVICE.read_text(encoding="ascii")


def test_only_the_node_reads_the_variables() -> None:
    settings = _settings(SERVICE)
    assert "EnvironmentFile" not in settings
    assert settings["Environment"] == ["WEFT_ENV_FILE=/etc/weft/weft.env"]
    assert settings["RestartPreventExitStatus"] == ["78"]


def test_capabilities_are_minimal() -> None:
    settings = _settings(SERVICE)
    # what it may not do itself, and does not fail without
    assert settings["ExecStartPre"][0].startswith("-+")
    assert "modprobe br_netfilter" in settings["ExecStartPre"][0]
    assert settings["CapabilityBoundingSet"][0].split() == [
        "CAP_DAC_READ_SEARCH",  # weft.env may belong to another user
        "CAP_NET_ADMIN",
        "CAP_NET_BIND_SERVICE",  # DNS is on port 53
        "CAP_NET_RAW",
        "CAP_SYS_ADMIN",  # containers are entered
        "CAP_SYS_PTRACE",
    ]
    assert settings["RestrictNamespaces"] == ["net"]
    assert "ProtectKernelTunables" not in settings, "/proc/sys/net is written"
    assert "AF_NETLINK" in settings["RestrictAddressFamilies"][0].split()
    assert settings["DeviceAllow"] == ["/dev/net/tun rw"]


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
