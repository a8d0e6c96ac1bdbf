"""Collects the kernel's netlink notifications of changed devices and routes for the flow cache."""

from __future__ import annotations

from typing import Final

import msgspec

from weftnet.linux import tc, uapi
from weftnet.linux.event_socket import EventSocket
from weftnet.linux.link_events import read_change
from weftnet.linux.netlink import split
from weftnet.linux.routes import ROUTE_AND_RULE_GROUPS

#: The netlink groups of links, of routes and rules of both families, and of qdiscs and filters.
GROUPS: Final = uapi.RTMGRP_LINK | ROUTE_AND_RULE_GROUPS | uapi.RTMGRP_TC
_EVENT_LEN: Final = 8192


class Changes(msgspec.Struct):
    """What has changed since the last update. ``everything`` says to read all devices again.

    ``links`` has the indices of the devices whose attributes have changed. ``filters`` has the
    indices of the devices whose qdiscs or filters have changed. ``qdiscs`` has each change of a
    clsact or ingress qdisc, in order. These are tracked by event because the kernel can dump qdiscs
    only for all devices at once.
    """

    everything: bool = False
    routes: bool = False
    links: set[int] = set()
    filters: set[int] = set()
    qdiscs: list[tc.QdiscChange] = []

    def take(self, events: EventSocket) -> bool:
        """Add the notifications that have arrived; return whether there were any."""
        found, lost = events.take(_EVENT_LEN)
        self.everything |= lost
        for datagram in found:
            messages = list(split(datagram))
            self.everything |= not messages  # The datagram was too long, and was truncated.
            for kind, _, _, message in messages:
                self._add(kind, message)
        return lost or bool(found)

    def _add(self, kind: int, message: bytes) -> None:
        if kind in (uapi.RTM_NEWLINK, uapi.RTM_DELLINK):
            link = read_change(message)
            self.links.add(link.index)
            if link.gone:  # The kernel sends no notification for the qdiscs of a deleted link.
                self.qdiscs += (
                    tc.QdiscChange(link.index, qdisc, False) for qdisc in tc.INGRESS_KINDS
                )
        elif kind not in tc.EVENTS:
            self.routes = True
        elif (index := tc.interface_of(message)) is None:
            self.everything = True
        else:
            self.filters.add(index)
            if (change := tc.read_qdisc_change(kind, message)) is not None:
                self.qdiscs.append(change)
