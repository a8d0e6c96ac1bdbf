"""The attachment of the flow cache's programs to one device.

A device drops what it should send while the kernel adds or deletes a qdisc. So a port gets filters
only if it has a clsact qdisc already, which it keeps, and tcx links otherwise. Filters come first
there, since closing a link waits for an RCU grace period. An uplink gets tcx links where the
kernel has them: a clsact qdisc excludes the ingress qdisc that traffic shaping begins with.

All functions block, and raise PlatformError if the kernel refuses.
"""

from __future__ import annotations

import os

from weftnet.linux import tc
from weftnet.linux.flow_filters import filters_of
from weftnet.linux.rtnetlink import RouteSocket
from weftnet.native.flows import count_tcx, link_tcx


class Bypass:
    """A device whose ingress side cached packets skip; if ``is_whole``, its egress side too."""

    def __init__(self, index: int, name: str, *, is_whole: bool) -> None:
        self.index = index
        self.name = name
        self._is_whole = is_whole
        self._sides = list(tc.Side) if is_whole else [tc.Side.INGRESS]
        self._links: list[int] = []
        self._had_other_programs = False

    def obstacle(self, netlink: RouteSocket, qdiscs: tc.Qdiscs) -> str:
        """Return what cached packets would skip; "" for nothing."""
        self._had_other_programs = self._has_other_programs()
        root = qdiscs.roots.get(self.index, tc.NOQUEUE)
        if self._is_whole and root != tc.NOQUEUE:
            return f"{self.name} has the qdisc {root}"
        for side in self._sides if self.index in qdiscs.ingress else ():
            if (other := tc.Hook(self.index, self.name, side).other(netlink)) is not None:
                return f"{self.name} has a tc filter {other.kind} of another program"
        return f"{self.name} has a tcx link of another program" if self._had_other_programs else ""

    def has_tcx_changed(self) -> bool:
        """Return whether :meth:`obstacle` is outdated by tcx, which sends no notification."""
        return self._has_other_programs() != self._had_other_programs

    def _has_other_programs(self) -> bool:
        counts = (count_tcx(self.index, egress=each is tc.Side.EGRESS) for each in self._sides)
        return any((each or 0) > len(self._links) // 2 for each in counts)


class Hooks(Bypass):
    """Both programs on a port or an uplink."""

    def __init__(self, index: int, name: str, udp_port: int, *, is_port: bool) -> None:
        super().__init__(index, name, is_whole=is_port)
        self._is_port = is_port
        self._filters = filters_of(index, name, udp_port)
        self._has_tcx = count_tcx(index, egress=False) is not None
        self._keeps_qdisc = is_port
        self.is_attached = False

    def has_filters(self, netlink: RouteSocket) -> bool:
        """Return whether the device has our filters, perhaps those of an earlier router."""
        return all(each.is_attached(netlink) for each in self._filters)

    def obstacle(self, netlink: RouteSocket, qdiscs: tc.Qdiscs) -> str:
        """Return what cached packets would skip, or what keeps the programs out; "" for nothing."""
        skipped, kind = super().obstacle(netlink, qdiscs), qdiscs.ingress.get(self.index)
        if skipped or self._has_tcx or kind == tc.CLSACT:
            return skipped
        if kind is not None:
            return f"{self.name} has an ingress qdisc"
        return f"{self.name} has no clsact qdisc, and the kernel no tcx" if self._is_port else ""

    def attach(self, netlink: RouteSocket, qdiscs: tc.Qdiscs, programs: tuple[int, int]) -> None:
        """Attach the programs for ingress and egress, unless they are there."""
        is_prepared = self._is_port and qdiscs.ingress.get(self.index) == tc.CLSACT
        if self._links or (self._has_tcx and not is_prepared):
            for at in range(len(self._links), len(programs)):
                self._links.append(link_tcx(programs[at], self.index, egress=bool(at)))
        elif not (was_there := self.has_filters(netlink)) or not self.is_attached:
            ours = was_there or any(each.is_attached(netlink) for each in self._filters)
            pairs = zip(self._filters, programs, strict=True)
            made = [hook.attach(netlink, program) for hook, program in pairs]
            self._keeps_qdisc = self._is_port or not (ours or any(made))
        self.is_attached = True

    def detach(self, netlink: RouteSocket) -> None:
        """Remove the programs, also the filters that an earlier router has left."""
        self.close_links()
        for each in self._filters:
            each.detach(netlink, keep_qdisc=self._keeps_qdisc)

    def close_links(self) -> None:
        """Remove the tcx links; filters stay."""
        self.is_attached = False
        while self._links:
            os.close(self._links.pop())
