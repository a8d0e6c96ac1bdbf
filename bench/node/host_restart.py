"""A benchmark of the longest gap in an encrypted ping while a booted host replaces its node.

docs/benchmarks/method.md describes the method.
"""

from __future__ import annotations

import json
import shutil
import tempfile
import time
from pathlib import Path
from typing import Final

import msgspec

from tests.lab.kubernetes.traffic import Silence
from tests.systemd import roots
from tests.systemd.machine import Machine, Switch
from tests.waiting import until_sync
from weftnet.base.errors import WeftError

ROUNDS: Final = 5
_INTERVAL_S: Final = 0.002
#: The replies that have to arrive after a command has returned, since a gap may come late.
_REPLIES_AFTER: Final = 1500
_REPLIES_FILE: Final = "/run/replies"
_PACKAGE: Final = "/srv/weftnet.deb"
_CONTAINER: Final = "c1"


class Restart(msgspec.Struct):
    """One replacement of a node: the longest time without a reply, and the command's duration."""

    gap_ms: float
    command_s: float


class HostRestartResult(msgspec.Struct):
    """The rounds of ``weft set``, of an upgrade, and of ``systemctl restart`` as the reference."""

    by_set: list[Restart]
    by_upgrade: list[Restart]
    by_systemctl: list[Restart]


def run(rounds: int = ROUNDS) -> HostRestartResult:
    """Boot two hosts with the package, and replace their nodes in turns.

    Raises:
        WeftError: the hosts cannot boot, a command fails, or the traffic does not return.
    """
    if lacking := [name for name in ("debootstrap", "systemd-nspawn") if not shutil.which(name)]:
        raise WeftError(f"{', '.join(lacking)} not found; run tools/setup.sh bench")
    try:
        lower = roots.installed(roots.OLDER)
        with (
            tempfile.TemporaryDirectory() as directory,
            Switch() as switch,
            Machine("h1", "192.0.2.1", lower, Path(directory), switch) as one,
            Machine("h2", "192.0.2.2", lower, Path(directory), switch) as two,
        ):
            return _measure_rounds(one, two, rounds)
    except AssertionError as err:  # as the hosts of the tests report a failure
        raise WeftError(str(err)) from err


def _measure_rounds(one: Machine, two: Machine, rounds: int) -> HostRestartResult:
    one.run("weft", "launch", "--detach")
    two.shell(one.run("weft", "invite"))
    addresses = {}
    for host in (one, two):
        shutil.copy(roots.package(), host.path(_PACKAGE))
        host.run("ip", "netns", "add", _CONTAINER)
        addresses[host] = host.run("weft", "attach", _CONTAINER).strip()
    result = HostRestartResult([], [], [])
    for number in range(rounds):
        changed, other = (one, two) if number % 2 else (two, one)
        for restarts, command in (
            (result.by_set, f"weft set --metrics-addr 127.0.0.1:{7000 + number}"),
            (result.by_upgrade, f"dpkg --install {_PACKAGE}"),
            (result.by_systemctl, "systemctl restart weft"),
        ):
            restarts.append(_measure(changed, command, other, addresses[changed]))
    return result


def _measure(changed: Machine, command: str, other: Machine, address: str) -> Restart:
    """Run a command on one host, while the other host's container pings ``address``."""
    file = other.path(_REPLIES_FILE)

    def replies() -> int:
        return file.read_bytes().count(b"bytes from")

    file.write_bytes(b"")
    other.run(
        *("systemd-run", "--unit=ping", "--collect", f"-pStandardOutput=append:{_REPLIES_FILE}"),
        *("ip", "netns", "exec", _CONTAINER, "ping", "-nD", "-i", str(_INTERVAL_S), address),
    )
    until_sync(replies, "the first reply")
    predecessor = _main_pid(changed)
    begun = time.monotonic()
    changed.shell(command)
    command_s = time.monotonic() - begun
    enough = replies() + _REPLIES_AFTER
    until_sync(lambda: replies() >= enough, f"replies after {command}", poll_s=0.5)
    end_s = time.time()
    other.run("systemctl", "stop", "ping")
    if _main_pid(changed) in (predecessor, 0):
        raise WeftError(f"{command} has not replaced the node of weft.service")
    _check_encrypted(changed)
    silence = Silence()
    silence.add(file.read_text(encoding="utf-8"), end_s)
    return Restart(silence.longest_s * 1e3, command_s)


def _main_pid(host: Machine) -> int:
    return int(host.run("systemctl", "show", "--value", "--property=MainPID", "weft"))


def _check_encrypted(host: Machine) -> None:
    connections = json.loads(host.run("weft", "status", "connections", "--json"))
    established = [each for each in connections if each["State"] == "established"]
    if not established or not all(each["HostKey"] for each in established):
        raise WeftError(f"{host.name} has no connection that host keys encrypt: {connections}")
