"""A test for each check of tests/vm/inside.py; one boot runs all that were chosen."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.kernel.guest import GuestKernel
from tests.vm import inside, machine

#: The first check also waits for the boot and for the nodes.
_TIMEOUT_S = 1800.0

pytestmark = [pytest.mark.netns, pytest.mark.timeout(2 * _TIMEOUT_S)]


@pytest.fixture(scope="module")
def guest(request: pytest.FixtureRequest) -> Iterator[GuestKernel]:
    """Boot the machine, which runs the chosen checks."""
    if lacking := machine.missing():
        pytest.skip(f"needs {', '.join(lacking)}")
    chosen = (
        str(list(inside.CHECKS).index(item.callspec.params["name"]))
        for item in request.session.items
        if isinstance(item, pytest.Function) and item.module is request.module
    )
    with machine.boot(inside.__name__, [",".join(chosen)]) as booted:
        yield booted


@pytest.mark.parametrize("name", inside.CHECKS)
def test_on_the_stock_kernel(guest: GuestKernel, name: str) -> None:
    if fault := guest.result(name, _TIMEOUT_S):
        pytest.fail(fault, pytrace=False)
