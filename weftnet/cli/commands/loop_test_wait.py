"""Lets ``weft attach-bridge`` wait while the node tests the new bridge port for a loop."""

from __future__ import annotations

import time
from typing import Final

from weftnet.base.errors import ConfigError, WeftError
from weftnet.cli import client
from weftnet.cli.terminal import notify
from weftnet.contract.warnings import WarningCode, from_report
from weftnet.host.lans.loop_guard import TEST_LONGEST_S, TEST_S
from weftnet.linux.links import find_link
from weftnet.linux.rtnetlink import RouteSocket

_POLL_S: Final = 0.25
#: Extra time for the node to notice the new port, and to act on the result of its test.
_MARGIN_S: Final = 1.0


def is_tested_for_loops(bridge: str, http_addr: str) -> bool:
    """Return whether a running node tests new ports of ``bridge`` for loops."""
    try:
        router = client.get(http_addr, "/status", client.JSON).json()["Router"]
        return bool(router["Bridge"] == bridge)
    except WeftError, ValueError, KeyError, TypeError:
        return False


def wait_for_loop_test(port: str, http_addr: str) -> None:
    """Wait until the bridge port ``port`` forwards, which takes about 3 s.

    If no node runs, there is no test, and the function returns at once.

    Raises:
        ConfigError: the port stays blocked; the message is the node's warning.
    """
    start_s = time.monotonic()
    while (waited_s := time.monotonic() - start_s) < TEST_LONGEST_S + _MARGIN_S:
        try:
            _, report = client.report(http_addr)
        except client.NodeUnreachableError:
            return
        for warning in from_report(report):
            if (warning.code, warning.subject) == (WarningCode.LAN_LOOP, port):
                raise ConfigError(str(warning))
        if waited_s > TEST_S + _MARGIN_S and _forwards(port):
            return
        time.sleep(_POLL_S)
    notify(f"{port} is still being tested for a loop; see 'weft status'")


def _forwards(port: str) -> bool:
    with RouteSocket() as host:
        link = find_link(host, port)
        return link is not None and link.forwards
