"""Tests of Weftnet on portable builds of the oldest and the newest supported Python.

The dependencies are in their newest versions.
"""

from __future__ import annotations

import ast
import functools
import json
import os
import shutil
import subprocess
from pathlib import Path

import anyio
import pytest

from tests.tree import GIT, METADATA, ROOT, tracked
from tests.versions.programs import conda_prefix
from tests.waiting import until
from weftnet.lab.host import weft_argv
from weftnet.lab.lab import Lab

pytestmark = pytest.mark.timeout(900)  # pip compiles the dependencies that have no wheel yet

SPECS = {
    "oldest": f"python={METADATA['project']['requires-python'].removeprefix('>=')}",
    "newest": "python>=3.15",
}
#: The modules whose content depends on the headers and libraries that Python was built with.
BUILD_DEPENDENT = {
    *("ctypes", "errno", "fcntl", "grp", "hashlib", "mmap", "os", "pwd", "resource", "select"),
    *("signal", "socket", "sqlite3", "ssl", "termios", "time", "zlib"),
}
#: Prints those of its arguments that this Python lacks.
PRINT_MISSING = """
import pkgutil, sys
for name in sys.argv[1:]:
    try:
        pkgutil.resolve_name(name)
    except (AttributeError, ImportError):
        print(name)
"""


def environment() -> dict[str, str]:
    """Return an environment in which Python does not find this checkout."""
    return {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}


def run(*argv: str | Path) -> str:
    env = environment()
    done = subprocess.run(argv, cwd="/", env=env, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture(
    scope="module",
    params=[pytest.param(end, marks=pytest.mark.xdist_group(f"python-{end}")) for end in SPECS],
)
def python(request: pytest.FixtureRequest) -> Path:
    return conda_prefix(f"python-{request.param}", SPECS[request.param]) / "bin/python"


@pytest.fixture
def weft(python: Path, tmp_path_factory: pytest.TempPathFactory) -> str:
    return install(python, tmp_path_factory.getbasetemp() / python.parents[1].name)


@functools.cache  # a fixture of the module would install anew whenever the tests change Python
def install(python: Path, directory: Path) -> str:
    """Install a copy of the source by pip, which builds in place, and return the command."""
    source, prefix = directory / "source", directory / "environment"
    for path in filter(Path.is_file, tracked()):
        copy = source / path.relative_to(ROOT)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(path, copy)
    run(python, "-m", "venv", prefix)
    run(prefix / "bin/pip", "install", "--no-compile", source)
    return str(prefix / "bin/weft")


@pytest.fixture(scope="module")
def used_names() -> set[str]:
    """Return what product, tests and tools use of the build-dependent modules."""
    found = set()
    for path in tracked("*.py"):
        imported, attributes = set(), set()
        for node in ast.walk(ast.parse(path.read_bytes())):
            match node:
                case ast.Import(names):
                    imported |= {alias.name for alias in names} & BUILD_DEPENDENT
                case ast.ImportFrom(module, names) if module in BUILD_DEPENDENT:
                    found |= {f"{module}.{alias.name}" for alias in names}
                case ast.Attribute(ast.Name(module), name) if not name.startswith("_"):
                    attributes.add((module, name))
        found |= {f"{module}.{name}" for module, name in attributes if module in imported}
    return found


def test_the_standard_library_has_all_that_is_used(python: Path, used_names: set[str]) -> None:
    assert {"os.eventfd", "socket.TCP_USER_TIMEOUT"} <= used_names
    missing = run(python, "-c", PRINT_MISSING, *sorted(used_names), "os.no_such_call")
    assert missing.split() == ["os.no_such_call"]


@pytest.mark.netns
@pytest.mark.anyio
async def test_detached_nodes_forward_and_stop(weft: str) -> None:
    async with Lab(2) as lab:
        for host in lab.hosts:
            await host.run("mount", "-t", "tmpfs", "tmpfs", "/var/log")  # for the node's log
            words = host.launch_argv(peers=lab.targets(host))[len(weft_argv()) :]
            words += ["--no-password", "--detach"]
            await host.run(weft, *words, env=environment(), timeout_s=120)
            host.attach()
        await lab.wait_connected(60)
        one, other = lab.containers
        assert (await one.iperf(other)).gbps > 0
        for host in lab.hosts:
            (router,) = host.pids("router")
            assert (
                str(Path(weft).parents[1]) in await anyio.Path(f"/proc/{router}/maps").read_text()
            )
            stop = (weft, "stop", "--control-socket", host.control_socket)
            await host.run(*stop, env=environment(), timeout_s=60)
            log = (await host.run("cat", "/var/log/weft.log")).stdout
            assert "node ready" in log
            assert "Traceback" not in log
        roles = ("launch", "control", "router")
        await until(
            lambda: not any(host.pids(role) for host in lab.hosts for role in roles),
            "all processes have ended",
        )


@pytest.mark.netns
def test_the_demo(weft: str) -> None:
    """It runs the lab, the ciphers, IPAM with its SQLite file, and DNS on this Python."""
    pairs = json.loads(run(weft, "demo", "--nodes=2", "--encrypted", "--json"))["pairs"]
    assert [(pair["ok"], pair["by_name"]) for pair in pairs] == [(True, True)] * 2


@pytest.mark.root
@pytest.mark.timeout(2400)
def test_the_quick_tests_pass_on_the_python_of_the_packages(tmp_path: Path) -> None:
    (python,) = ROOT.glob(f"build/{run('dpkg', '--print-architecture').strip()}/cpython/bin/python")
    run(*GIT, "clone", "--quiet", ROOT, tmp_path)
    variables = ("MAKEFLAGS=", "PYTEST_ARGS=", f"WEFT_PYTHON={python}")
    run("env", *variables, "make", "-C", tmp_path, "test")
    assert run(tmp_path / ".venv/bin/python", "-V") == run(python, "-V")
