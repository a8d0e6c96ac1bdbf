"""Tests of the web UI's table of hosts: one row per host, with membership, release and relay."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from tests.ui.network import SimulatedMeshView, name_of
from tests.ui.views import details, overview, table, text
from weftnet.api.views.report import build
from weftnet.cli.connection_table import connection_table
from weftnet.contract.members import MemberRecord, MemberRole, MembersView
from weftnet.contract.status import ConnectionRecord
from weftnet.ui.findings import findings
from weftnet.ui.markup import html
from weftnet.ui.meter import Traffic
from weftnet.ui.page import page
from weftnet.ui.search import Query


def rows(view, find=""):
    """Return the cells of the table of hosts, by the index of each row's host."""
    root = page(overview(view), Query(find=find))
    keys = [int(row.get("id")[-2:], 16) for row in root.iterfind(".//*[@id='list']//tbody/tr")]
    assert len(set(keys)) == len(keys)
    return dict(zip(keys, table(root, "list"), strict=True))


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
    assert rows(view)[1][4:6] == ["admin", "ab" * 10]
    assert rows(view, "revoked") == {}


def test_members_that_are_down_are_shown_and_former_ones_only_on_request():
    view = with_members(
        (3, "down", "", MemberRole.MEMBER),
        (4, "gone", "", MemberRole.REVOKED),
        (5, "late", "", MemberRole.LAPSED),
    )
    assert list(rows(view)) == [3, 0, 1, 2]
    assert [each.text for each in findings(overview(view))] == ["down is unreachable"]
    assert '"/ui?find=revoked">Show 1 revoked host<' in html(page(overview(view), Query()))
    assert [cells[:2] for cells in rows(view, "revoked").values()] == [["gone", "revoked"]]


def test_releases_are_shown_as_text_and_found():
    view = SimulatedMeshView(["a", "b", "c"]).view()
    view = replace(view, membership=replace(view.membership, releases={str(name_of(1)): "<b>\x1b"}))
    assert [cells[3] for cells in rows(view).values()] == ["1.0", "<b>\\x1b", "–"]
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


SILENT = {"silent": True, "flaps": 1, "degraded": "silent: echo requests get no response"}
NO_UDP = "TCP is connected, but UDP does not pass"


@pytest.mark.parametrize(
    ("via", "report", "state", "fault"),
    [
        (2, SILENT, "relayed by c", SILENT["degraded"]),
        (2, {"state": "pending"}, "relayed by c", NO_UDP),
        (1, SILENT, "pending", SILENT["degraded"]),
        (1, {"state": "pending"}, "pending", NO_UDP),
    ],
)
def test_a_neighbour_without_udp_has_the_fault_that_the_command_names(via, report, state, fault):
    view = second_host_through(via, **report)
    assert rows(view)[1][1] == f"{state}: {fault}"
    whole = build(view)
    assert fault in connection_table(whole.router.connections, whole.paths, 200, 0.0)
    (finding,) = findings(overview(view))
    assert finding.code == "link-silent" if "silent" in report else fault in finding.text


def test_a_relayed_host_has_no_rate_since_its_own_link_does_not_forward_its_frames():
    traffic = {str(name_of(1)): Traffic(0, 0), str(name_of(2)): Traffic(5e6, 0)}
    root = page(overview(second_host_through(2), traffic), Query())
    assert {row[0]: row[-3] for row in table(root, "list")} == {
        "a": "–",
        "b": "–",
        "c": "5.0 Mbit/s",
    }


def test_a_host_that_has_just_died_is_unreachable_while_others_still_list_it():
    view = SimulatedMeshView(["a", "b", "c"]).view()
    view = replace(
        view,
        membership=replace(view.membership, connections=view.membership.connections[1:]),
        snapshot=replace(view.snapshot, unicast=view.snapshot.unicast[1:]),
    )
    assert rows(view)[1][1] == build(view).paths[0].route == "unreachable"


def test_a_revoked_owner_of_addresses_is_called_revoked_everywhere():
    revoked = MemberRecord(str(name_of(2)), "c", "", MemberRole.REVOKED)
    view = SimulatedMeshView(["a", "b", "c"], unreachable={2}).view()
    root = page(overview(replace(view, members=MembersView("", True, "", (revoked,)))), Query())
    assert "c is revoked; its " in text(root, "attention")
    assert "1 revoked" in text(root, "top")
    assert "unreachable" not in " ".join(root.itertext()).split()


def test_a_link_over_tcp_has_the_blocked_udp_as_its_only_reason():
    view = SimulatedMeshView(["a", "b"]).view()
    over_tcp = replace(view.report.forwarders[0], overlay="tcp", not_fast="frames go over TCP")
    view = replace(view, report=replace(view.report, forwarders=(over_tcp,)))
    found = details(overview(view), name_of(1))
    assert found["State"].startswith("connected: UDP does not pass")
    assert "No fast path" not in found


def test_a_relayed_host_has_no_second_row_for_its_failing_target():
    view = second_host_through(2)
    own, other = view.membership.connections
    target = ConnectionRecord.of_target(own.address, "failed", "connection refused", None)
    view = replace(view, membership=replace(view.membership, connections=(target, other)))
    assert [host.name for host in overview(view).hosts] == ["a", "b", "c"]
    assert rows(view)[1][2] == "10.99.0.1"
