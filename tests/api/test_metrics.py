"""Tests of the Prometheus metrics: Weave Net's names and labels, and Weftnet's own.

A metric whose value is unknown must be absent.
"""

from __future__ import annotations

import re

from msgspec.structs import replace
from prometheus_client.parser import text_string_to_metric_families

from tests.api.views import SEEDED, THEM, forwarder, live, member, node, sample, seen, target
from weftnet.api.app import METRICS_TYPE
from weftnet.api.node_view import NodeView
from weftnet.api.views.metrics import OF_CONTROL, OF_ROUTER, exposition
from weftnet.api.views.report import build
from weftnet.containers.attachments import AttachmentsView, Durations
from weftnet.contract.counters import DROP_REASONS, Counter
from weftnet.contract.ipc import FlowCacheReport
from weftnet.contract.members import MembersView
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.host.service import HostView
from weftnet.nameserver.status import NamesView
from weftnet.policy.status import PolicyView

_PEER = (("nickname", "host2"), ("peer", str(THEM)))


def _scrape(view: NodeView) -> dict[tuple[str, tuple[tuple[str, str], ...]], float]:
    """(name, sorted labels) → value."""
    return {
        (each.name, tuple(sorted(each.labels.items()))): each.value
        for family in text_string_to_metric_families(exposition(build(view)).decode())
        for each in family.samples
    }


def _of(view: NodeView, name: str) -> dict[tuple[tuple[str, str], ...], float]:
    return {labels: value for (found, labels), value in _scrape(view).items() if found == name}


def test_connections_of_the_vectors() -> None:
    """The lines of the two names that we share, as Weave wrote them."""
    theirs = sample("/metrics")["body"].splitlines()
    view = node(
        member(
            connections=(target("connecting"), target("failed", "x"), live(state="pending")),
            termination_count=1,
        )
    )
    ours = exposition(build(view)).decode().splitlines()
    for name in ("weave_connection_terminations_total", "weave_connections"):
        expected = sorted(line for line in theirs if line.startswith((name + " ", name + "{")))
        assert expected
        found = sorted(line for line in ours if line.startswith((name + " ", name + "{")))
        assert [_unordered(line) for line in found] == [_unordered(line) for line in expected]
        assert f"# TYPE {name} " in "\n".join(ours)
    assert sample("/metrics")["content_type"] == METRICS_TYPE


def _unordered(line: str) -> tuple[list[str], float]:
    labels, _, value = line.partition("{")[2].rpartition("} ")
    return sorted(labels.split(",")), float(value or line.rsplit(maxsplit=1)[-1])


def test_sealed_connections() -> None:
    view = node(
        member(connections=(live(encrypted=True), live(encrypted=True), live(trusted=True)))
    )
    key = {"state": "established", "type": "sleeve"}
    assert _of(view, "weave_connections") == {
        tuple(sorted((key | {"encryption": "yes"}).items())): 2,
        tuple(sorted((key | {"encryption": ""}).items())): 1,
    }


def test_warning_metrics_name_the_affected_peers() -> None:
    def named(
        *about: str, code: WarningCode = WarningCode.PASSWORD_MISMATCH
    ) -> set[tuple[str, str]]:
        found = (NodeWarning(code, "x", about=about), NodeWarning(code, "y", about=about))
        view = node(member(remembered={THEM: "192.0.2.2:6783"}), mesh_warnings=found)
        labels = map(dict, _of(view, "weft_peer_warnings"))
        return {(each["peer"], each["nickname"]) for each in labels}

    assert named() == named(str(THEM), code=WarningCode.IPV6_PREFIX_MISSING) == set()
    assert named(str(THEM), "192.0.2.2", "192.0.2.2:6783") == {(str(THEM), "host2")}
    assert named("192.0.2.9") == {("", "192.0.2.9")}
    assert len(named(*(f"198.51.100.{each}" for each in range(250)))) == 16


def test_per_peer() -> None:
    view = node(
        forwarders=(forwarder(rtt_us=1500, pmtu_bytes=1500, cipher="secretbox", degraded="x"),)
    )
    for name, value in {
        "weft_peer_mtu_bytes": 1438,
        "weft_peer_path_mtu_bytes": 1500,
        "weft_peer_rtt_seconds": 0.0015,
        "weft_peer_degraded": 1,
        "weft_peer_tx_bytes_total": 8000,
        "weft_peer_tx_datagrams_total": 9,
        "weft_peer_tx_frames_total": 10,
        "weft_peer_rx_bytes_total": 5000,
        "weft_peer_rx_datagrams_total": 6,
        "weft_peer_rx_frames_total": 7,
    }.items():
        assert _of(view, name) == {_PEER: value}, name
    assert _of(view, "weft_peer_cipher") == {(("cipher", "secretbox"), *_PEER): 1}


def test_what_is_not_known_is_left_out() -> None:
    names = {name for name, _ in _scrape(node())}
    assert not names & {"weft_peer_rtt_seconds", "weft_peer_path_mtu_bytes"}
    down = {name for name, _ in _scrape(node(up=False))}
    assert not [name for name in down if name.startswith(("weft_peer_", "weft_drops", "weft_tap"))]
    assert _of(node(up=False), "weft_ready") == {(): 0}
    assert _of(node(), "weft_ready") == {(): 1}
    assert not [name for name in names | down if "ipam" in name or "dns" in name]


def test_every_counter_is_exported_once() -> None:
    view = node()
    drops = _of(view, "weft_drops_total")
    assert len(drops) == len(DROP_REASONS)
    assert drops[(("reason", "stp"),)] == 2
    scraped = _scrape(view)
    for counter in Counter:
        if counter not in DROP_REASONS:
            assert (f"weft_{counter}_total", ()) in scraped
    assert scraped["weft_captured_frames_total", ()] == 15
    assert scraped["weft_bridge_repairs_total", ()] == 1
    assert scraped["weft_macs", ()] == 1
    assert len(_of(view, "weft_tap_errors_total")) == 2
    assert ("process_resident_memory_bytes", ()) in scraped


def test_hostile_nicknames_do_not_break_the_format() -> None:
    nick = 'a"}\nweft_ready 7\x1b\\'
    view = node(
        member(connections=(live(nick=nick),)), forwarders=(forwarder(nick=nick, rtt_us=1),)
    )
    scraped = _scrape(view)
    assert scraped["weft_ready", ()] == 1
    (labels,) = _of(view, "weft_peer_rtt_seconds")
    assert dict(labels)["nickname"] == 'a"}\\x0aweft_ready 7\\x1b\\'


def test_containers() -> None:
    attach = Durations()
    attach.counts[0], attach.counts[2], attach.sum_s, attach.failures = 3, 1, 0.07, 2
    view = node(containers=AttachmentsView(4, 1, attach, Durations(), repairs=7))
    assert _of(view, "weft_port_repairs_total") == {(): 7}
    assert _of(view, "weft_attachments") == {
        (("state", "attached"),): 4,
        (("state", "pending"),): 1,
    }
    buckets = _of(view, "weft_attach_seconds_bucket")
    assert buckets[("le", "0.01"), ("operation", "attach")] == 3
    assert buckets[("le", "0.05"), ("operation", "attach")] == 4
    assert buckets[("le", "+Inf"), ("operation", "attach")] == 4
    assert _of(view, "weft_attach_seconds_count")[(("operation", "attach"),)] == 4
    assert _of(view, "weft_attach_failures_total") == {
        (("operation", "attach"),): 2,
        (("operation", "detach"),): 0,
    }
    assert _of(node(), "weft_attachments") == {}


def test_a_peer_without_echoes_keeps_its_rtt_metric() -> None:
    view = node(forwarders=(forwarder(rtt_us=7400, echoes=False),))
    assert list(_of(view, "weft_peer_rtt_seconds").values()) == [0.0074]


def test_every_row_of_the_table_finds_its_field() -> None:
    """A misspelt key would leave its metric out, as if the value were unknown."""
    counted = dict.fromkeys(("queries", "forwarded", "unanswered", "damaged"), 1)
    of_host = dict.fromkeys(("reconciles", "restored", "failures", "bridge_changes", "loops"), 1)
    view = replace(
        seen(SEEDED),
        report=replace(node().report, flow_cache=FlowCacheReport()),
        names=NamesView("weave.local.", (), (), 1, 0, 0, list, counted),
        host=HostView((), of_host),
        containers=AttachmentsView(0, 0, Durations(), Durations()),
        members=MembersView("", True, "", ()),
        policy=PolicyView((), 0, 0, ()),
    )
    types = re.findall(r"# TYPE (we\S+) (\w+)", exposition(build(view)).decode())
    assert types == [(each.name, each.kind) for each in OF_CONTROL | OF_ROUTER]
