"""Tests that run the checks of tests/vm/inside.py and containers.py in a virtual machine.

Each check is one test. The machine boots once for each of the two modules.
"""

from __future__ import annotations

from collections.abc import Iterator
from types import ModuleType

import pytest

from tests.kernel.guest import GuestKernel
from tests.systemd import roots
from tests.vm import containers, inside, machine

#: The first check also waits for the boot and for the nodes.
_TIMEOUT_S = 1800.0

pytestmark = [pytest.mark.netns, pytest.mark.timeout(2 * _TIMEOUT_S)]


def _boot(request: pytest.FixtureRequest, module: ModuleType) -> GuestKernel:
    """Boot a machine for the checks of the chosen tests that use the calling fixture."""
    chosen = (
        str(list(module.CHECKS).index(item.callspec.params["name"]))
        for item in request.session.items
        if isinstance(item, pytest.Function)
        and item.module is request.module
        and request.fixturename in item.fixturenames
    )
    return machine.boot(module.__name__, [",".join(chosen)])


@pytest.fixture(scope="module")
def guest(request: pytest.FixtureRequest) -> Iterator[GuestKernel]:
    """Boot the machine with the two nodes."""
    if lacking := machine.missing():
        pytest.skip(f"needs {', '.join(lacking)}")
    with _boot(request, inside) as booted:
        yield booted


@pytest.fixture(scope="module")
def runtimes(request: pytest.FixtureRequest) -> Iterator[GuestKernel]:
    """Boot the machine that starts containers."""
    if lacking := machine.missing() + containers.missing():
        pytest.skip(f"needs {', '.join(lacking)}")
    roots.debian()  # the guest has no network to install it
    with _boot(request, containers) as booted:
        yield booted


@pytest.mark.parametrize("name", inside.CHECKS)
def test_on_the_stock_kernel(guest: GuestKernel, name: str) -> None:
    if fault := guest.result(name, _TIMEOUT_S):
        pytest.fail(fault, pytrace=False)


@pytest.mark.parametrize("name", containers.CHECKS)
def test_a_container_starts_with_cgroup_v2(runtimes: GuestKernel, name: str) -> None:
    if fault := runtimes.result(name, _TIMEOUT_S):
        pytest.fail(fault, pytrace=False)
