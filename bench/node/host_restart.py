"""A benchmark of lost pings and denied DNS queries while a booted host replaces its node.

docs/benchmarks/method.md describes the method.
"""

from __future__ import annotations

import json
import shutil
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from bench.figures import Figures, Rounds, at_most
from bench.system.load import add_round
from tests.lab.kubernetes.traffic import Silence
from tests.nameserver.probe import ANSWERED, Outcomes, probing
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


def run(rounds: int = ROUNDS) -> Figures:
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


def _measure_rounds(one: Machine, two: Machine, rounds: int) -> Figures:
    one.run("weft", "launch", "--detach")
    two.shell(one.run("weft", "invite"))
    addresses, resolvers = {}, {}
    for host in (one, two):
        shutil.copy(roots.package(), host.path(_PACKAGE))
        host.run("ip", "netns", "add", _CONTAINER)
        addresses[host] = host.run("weft", "attach", "--hostname", host.name, _CONTAINER).strip()
        resolvers[host] = host.run("weft", "expose").strip()
    gaps_ms: Rounds = {}
    durations_s: Rounds = {}
    denied: Rounds = {}
    for number in range(rounds):
        changed, other = (one, two) if number % 2 else (two, one)
        for name, command in (
            ("set", f"weft set --metrics-addr 127.0.0.1:{7000 + number}"),
            ("upgrade", f"dpkg --install {_PACKAGE}"),
            ("systemctl", "systemctl restart weft"),
        ):
            with _querying(changed, resolvers[changed], other.name) as outcomes:
                gap_ms, duration_s = _measure(changed, command, other, addresses[changed])
            add_round(denied, {name: sum(outcomes.denied().values())})
            add_round(gaps_ms, {name: gap_ms})
            add_round(durations_s, {name: duration_s})
    return evaluate(gaps_ms, durations_s, denied)


def evaluate(gaps_ms: Rounds, durations_s: Rounds, denied: Rounds) -> Figures:
    """Return the gap and the duration of each command, and the figures of both handovers."""
    figures = Figures()
    worse = list(map(max, gaps_ms["set"], gaps_ms["upgrade"], strict=True))
    text = "longest gap of an encrypted ping during weft set or an upgrade, the worse"
    figures.median("host_restart_gap_ms", worse, text, at_most(100), "0 ms")
    both = [sum(each) for each in zip(denied["set"], denied["upgrade"], strict=True)]
    text = "DNS queries denied during weft set and an upgrade, in all rounds"
    figures.put("host_restart_denied_queries", sum(both), text, at_most(0), "0", rounds=both)
    commands = {
        "set": "weft set",
        "upgrade": "an upgrade of the package",
        "systemctl": "systemctl restart weft",
    }
    for name, what in commands.items():
        figures.median(f"host_{name}_gap_ms", gaps_ms[name], f"the gap during {what}", form="0 ms")
    for name, what in commands.items():
        target = at_most(3) if name == "set" else None
        figures.median(f"host_{name}_s", durations_s[name], f"duration of {what}", target, "0.0 s")
    return figures


@contextmanager
def _querying(host: Machine, resolver: str, name: str) -> Iterator[Outcomes]:
    """Let a host's container query a name, which has to resolve before and after the block."""
    with probing(str(host.path("/run/netns", _CONTAINER)), resolver, name) as outcomes:
        until_sync(lambda: outcomes[ANSWERED], f"the first response for {name}")
        outcomes.clear()
        yield outcomes
        before = outcomes[ANSWERED]
        until_sync(lambda: outcomes[ANSWERED] > before, f"a further response for {name}")


def _measure(changed: Machine, command: str, other: Machine, address: str) -> tuple[float, float]:
    """Run a command on one host, while the other host's container pings ``address``.

    Return the longest time without a reply in ms, and the command's duration in s.
    """
    file = other.path(_REPLIES_FILE)

    def replies() -> int:
        return file.read_bytes().count(b"bytes from")

    file.write_bytes(b"")
    other.run(
        *("systemd-run", "--unit=ping", "--collect", f"-pStandardOutput=append:{_REPLIES_FILE}"),
        *("ip", "netns", "exec", _CONTAINER, "ping", "-nD", "-i", str(_INTERVAL_S), address),
    )
    until_sync(replies, "the first reply")
    predecessors = _pids(changed)
    begun = time.monotonic()
    changed.shell(command)
    command_s = time.monotonic() - begun
    enough = replies() + _REPLIES_AFTER
    until_sync(lambda: replies() >= enough, f"replies after {command}", poll_s=0.5)
    end_s = time.time()
    other.run("systemctl", "stop", "ping")
    if not predecessors.isdisjoint(_pids(changed)):
        raise WeftError(f"{command} has not replaced control and the router")
    _check_encrypted(changed)
    silence = Silence()
    silence.add(file.read_text(encoding="utf-8"), end_s)
    return silence.longest_s * 1e3, command_s


def _pids(host: Machine) -> set[int]:
    pids = json.loads(host.run("weft", "report"))["Pids"]
    return {pids["Control"], pids["Router"]}


def _check_encrypted(host: Machine) -> None:
    connections = json.loads(host.run("weft", "status", "connections", "--json"))
    established = [each for each in connections if each["State"] == "established"]
    if not established or not all(each["HostKey"] for each in established):
        raise WeftError(f"{host.name} has no connection that host keys encrypt: {connections}")
