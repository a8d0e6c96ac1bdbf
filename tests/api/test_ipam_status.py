"""Tests that status, report and metrics show address allocation in Weave Net's words."""

from __future__ import annotations

import json
from contextlib import redirect_stdout
from io import StringIO
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from tests.api.views import FRESH, RANGE, SEEDED, THEM, US, decoded, node, sample, seen
from weftnet.api.views import metrics, report, status
from weftnet.api.views.printable import json_text
from weftnet.api.views.report import build
from weftnet.base.names import PeerName
from weftnet.cli.render import print_report
from weftnet.ipam.address import Cidr
from weftnet.ipam.status import AllocatorState, IpamStatus, PaxosStatus, PeerShare


def test_status_as_in_the_vectors() -> None:
    theirs = sample("/status")["body"]
    ours = status.summary(build(seen(SEEDED)))
    part = theirs[theirs.index("        Service: ipam") : theirs.index("        Service: dns")]
    assert ours.endswith("\n\n" + part.rstrip("\n") + "\n")
    assert status.ipam(build(seen(SEEDED))) == sample("/status/ipam")["body"]


def test_report_as_in_the_vectors() -> None:
    theirs = json.loads(sample("/report", accept="application/json")["body"])
    ours = json.loads(json_text(build(seen(SEEDED))))
    assert json.dumps(ours["IPAM"]) == json.dumps(theirs["IPAM"])
    assert [key for key in ours if key in theirs] == [key for key in theirs if key in ours]


def test_metrics_have_the_names_of_the_original() -> None:
    theirs = sample("/metrics")["body"]
    names = {
        line.split()[2]: line
        for line in theirs.splitlines()
        if line.startswith(("# HELP weave_ip", "# HELP weave_max"))
    }
    ours = metrics.exposition(build(seen(SEEDED, counters={"odd message": 2}))).decode()
    for line in names.values():
        assert line in ours.splitlines()
    assert 'weave_ips{state="local-used"} 1\n' in ours
    assert "weave_max_ips 65536\n" in ours
    assert 'weft_ipam_refused_total{reason="odd message"} 2\n' in ours
    assert "weft_ipam_owned_ips 32768\n" in ours


def test_without_allocation_nothing_is_said() -> None:
    view = node()
    assert status.ipam(build(view)) is None
    assert report.ipam_shares(build(view)) is None
    assert "IPAM" not in decoded(view)
    assert "IPAM" not in report.summary(build(view))
    assert "ipam" not in status.summary(build(view))
    assert "weave_ip" not in metrics.exposition(build(view)).decode()


def test_peers_that_are_gone() -> None:
    shares = (
        PeerShare(US, "host1", 65536 - 3000, True, True),
        PeerShare(THEM, "\x1b[31m", 3000, False, False),
    )
    view = seen(replace(SEEDED, shares=shares))
    assert status.ipam(build(view)) == (
        "ce:01:00:00:00:01(host1)                 62536 IPs (95.4% of total) (1 active)\n"
        "ce:02:00:00:00:02(\\x1b[31m)               3000 IPs (04.6% of total) - unreachable!\n"
    )
    text = metrics.exposition(build(view)).decode()
    assert "weave_ipam_unreachable_count 1\n" in text
    assert "weave_ipam_unreachable_percentage 4.57763671875\n" in text


def test_every_node_has_a_line_and_lost_owners_have_a_remedy() -> None:
    alone = (PeerShare(US, "host1", 65536, True, True),)
    page = status.ipam(build(seen(replace(SEEDED, shares=alone))))
    assert page is not None
    assert "(host2)                     0 IPs (00.0% of total) \n" in page
    lost = tuple(PeerShare(PeerName(bytes(5) + bytes([n])), "", 9, False, False) for n in range(5))
    found = decoded(seen(replace(SEEDED, shares=(*alone, *lost))))["Warnings"]
    assert all(f"run 'weft rmpeer {lost[n].peer}'" in found[n] for n in range(3))
    assert found[3] == "2 more owners of addresses are unreachable; see 'weft status ipam'"


def test_a_ring_that_is_not_initialised_yet() -> None:
    assert status.ipam(build(seen(FRESH))) == "10.32.0.0/16 is not initialised yet: idle\n"


def test_who_has_voted_and_who_has_not() -> None:
    votes = "by ce:01:00:00:00:01(\x1b[31m); 1 more peer expected, not connected"
    paxos = PaxosStatus(True, 1, 2, (US,), (), 1, votes)
    text = "awaiting consensus (quorum: 2, known: 1)"
    view = seen(replace(FRESH, state=AllocatorState.ELECTING, text=text, paxos=paxos))
    assert (
        "         Status: awaiting consensus (quorum: 2, known: 1)\n"
        "          Votes: by ce:01:00:00:00:01(\\x1b[31m); 1 more peer expected, not connected\n"
        "          Range: 10.32.0.0/16\n"
    ) in status.summary(build(view))
    assert report.summary(build(view))["IPAM"]["Votes"] == votes
    assert "Votes" not in status.summary(build(seen(FRESH)))
    assert report.summary(build(seen(SEEDED)))["IPAM"]["Votes"] is None


def test_what_an_operator_should_read() -> None:
    line = "10.32.0.5 is c1's"
    view = seen(replace(SEEDED, conflicts=(line,)))
    assert f"        Warning: {line} [" in status.summary(build(view))
    assert line in decoded(view)["Warnings"]


@pytest.mark.parametrize(
    ("known", "ready"),
    [
        (FRESH, True),
        (SEEDED, True),
        (replace(FRESH, state=AllocatorState.ELECTING), True),
        (replace(FRESH, state=AllocatorState.ELECTING, pending_allocates=(("c", RANGE),)), False),
        (replace(FRESH, state=AllocatorState.ELECTING, pending_claims=(("c", RANGE),)), False),
        (replace(SEEDED, state=AllocatorState.WAITING, pending_allocates=(("c", RANGE),)), True),
    ],
)
def test_ready_unless_somebody_waits_for_a_vote(known: IpamStatus, ready: bool) -> None:
    assert seen(known).is_ready is ready
    assert node(up=False).is_ready is False


def test_what_is_pending() -> None:
    known = replace(
        FRESH,
        pending_allocates=(("c1", RANGE),),
        pending_claims=(("c2", Cidr.parse("10.32.0.9/16")),),
    )
    found = decoded(seen(known))["IPAM"]
    assert found["PendingAllocates"] == ["c1 10.32.0.0/16"]
    assert found["PendingClaims"] == [
        {"Ident": "c2", "CIDR": {"Addr": "10.32.0.9", "PrefixLen": 16}}
    ]


def test_an_election_shows_once_it_is_wanted() -> None:
    def shown(state: AllocatorState) -> Any:
        return json.loads(json_text(build(seen(replace(FRESH, state=state)))))["IPAM"]

    assert shown(AllocatorState.IDLE)["Paxos"] is None
    assert shown(AllocatorState.ELECTING)["Paxos"] == {
        "Elector": True,
        "KnownNodes": 0,
        "Quorum": 0,
    }


def test_the_report_for_people() -> None:
    text = StringIO()
    entries = (*SEEDED.entries, replace(SEEDED.entries[1], is_known=False, nick="\x1b[0m"))
    with redirect_stdout(text):
        print_report(build(seen(replace(SEEDED, entries=entries))))
    lines = [" ".join(line.split()) for line in text.getvalue().splitlines()]
    at = lines.index("Addresses of 10.32.0.0/16, 1 in use here")
    assert lines[at + 2 : at + 5] == [
        "ce:01:00:00:00:01(host1) 32768",
        "ce:02:00:00:00:02(\\x1b[0m) 32768 unreachable",
        "ce:02:00:00:00:02(host2) 32768",
    ]


@given(st.text(max_size=20), st.binary(min_size=6, max_size=6), st.text(max_size=20))
def test_any_text_of_others(nick: str, name: bytes, ident: str) -> None:
    shares = (PeerShare(PeerName(name), nick, 1, False, False),)
    view = seen(replace(SEEDED, shares=shares, pending_allocates=((ident, RANGE),)))
    page = status.ipam(build(view))
    assert page is not None
    assert page.count("\n") == 1 + len(view.membership.peers)
    assert all(line.isprintable() for line in page.splitlines())
