"""The record of connections that were refused for their address. Sans-IO.

Strangers cause these, and each new text of a warning is an Event, of which a node sends only so
many. So few addresses are named in an hour, and one warning stands for all others.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from typing import Final

from weftnet.cluster.events import REPEAT_S
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.control.membership.recent_warnings import WARNING_S
from weftnet.kube.allowed_peers import VARIABLE
from weftnet.options.variables import SETTINGS

NAMED_MAX: Final = 3
_REMEDY: Final = (
    f"to admit a host, list it in {VARIABLE} in the ConfigMap {SETTINGS}, with all other outside "
    "peers, and restart the DaemonSet"
)


class Refusals:
    """The recent refusals."""

    def __init__(self) -> None:
        self._named: dict[str, float] = {}
        self._other = ("", -math.inf)

    def add(self, ip: str, now: float) -> bool:
        """Note a refusal; return True if it is the first of an address that is named."""
        self._named = {each: at for each, at in self._named.items() if now - at < REPEAT_S}
        is_new = ip not in self._named
        if is_new and len(self._named) >= NAMED_MAX:
            self._other = ip, now
            return False
        self._named[ip] = now
        return is_new

    def warnings(self, now: float, admits: Callable[[str], bool]) -> Iterator[NodeWarning]:
        """Yield warnings about the addresses that are still not admitted."""
        for ip, at in self._named.items():
            if now - at < WARNING_S and not admits(ip):
                text = f"{ip} was refused as a peer, since no Node has that address"
                yield NodeWarning(WarningCode.PEER_NOT_ALLOWED, text, _REMEDY, ip)
        ip, at = self._other
        if now - at < WARNING_S and not admits(ip):
            text = "further addresses that no Node has were refused as peers"
            yield NodeWarning(WarningCode.PEER_NOT_ALLOWED, text, _REMEDY)
