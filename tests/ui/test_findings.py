"""Tests of the web UI's list of faults that need attention."""

from __future__ import annotations

from dataclasses import replace

from msgspec.structs import replace as with_fields

from tests.ui.network import SimulatedMeshView
from tests.ui.views import overview, seen
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.control.password import NO_PASSWORD
from weftnet.ipam.address import Cidr
from weftnet.ui.findings import findings
from weftnet.ui.overview import Level, slow_from


def test_a_quiet_network_needs_nothing() -> None:
    view = seen(replace(SimulatedMeshView.of(5), unreachable=set(), slow=set()))
    assert findings(view) == []
    assert {host.level for host in view.hosts} == {Level.GOOD}


def test_addresses_that_run_short() -> None:
    small = replace(
        SimulatedMeshView.of(4), unreachable=set(), slow=set(), range=Cidr.parse("10.32.0.0/26")
    )
    assert seen(replace(small, used=0.75)).free() == 14  # the first and the last cannot be used
    assert seen(replace(small, used=0.75)).range_level is Level.GOOD
    (low,) = findings(seen(replace(small, used=0.88)))
    assert (low.level, low.code, low.text[:17]) == (
        Level.WARN,
        "addresses-low",
        "6 of 64 addresses",
    )
    full = seen(replace(small, used=1.0))
    assert (full.range_level, findings(full)[0].text[:17]) == (Level.BAD, "0 of 64 addresses")
    # the addresses of an unreachable host cannot be allocated
    half = seen(replace(small, used=0.75, unreachable={1, 2, 3}))
    assert (half.free(), half.free(reachable=False), half.range_level) == (3, 11, Level.WARN)


def test_what_is_slow_depends_on_the_others() -> None:
    assert slow_from([]) == slow_from([90.0]) == 250
    assert slow_from([0.3, 0.3, 90.0]) == 5  # less is nothing that anybody notices
    assert slow_from([20.0, 30.0, 90.0]) == 90
    assert slow_from([200.0, 210.0]) == 250


def test_many_slow_paths_are_summed_up() -> None:
    found = findings(
        seen(replace(SimulatedMeshView.of(30), unreachable=set(), slow=set(range(2, 10))))
    )
    assert len(found) == 4
    assert found[0].text.startswith("rack1-03 has a round-trip time of 122 ms, other hosts 0.3")
    assert found[-1].text == "5 more hosts are slow"


def test_the_worst_fault_comes_first_and_hosts_have_their_nicknames():
    view = SimulatedMeshView.of(5).view()
    first, *others = view.report.forwarders
    report = with_fields(view.report, forwarders=(with_fields(first, degraded="MTU 552"), *others))
    error = NodeWarning(WarningCode.FORWARDING_DISABLED, "forwarding is off")
    view = with_fields(view, report=report, service_warnings=(NO_PASSWORD, error))
    found = findings(overview(view))
    assert [(each.level, each.text[:17]) for each in found] == [
        (Level.BAD, "h5 is unreachable"),
        (Level.BAD, "forwarding is off"),
        (Level.WARN, "h2 is connected: "),
        (Level.WARN, "h3 has a round-tr"),
        (Level.GOOD, "no password: anyo"),
    ]
    assert found[2].text.endswith(": MTU 552")


def test_every_warning_of_the_node_is_shown() -> None:
    for code in WarningCode:
        view = SimulatedMeshView(["a", "b"]).view()
        view = with_fields(view, service_warnings=(NodeWarning(code, "text"),))
        assert [each.code for each in findings(overview(view))] == [code]
