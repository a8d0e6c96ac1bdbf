"""The pods for which the new pod of the node "here" waits in an update."""

from __future__ import annotations

import json
from datetime import UTC, datetime
from typing import Any

import pytest

from weftnet.cluster.rollout import wait_reason

NOW = datetime(2026, 1, 10, tzinfo=UTC)
FAILS = {"ready": False, "restartCount": 2}


def pod(node: str, revision: int, ends: int = 0, **container: Any) -> dict[str, Any]:
    metadata = {
        "name": f"{node}-{revision}",
        "creationTimestamp": f"2026-01-0{revision}T00:00:00Z",
        "deletionTimestamp": f"2026-01-{ends:02}T00:00:00Z" if ends else None,
        "labels": {"controller-revision-hash": str(revision)},
    }
    status = {"containerStatuses": [{"ready": True} | container]}
    return {"metadata": metadata, "spec": {"nodeName": node}, "status": status}


def reason(*pods: dict[str, Any]) -> str:
    return wait_reason(json.dumps({"items": pods}).encode(), "here", NOW).partition(";")[0]


@pytest.mark.parametrize(
    ("others", "expected"),
    [
        ([pod("a", 2, restartCount=5), pod("b", 1)], ""),
        ([pod("a", 2, **FAILS)], "the updated pod a-2 on a fails"),
        ([pod("a", 2, ready=False, state={"terminated": {}})], "the updated pod a-2 on a fails"),
        ([pod("a", 1, ends=11), pod("a", 2)], "the new pod on a is taking over"),
        pytest.param([pod("a", 1, **FAILS)], "", id="the update is the cure"),
        pytest.param([pod("a", 1), pod("a", 2, ready=False)], "", id="another one waits"),
        pytest.param([pod("a", 1, ends=9), pod("a", 2)], "", id="a dead node"),
    ],
)
def test_new_pod_waits_during_an_update(others: list[dict[str, Any]], expected: str) -> None:
    assert reason(pod("here", 2), pod("here", 1), *others) == expected


def test_restarted_container_does_not_wait() -> None:
    assert reason(pod("here", 2), pod("a", 2, **FAILS)) == ""
