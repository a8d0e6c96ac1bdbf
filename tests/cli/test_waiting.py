"""Tests that a waiting command, and the node's log, say what the command waits for."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.cli.daemon import Daemon, weft
from tests.containers.wires import make_bridge
from tests.native.namespace import in_new_netns

CAUSE = "the ring to be initialised; a node that is not an observer has to start the election"


@pytest.mark.slow
@in_new_netns
@pytest.mark.timeout(180)
def test_commands_that_wait_say_what_for(tmp_path: Path) -> None:
    make_bridge("weave")
    with Daemon(tmp_path, "--ipalloc-init", "observer") as node:
        code, said, error = weft("prime", "--timeout", "3", "--http-addr", str(node.api))
        assert (code, said) == (1, "")
        waiting, refusal = error.splitlines()
        assert waiting.startswith(f"weft: waiting for {CAUSE}")
        assert f"prime: gave up waiting for {CAUSE}" in refusal
        with node.client() as client:
            answer = client.post("/ip/c1", params={"timeout": "2"})
            assert answer.status_code == 503
            assert CAUSE in answer.text
        node.until_logged(CAUSE)
