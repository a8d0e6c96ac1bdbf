"""The denials of all nodes as the web UI shows them."""

from __future__ import annotations

import time
from operator import attrgetter
from typing import Final

from weftnet.api.views.printable import printable
from weftnet.policy.watch.fair_log import fair_selection
from weftnet.policy.watch.records import ClusterDenials, Denial
from weftnet.ui.overview import DenialList, DenialRow
from weftnet.ui.page import Query

_ROWS_MAX: Final = 50


def denial_list(found: ClusterDenials, query: Query) -> DenialList:
    """Return the last denials of each tenant that match the search, the newest first."""
    matching = [
        each
        for each in reversed(found.denials)
        if query.matches(each.node, *each.ends, each.service, each.verdict, each.reason)
    ]
    shown = sorted(fair_selection(matching, _ROWS_MAX), key=attrgetter("time_s"), reverse=True)
    return DenialList(
        tuple(map(_row, shown)),
        len(found.denials),
        found.nodes - len(found.missing),
        tuple(found.gaps()),
    )


def _row(denial: Denial) -> DenialRow:
    source, destination = denial.ends
    return DenialRow(
        denial.number,
        time.strftime("%H:%M:%S", time.gmtime(denial.time_s)),
        *(denial.node, source, destination, denial.service, denial.verdict),
        printable(denial.reason),
        denial.audited,
    )
