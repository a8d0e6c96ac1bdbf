"""Tests of the list of warnings that status, report, metrics and ``weft doctor`` share."""

import json
import re
from collections import defaultdict

from msgspec import to_builtins
from msgspec.structs import replace

from tests.api.views import SEEDED, node, seen
from weftnet.api.views import metrics, status
from weftnet.api.views.printable import json_text
from weftnet.api.views.report import build
from weftnet.api.views.warnings import warnings
from weftnet.contract.members import MemberRecord, MemberRole, MembersView
from weftnet.contract.warnings import NodeWarning, WarningCode, from_report
from weftnet.control.password import NO_PASSWORD
from weftnet.host.service import HostView
from weftnet.ipam.status import Waiting, WaitReason
from weftnet.kube_pod.control import PodRemedies

LOOP = NodeWarning(WarningCode.LAN_LOOP, "a loop", "run 'ip link delete a'", "a")
VIEW = node(mesh_warnings=(NO_PASSWORD,), host=HostView((), defaultdict(int), (LOOP,)))


def test_status_shows_the_most_severe_warning_first_with_its_code():
    first, second = re.findall(r"Warning: (.*)", status.summary(build(VIEW)))
    assert first == "a loop; run 'ip link delete a' [lan-loop]"
    assert second.endswith("give --password-file [no-password]")


def test_the_report_keeps_its_sentences_and_adds_records():
    found = json.loads(json_text(build(VIEW)))
    assert found["Warnings"] == [str(LOOP), str(NO_PASSWORD)]
    assert found["WarningDetails"][0] == {
        "Code": "lan-loop",
        "Severity": "error",
        "Text": "a loop",
        "Remedy": "run 'ip link delete a'",
        "Subject": "a",
        "About": [],
    }
    assert from_report(found) == [LOOP, NO_PASSWORD]


def test_reports_of_other_releases_are_read():
    assert from_report({"Warnings": ["a sentence"]}) == []
    newer = {**to_builtins(LOOP), "Code": "not-invented-yet"}
    assert from_report({"WarningDetails": [newer, to_builtins(LOOP)]}) == [LOOP]


def test_the_metric_has_a_series_for_every_code():
    text = metrics.exposition(build(VIEW)).decode()
    found = dict(re.findall(r'weft_warnings\{code="(.*?)",severity="\w+"\} (\d+)', text))
    assert found == dict.fromkeys(WarningCode, "0") | {"lan-loop": "1", "no-password": "1"}


def test_in_a_pod_the_remedy_names_the_variable():
    assert "WEFT_HOST_KEYS=1" in warnings(replace(VIEW, remedies=PodRemedies()))[1].remedy


def test_in_a_pod_no_remedy_needs_a_command_line():
    given = tuple(NodeWarning(code, "", "give --no-dns") for code in WarningCode)
    for each in warnings(replace(node(mesh_warnings=given), remedies=PodRemedies())):
        assert "--" not in each.remedy or "EXTRA_ARGS" in each.remedy, each


def test_in_a_pod_a_blocked_allocation_names_no_command_of_a_host():
    waiting = tuple(Waiting("pod", "weft rmpeer, --name", reason) for reason in WaitReason)
    found = warnings(replace(seen(replace(SEEDED, waiting=waiting)), remedies=PodRemedies()))
    assert len(found) == sum(each.stuck for each in waiting)
    assert not [each for each in found if "rmpeer" in each.line or "--" in each.line]


def test_addresses_of_unreachable_peers_do_not_count_as_free():
    ours, theirs = SEEDED.entries
    nearly_full = replace(SEEDED, entries=(replace(ours, free=101), theirs))
    assert warnings(seen(nearly_full)) == []
    shares = (SEEDED.shares[0], replace(SEEDED.shares[1], reachable=False))
    owner, low = warnings(seen(replace(nearly_full, shares=shares)))
    assert (owner.code, low.code) == ("owner-unreachable", "addresses-low")
    assert low.text.startswith("100 of 65536 addresses")


def test_an_unreachable_owner_has_its_nickname_from_the_member_list():
    lost = replace(SEEDED.shares[1], nick="", reachable=False)
    members = MembersView(
        "", True, "", (MemberRecord(str(lost.peer), "db1", "", MemberRole.MEMBER),)
    )
    view = seen(replace(SEEDED, shares=(SEEDED.shares[0], lost)))
    (warning,) = warnings(replace(view, members=members))
    assert warning.text.startswith(f"{lost.peer}(db1) is unreachable")


def test_a_rejected_ring_and_an_address_conflict_have_different_codes():
    known = replace(SEEDED, refusals=("another range",), conflicts=("in use twice",))
    assert [each.code for each in warnings(seen(known))] == ["ring-rejected", "address-conflict"]


def test_a_ring_of_50000_tokens_is_large():
    for tokens, codes in ((49_999, []), (50_000, ["ring-large"])):
        known = replace(SEEDED, entries=SEEDED.entries[:1] * tokens)
        assert [each.code for each in warnings(seen(known))] == codes
