"""Fixtures and hooks for all tests. They choose the event loop, and add implied markers.

The markers decide which make target runs a test: docs/internals/testing.md#markers.

Async tests have ``@pytest.mark.anyio``, and run twice: on plain asyncio and on uvloop. Tests marked
``netns`` run only once, because they start real routers, which choose their own loop.
"""

from __future__ import annotations

import gc
import logging
import os
import pkgutil
import sys
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest
from hypothesis import settings

from tests.tiers.suites import SLOW_DIRECTORIES, SYSTEM_DIRECTORIES
from tests.tree import ROOT

# Failed assertions show their values in support modules too. Imported ones cannot be rewritten.
_MODULES = {each.name for each in pkgutil.iter_modules([str(ROOT / "tests")], "tests.")}
pytest.register_assert_rewrite(*(_MODULES - sys.modules.keys()))

# programs that the set-up has unpacked, behind those of the machine
os.environ["PATH"] += f"{os.pathsep}{ROOT / 'build' / 'bin'}"

# Hypothesis' profile for CI is seeded and has no deadline. A contributor's run must be the same.
settings.load_profile("ci")

_UVLOOP = pytest.param(("asyncio", {"use_uvloop": True}), id="uvloop")
_ASYNCIO = pytest.param(("asyncio", {"use_uvloop": False}), id="asyncio")


@pytest.fixture(params=[_UVLOOP, _ASYNCIO], scope="session")
def anyio_backend(request: pytest.FixtureRequest) -> tuple[str, dict[str, object]]:
    """Choose the event loop for an async test."""
    backend: tuple[str, dict[str, object]] = request.param
    return backend


@pytest.fixture
def _collected() -> Iterator[None]:
    """Collect a test's garbage at its end, so that warnings about it do not hit a later test."""
    yield
    gc.collect()


@pytest.fixture(autouse=True)
def _restore_root_logger() -> Iterator[None]:
    """Undo the set-up of logging by a command that ran in this process."""
    root = logging.getLogger()
    handlers, level = root.handlers[:], root.level
    yield
    root.handlers[:] = handlers
    root.setLevel(level)


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add ``--repeat``, for finding races."""
    parser.addoption("--repeat", type=int, default=1, help="run each test so many times")


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Make the copies of a test for ``--repeat``."""
    if (count := metafunc.config.getoption("repeat", 1)) > 1:
        metafunc.fixturenames.append("repetition")
        metafunc.parametrize("repetition", range(count))


def pytest_configure(config: pytest.Config) -> None:
    """Load our plugins, and refuse a sanitizer run that would test the ordinary build."""
    for plugin in ("fake_clock", "loop_threads", "tiers.node_logs", "tiers.skips"):
        config.pluginmanager.import_plugin(f"tests.{plugin}")
    if os.environ.get("WEFT_SANITIZED"):
        from weftnet.native import _datapath

        module = Path(_datapath.__file__)
        if ROOT / "build" / "sanitize" not in module.parents:
            raise pytest.UsageError(f"sanitizer run would use {module}")


def pytest_itemcollected(item: pytest.Item) -> None:
    """Add the markers that follow from others, and from the test's directory."""
    if item.get_closest_marker("sim"):  # tracing would make these three times slower
        item.add_marker(pytest.mark.no_cover)
    if item.nodeid.startswith(SLOW_DIRECTORIES):
        item.add_marker(pytest.mark.slow)
    if item.get_closest_marker("netns"):
        item.add_marker(pytest.mark.root)
    if not item.get_closest_marker("root"):
        return
    if any(item.nodeid.startswith(f"{each}/") for each in SYSTEM_DIRECTORIES):
        item.add_marker(pytest.mark.system)
    if not item.get_closest_marker("xdist_group") and (owner := _find_shared_fixture(item)):
        item.add_marker(pytest.mark.xdist_group(owner))


def _find_shared_fixture(item: pytest.Item) -> str:
    """Return the package or module with which a test shares a fixture, such as a lab; or "".

    Such tests run in one worker and in their order, so that the lab starts once.
    """
    scopes = {each[-1].scope for each in item._fixtureinfo.name2fixturedefs.values()}
    if "package" in scopes:
        return str(item.path.parent)
    return str(item.path) if "module" in scopes else ""


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the garbage collector from walking through thousands of tests again and again."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.enable()


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Run tests that start whole processes on one loop only."""
    dropped = [
        item
        for item in items
        if item.get_closest_marker("netns")
        and "[asyncio" in item.name
        and "uvloop" not in item.name
    ]
    if dropped:
        gone = set(dropped)
        items[:] = [item for item in items if item not in gone]
        config.hook.pytest_deselected(items=dropped)
