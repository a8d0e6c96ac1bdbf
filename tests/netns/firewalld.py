"""Harness that runs the real firewalld on one lab host, with a private D-Bus."""

from __future__ import annotations

import os
import shlex
import shutil
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.waiting import until
from weftnet.lab.host import Host

_PACKAGES = Path(__file__).resolve().parents[2] / "build" / "packages"
_ROOT = _PACKAGES / "firewalld"
_MODULES = _PACKAGES / "python3-firewall" / "usr/lib/python3/dist-packages"
_PYTHON = ("env", f"PYTHONPATH={_MODULES}", "/usr/bin/python3", "-B")
#: The set-up of the tests unpacks it. Installed, it would filter this machine's own traffic.
IS_THERE = _ROOT.exists() and _MODULES.exists() and shutil.which("dbus-daemon") is not None
_BUS = """<busconfig>
  <listen>unix:path=/run/dbus/system_bus_socket</listen>
  <policy context="default">
    <allow own="*"/><allow send_destination="*"/><allow receive_sender="*"/>
  </policy>
</busconfig>
"""


@dataclass
class Firewalld:
    """An unpacked firewalld and the Python that runs it; by default, this Debian's."""

    root: Path = _ROOT
    python: tuple[str, ...] = _PYTHON
    table_owner: str = "no"

    def put_on_path(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        """Let nodes and shells find this firewalld's firewall-cmd."""
        argv = shlex.join((*self.python, f"{self.root}/usr/bin/firewall-cmd"))
        command = directory / "firewall-cmd"
        command.write_text(f'#!/bin/sh\nexec {argv} "$@"\n')
        command.chmod(0o755)
        monkeypatch.setenv("PATH", str(directory), prepend=os.pathsep)

    async def start(self, host: Host) -> None:
        """Start firewalld with its usual zone and the routers' ports open. It ends with the lab."""
        run = host.run_path.parent  # the lab's own /run
        for directory in ("dbus", "firewalld-settings"):
            (run / directory).mkdir()
        (run / "bus.conf").write_text(_BUS)
        settings = (self.root / "etc/firewalld/firewalld.conf").read_text()
        settings = settings.replace("TableOwner=yes", f"TableOwner={self.table_owner}")
        (run / "firewalld-settings/firewalld.conf").write_text(settings)
        host.spawn("dbus-daemon", "--nofork", "--config-file=/run/bus.conf")
        await until((run / "dbus/system_bus_socket").exists, "a message bus")
        daemon = host.spawn(
            *(*self.python, f"{self.root}/usr/sbin/firewalld", "--nofork", "--nopid"),
            *("--log-target=console", "--system-config=/run/firewalld-settings"),
            f"--default-config={self.root}/usr/lib/firewalld",
        )

        async def is_running() -> bool:
            assert daemon.returncode is None, daemon.describe()
            return await self.command(host, "--state", check=False) == "running"

        await until(is_running, "firewalld runs", poll_s=0.3)
        ports = [f"--add-port={each}" for each in ("6783/tcp", "6783-6784/udp")]
        await self.command(host, "--permanent", *ports)
        await self.command(host, *ports)

    async def command(self, host: Host, *words: str, check: bool = True) -> str:
        """Run firewall-cmd; return its output."""
        argv = (*self.python, f"{self.root}/usr/bin/firewall-cmd", *words)
        return (await host.run(*argv, check=check, timeout_s=60)).stdout.strip()
