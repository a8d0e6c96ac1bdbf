"""The changes of the host's devices and routes, collected from the kernel's notifications."""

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
    """What has to be read again; with ``everything`` the details do not count.

    ``links`` and ``filters`` have the indexes of the devices whose properties, or whose qdiscs and
    filters, have changed. ``qdiscs`` has the changes of clsact and ingress qdiscs in their order,
    since the kernel lists these only for all devices at once.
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
            self.everything |= not messages  # it was too long
            for kind, _, _, message in messages:
                self._add(kind, message)
        return lost or bool(found)

    def _add(self, kind: int, message: bytes) -> None:
        if kind in (uapi.RTM_NEWLINK, uapi.RTM_DELLINK):
            link = read_change(message)
            self.links.add(link.index)
            if link.gone:  # the kernel does not notify of its qdiscs
                self.qdiscs += (tc.QdiscChange(link.index, one, False) for one in tc.INGRESS_KINDS)
        elif kind not in tc.EVENTS:
            self.routes = True
        elif (index := tc.interface_of(message)) is None:
            self.everything = True
        else:
            self.filters.add(index)
            if (change := tc.read_qdisc_change(kind, message)) is not None:
                self.qdiscs.append(change)
