"""The definitions of the test suites, and of the tiers (make targets) that group them.

docs/internals/testing.md describes both.
"""

from __future__ import annotations

import os
import sys
from dataclasses import dataclass, replace
from typing import Final

from tests.tree import ROOT


@dataclass(frozen=True, slots=True)
class Suite:
    """A command whose exit status says whether its tests passed."""

    name: str
    command: tuple[str, ...]
    needs_root: bool = False
    #: Whether the command is pytest itself, so that it takes the options for coverage.
    coverable: bool = False
    #: Whether its pytest may find no test to run.
    may_be_empty: bool = False


#: Suites that run side by side. The output of the first shows at once, that of others at their end.
Stage = tuple[Suite, ...]

_PYTEST: Final = (sys.executable, "-m", "pytest", "-q", "--durations=10")
_MAKE: Final = ("make", "--no-print-directory")
_CORES: Final = len(os.sched_getaffinity(0))


#: Root's tests here start whole nodes, runtimes or labs. The quickest come last, so that no
#: worker waits long for another at the end.
SYSTEM_DIRECTORIES: Final = (
    "tests/bench",
    "tests/runtimes",
    "tests/faults",
    "tests/netns",
    "tests/lab",
)
#: The tests of the benchmarks, the fuzz seeds, and the tests that need Helm and Prometheus.
SLOW_DIRECTORIES: Final = ("tests/bench/", "tests/fuzz/", "tests/monitoring/")


def _pytest(name: str, markers: str, workers: int, *paths: str, needs_root: bool = True) -> Suite:
    scheduler = "loadgroup" if needs_root else "worksteal"
    parallel = ("-n", str(workers), "--dist", scheduler) if workers > 1 else ()
    command = (*_PYTEST, "-m", markers, *parallel)
    if markers.startswith("system"):  # its time goes to other processes, which are not traced
        return Suite(name, (*command, *(paths or SYSTEM_DIRECTORIES)), needs_root)
    return Suite(name, command, needs_root, coverable=True)


def _suite(name: str, *pytest_args: str) -> Suite:
    """Return a suite of ``make test SUITE=``, which does its own set-up."""
    return Suite(name, ("tools/suite.sh", name, *pytest_args), needs_root=True)


def _idle(suite: Suite) -> Suite:
    """Give a suite without tight time limits only the CPU time that others leave."""
    timeout = ("env", "PYTEST_TIMEOUT=900")  # its tests stand still while the cores are busy
    return replace(suite, command=(*timeout, "chrt", "--idle", "0", *suite.command))


def _unprivileged(suite: Suite) -> Suite:
    """Let a test that lacks the marker ``root`` fail for root too, and not change the machine."""
    if os.geteuid() != 0:
        return suite
    drop = ("setpriv", "--inh-caps=-all", "--bounding-set=-net_admin,-net_raw,-sys_admin")
    return replace(suite, command=(*drop, *suite.command))


# More workers than cores, since tests also wait: for processes, and for timers.
_SOME_WAIT: Final = min(_CORES + 1, 8)
_MOST_WAIT: Final = min(2 * _CORES + 1, 8)

_LINT: Final[Stage] = (Suite("lint", ("tools/lint.sh",)), Suite("docs", (*_MAKE, "docs")))
_COLLECT: Final = Suite("collect", (sys.executable, "-m", "tests.tiers.compile"))
_UNIT: Final = _unprivileged(
    _pytest("unit", "not root and not slow", min(_CORES, 8), needs_root=False)
)
_SLOW: Final = _unprivileged(_pytest("slow", "not root and slow", _SOME_WAIT, needs_root=False))
_IN_CI: Final = "system and not smoke and not daily and not alone"
_WITH_C_CODE: Final = ("tests/native", "tests/crypto", "tests/capture", "tests/router")
#: The Kubernetes tests that start a cluster of their own. The suite "kubernetes" does their set-up.
_MIGRATIONS: Final = Suite(
    "migrations", (*_PYTEST, "-m", "not alone and not daily", "tests/kubernetes"), needs_root=True
)
QUICK: Final[tuple[Stage, ...]] = (
    (_COLLECT,),
    (_pytest("root", "root and not system and not slow or smoke and not alone", _SOME_WAIT), _UNIT),
)
CI: Final[tuple[Stage, ...]] = (
    _LINT,
    (_SLOW, _pytest("root-slow", "root and not system and slow", min(_CORES, 8))),
    (
        _pytest("system", _IN_CI, _MOST_WAIT),
        _idle(Suite("image", (*_MAKE, "image"), needs_root=True)),
    ),
    (_pytest("system-alone", "system and alone and not daily", 1),),
    # These two have tests of timing and loss, which fail next to another suite or a second cluster.
    (Suite("sanitizers", ("tools/sanitize.sh", *_WITH_C_CODE)),),
    (_suite("kubernetes", "-m", "alone and not daily", "tests/kubernetes"),),
    (_suite("package", "-m", "not daily", "tests/systemd"), _MIGRATIONS),
)

#: The subjects of ``make test-daily``, with the directories of their system tests.
_DIRECTORIES: Final = {
    path.name: str(path.relative_to(ROOT))
    for top in SYSTEM_DIRECTORIES
    for path in ((ROOT / top).iterdir() if top == "tests/netns" else [ROOT / top])
    if any(path.glob("test_*.py"))
}
#: The further daily suites, by subject.
_FURTHER: Final = {
    "datapath": Suite("sanitized-sim", ("tools/sanitize.sh", "tests/sim/router")),
    "kubernetes": replace(
        _suite("kubernetes", "-m", "daily", "tests/kubernetes"), name="daily-kube"
    ),
    # whole, since tests that share booted hosts build on each other
    "package": replace(_suite("package"), name="daily-package"),
}
SUBJECTS: Final = sorted({*_DIRECTORIES, *_FURTHER})


def daily(*subjects: str) -> tuple[Stage, ...]:
    """Return the stages with the daily tests of some subjects."""
    paths = [path for name, path in _DIRECTORIES.items() if name in subjects]
    system = (
        _pytest("daily", "system and daily and not alone", _MOST_WAIT, *paths),
        _pytest("daily-alone", "system and daily and alone", 1, *paths),
    )
    return (
        *((replace(each, may_be_empty=True),) for each in system if paths),
        *((suite,) for name, suite in _FURTHER.items() if name in subjects),
    )


DAILY: Final = daily(*SUBJECTS)
#: Emulated kernels have timers too, so nothing runs beside them.
BEFORE_RELEASE: Final[tuple[Stage, ...]] = (
    (_suite("delivery"), _idle(_suite("arm64")), _idle(Suite("fuzz", ("tools/fuzz.sh",)))),
    (_suite("versions"),),
    (_suite("chaos"),),
    (_suite("kernel"),),
    (_suite("vm"),),
)
SYSTEM: Final[tuple[Stage, ...]] = (
    (_pytest("system", "system and not alone", _MOST_WAIT),),
    (_pytest("system-alone", "system and alone", 1),),
)

TIERS: Final = {
    "check": (_LINT, (_COLLECT,), (_UNIT,), (_SLOW,)),
    "test": QUICK,
    "ci": CI,
    "daily": DAILY,
    "system": SYSTEM,
    "all": (*QUICK, *CI, *DAILY, *BEFORE_RELEASE),
}
