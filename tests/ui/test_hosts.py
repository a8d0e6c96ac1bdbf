"""Tests of the web UI's table of hosts: one row per host, with membership, release and relay."""

from __future__ import annotations

import re

import pytest
from msgspec.structs import replace

from tests.ui.network import SimulatedMeshView, name_of
from weftnet.api.views.overview import overview
from weftnet.contract.members import MemberRecord, MemberRole, MembersView
from weftnet.contract.status import ConnectionRecord
from weftnet.ui.findings import findings
from weftnet.ui.page import Query, page


def rows(view, find=""):
    """Return the cells of the table of hosts, by the index of each row's host."""
    found = re.findall(
        r'<tr id="row-(.*?)"(.*?)</tr>', page(overview(view, (), {}), Query(find=find))
    )
    assert len(dict(found)) == len(found)
    cells = ((key, re.findall(r"<t[hd].*?>(.*?)</t[hd]>", row)) for key, row in found)
    return {int(key[-2:], 16): [re.sub("<.*?>", "", one) for one in row] for key, row in cells}


def with_members(*members):
    listed = tuple(MemberRecord(str(name_of(index)), *rest) for index, *rest in members)
    return replace(
        SimulatedMeshView(["a", "b", "c"]).view(), members=MembersView("", True, "", listed)
    )


def test_a_renamed_member_is_shown_and_found_under_both_nicknames():
    view = with_members((1, "db\x1b", "", MemberRole.MEMBER, True, "", False, "b"))
    for word in ("", "b", "db"):
        assert rows(view, word)[1][0] == "b (joined as db\\x1b)"


def test_a_host_that_has_joined_again_has_one_row_with_its_new_key():
    view = with_members(
        (1, "b", "ab" * 32, MemberRole.ADMIN), (1, "b", "cd" * 32, MemberRole.REVOKED)
    )
    assert rows(view)[1][3:5] == ["admin", "ab" * 10]
    assert rows(view, "revoked") == {}


def test_members_that_are_down_are_shown_and_former_ones_only_on_request():
    view = with_members(
        (3, "down", "", MemberRole.MEMBER),
        (4, "gone", "", MemberRole.REVOKED),
        (5, "late", "", MemberRole.LAPSED),
    )
    assert list(rows(view)) == [3, 0, 1, 2]
    assert [each.text for each in findings(overview(view, (), {}))] == ["down is unreachable"]
    assert '"/ui?find=revoked">Show 1 revoked host<' in page(overview(view, (), {}), Query())
    assert [cells[:2] for cells in rows(view, "revoked").values()] == [
        ["gone", "no longer a member"]
    ]


def test_releases_are_shown_as_text_and_found():
    view = SimulatedMeshView(["a", "b", "c"]).view()
    view = replace(view, membership=replace(view.membership, releases={name_of(1): "<b>\x1b"}))
    assert [cells[2] for cells in rows(view).values()] == ["1.0", "&lt;b&gt;\\x1b", "–"]
    assert list(rows(view, "<b>")) == [1]


def second_host_through(via, **report):
    """Return a view whose route to the second host leads to ``via``."""
    view = SimulatedMeshView(["a", "b", "c"]).view()
    (own, other), (route, direct) = view.membership.connections, view.snapshot.unicast
    first, second = view.report.forwarders
    return replace(
        view,
        membership=replace(view.membership, connections=(replace(own, state="pending"), other)),
        snapshot=replace(view.snapshot, unicast=(replace(route, via=name_of(via).octets), direct)),
        report=replace(view.report, forwarders=(replace(first, **report), second)),
    )


@pytest.mark.parametrize(
    ("via", "report", "text"),
    [
        (2, {"silent": True, "flaps": 1}, "reached through c, since UDP to it has stopped"),
        (2, {"state": "pending"}, "reached through c, since UDP to it does not get through"),
        (1, {"silent": True, "flaps": 1}, "not responding: UDP to it has stopped"),
        (1, {"state": "pending"}, "not connected yet"),
    ],
)
def test_a_neighbour_without_udp(via, report, text):
    view = second_host_through(via, **report)
    assert rows(view)[1][1] == text
    (finding,) = findings(overview(view, (), {}))
    assert finding.text.partition(";")[0] == f"b is {text}"
    assert finding.code == ("link-silent" if "silent" in report else "")


def test_a_relayed_host_has_no_second_row_for_its_failing_target():
    view = second_host_through(2)
    own, other = view.membership.connections
    target = ConnectionRecord.of_target(own.address, "failed", "connection refused", None)
    view = replace(view, membership=replace(view.membership, connections=(target, other)))
    assert [host.name for host in overview(view, (), {}).hosts] == ["a", "b", "c"]
    assert rows(view)[1][-1] == "10.99.0.1"
