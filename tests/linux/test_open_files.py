"""Tests that the parts of control together cannot exceed the process's limit of open files."""

import pytest

from weftnet.linux.open_files import Budget
from weftnet.mesh.options import DIALS_MAX, HANDSHAKES_MAX
from weftnet.options.node import MeshSettings


@pytest.mark.parametrize("files", [256, 1000, 1024, 4096, 20000, 65536, 1 << 20, 1 << 30])
def test_the_parts_leave_a_reserve(files):
    budget = Budget.of(files)
    assert min(budget) > 0
    assert files - sum(budget) >= files // 10


def test_the_smallest_usual_limit_allows_the_default_of_connections():
    assert Budget.of(1024).peers >= MeshSettings.conn_limit


def test_the_limit_of_the_units_allows_a_full_bridge():
    budget = Budget.of(65536)
    assert budget.attachments >= 5 * 1024
    assert (budget.handshakes, budget.dials) == (HANDSHAKES_MAX, DIALS_MAX)
