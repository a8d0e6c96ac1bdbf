"""The benchmark of short ``weft`` commands, against a real node at its default socket.

It runs in namespaces of its own, with an empty /run/weave, /run/netns and /var/lib/weave. In each
round, every command and ``python -c pass`` run several times. The smallest CPU time counts, because
other load on the machine hardly affects that minimum.
"""

from __future__ import annotations

import os
import resource
import statistics
import subprocess
import sys
from pathlib import Path
from typing import Final

import msgspec

from bench import environment
from bench.figures import Figures, Rounds, at_most
from bench.system.load import add_round
from weftnet.base.errors import WeftError

ROUNDS: Final = 5
_CALLS: Final = 7
_DIRECTORIES: Final = ("/run/weave", "/run/netns", "/var/lib/weave")
_COMMANDS: Final = (("version",), ("status",), ("ps",), ("attach", "c1"))


def run() -> Figures:
    """Run the whole benchmark as root.

    Raises:
        WeftError: the node did not start, or a command failed.
    """
    if os.geteuid() != 0:
        raise WeftError("namespaces cannot be made; run as root")
    done = subprocess.run(
        ["unshare", "--mount", "--net", sys.executable, "-m", __name__],
        cwd=environment.ROOT,
        capture_output=True,
        check=False,
    )
    if done.returncode != 0:
        raise WeftError(f"commands: {done.stderr.decode(errors='replace')[-300:]}")
    return evaluate(msgspec.json.decode(done.stdout, type=dict[str, list[float]]))


def evaluate(seconds: Rounds) -> Figures:
    """Return the processor time of each command as a multiple of that of "python"."""
    figures, python_s = Figures(), seconds.pop("python")
    for name, times in seconds.items():
        figures.ratio(f"weft_{name}_over_python", times, python_s)
    slowest = max(seconds.values(), key=statistics.median)
    text = f"CPU of the slowest of weft {', '.join(seconds)} ÷ python -c pass"
    figures.ratio("commands_over_python", slowest, python_s, text, at_most(10, aim=5), "0.0")
    return figures


def _measure() -> Rounds:
    for directory in _DIRECTORIES:
        Path(directory).mkdir(parents=True, exist_ok=True)
        subprocess.run(["mount", "-t", "tmpfs", "tmpfs", directory], check=True)
    subprocess.run(["ip", "netns", "add", "c1"], check=True)
    weft = str(Path(sys.executable).with_name("weft"))
    subprocess.run([weft, "launch", "--detach", "--ipalloc-init", "consensus=1"], check=True)
    try:
        subprocess.run([weft, "prime"], check=True)
        seconds: Rounds = {}
        for _ in range(ROUNDS):
            add_round(seconds, {"python": _cost(sys.executable, "-c", "pass")})
            add_round(seconds, {words[0]: _cost(weft, *words) for words in _COMMANDS})
        return seconds
    finally:
        subprocess.run([weft, "stop"], check=True)


def _cost(*argv: str) -> float:
    """Return the least processor seconds of some calls."""
    found = []
    for _ in range(_CALLS):
        before = resource.getrusage(resource.RUSAGE_CHILDREN)
        subprocess.run(argv, stdout=subprocess.DEVNULL, check=True)
        after = resource.getrusage(resource.RUSAGE_CHILDREN)
        found.append(after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime)
    return min(found)


if __name__ == "__main__":
    sys.stdout.buffer.write(msgspec.json.encode(_measure()))
