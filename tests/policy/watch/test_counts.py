"""Tests that ``weft policy list`` and the metrics count the packets that audit mode allowed."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from prometheus_client.parser import text_string_to_metric_families
from typer.testing import CliRunner

from tests.api.served import Served
from tests.api.views import node
from tests.policy.watch.samples import SampleShop
from weftnet.api.app import Services
from weftnet.api.views.metrics import exposition
from weftnet.api.views.report import build
from weftnet.cli.commands.policy_activity import commands
from weftnet.policy.status import PolicyCount, PolicyView


class Counted:
    """A service with one policy and its counters."""

    def __init__(self, audited: int) -> None:
        self.found = PolicyView(
            (PolicyCount(SampleShop().rules.policies[0], 12, 3, audited),), 1, 0, ()
        )

    async def view(self) -> PolicyView:
        return self.found


@pytest.mark.parametrize(
    ("audited", "expected"),
    [
        (0, ["ALLOWED  STOPPED  POLICY", "     12        3  NetworkPolicy shop/closed"]),
        (
            45,
            [
                "ALLOWED  STOPPED  WOULD-STOP  POLICY",
                "     12        3          45  NetworkPolicy shop/closed",
            ],
        ),
    ],
)
def test_list_has_a_column_once_something_was_audited(
    tmp_path: Path, audited: int, expected: list[str]
) -> None:
    served = Served(tmp_path)
    service: Any = Counted(audited)
    served._services = Services(policy=service)
    with served.running():
        done = CliRunner().invoke(commands, ["list", "--http-addr", str(served.unix)])
    assert done.output.splitlines() == expected


def test_audited_packets_have_a_metric_of_their_own() -> None:
    text = exposition(build(node(policy=Counted(45).found))).decode()
    families = text_string_to_metric_families(text)
    values = {one.name: one.value for each in families for one in each.samples}
    assert values["weft_policy_audited_packets_total"] == 45
    assert values["weft_policy_denied_packets_total"] == 3
