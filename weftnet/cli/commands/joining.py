"""The wait for the running node's loop test of a bridge that was just joined."""

from __future__ import annotations

import sys
import time
from typing import Final

from weftnet.base.errors import ConfigError
from weftnet.base.warnings import WarningCode, from_report
from weftnet.cli import client
from weftnet.host.lans.loop_guard import TEST_LONGEST_S, TEST_S
from weftnet.linux.links import find_link
from weftnet.linux.rtnetlink import RouteSocket

_STEP_S: Final = 0.25
#: Time for the node to notice the connection and to act on the result of its test.
_MORE_S: Final = 1.0


def await_verdict(port: str, http_addr: str) -> None:
    """Wait about 3 s until the bridge port ``port`` forwards. Without a node there is no test.

    Raises:
        ConfigError: the port stays closed; the message is the node's warning.
    """
    begun_s = time.monotonic()
    while (waited_s := time.monotonic() - begun_s) < TEST_LONGEST_S + _MORE_S:
        try:
            _, told = client.report(http_addr)
        except client.NodeUnreachableError:
            return
        for warning in from_report(told):
            if (warning.code, warning.subject) == (WarningCode.LAN_LOOP, port):
                raise ConfigError(str(warning))
        if waited_s > TEST_S + _MORE_S and _forwards(port):
            return
        time.sleep(_STEP_S)
    print(f"weft: {port} is still being tested for a loop; see 'weft status'", file=sys.stderr)


def _forwards(port: str) -> bool:
    with RouteSocket() as host:
        link = find_link(host, port)
        return link is not None and link.forwards
