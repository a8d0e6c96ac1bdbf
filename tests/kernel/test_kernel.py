"""Tests of the data path on the kernel that Debian ships (6.1 on Debian 12).

Each scenario is one test. One boot of that kernel runs all selected scenarios.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.kernel.fast_path import ESP_S
from tests.kernel.scenarios import SCENARIOS
from tests.kernel.uml import KERNEL, UserModeKernel, installed

_SCENARIO_TIMEOUT_S = 1500.0 + ESP_S

pytestmark = [
    pytest.mark.netns,
    pytest.mark.timeout(_SCENARIO_TIMEOUT_S + 60),
    pytest.mark.skipif(not installed(), reason=f"{KERNEL} is missing: install user-mode-linux"),
]


@pytest.fixture(scope="module")
def kernel(request: pytest.FixtureRequest) -> Iterator[UserModeKernel]:
    """Start the kernel, which runs the chosen scenarios."""
    chosen = [
        str(item.callspec.params["name"])
        for item in request.session.items
        if isinstance(item, pytest.Function) and item.module is request.module
    ]
    with UserModeKernel("tests.kernel.inside", chosen) as started:
        yield started
        print(started.output())


@pytest.mark.parametrize("name", SCENARIOS)
def test_on_debians_kernel(kernel: UserModeKernel, name: str) -> None:
    fault = kernel.result(name, _SCENARIO_TIMEOUT_S)
    assert not fault, fault
