"""Tests of the alert rules, evaluated by promtool on test series, and of their chart objects.

tests/netns/node/test_alerts.py evaluates them on the metrics of real nodes.
"""

from __future__ import annotations

import re
import subprocess
from collections.abc import Callable, Iterable
from itertools import chain
from pathlib import Path
from typing import Self

import pytest
import yaml

from tests.helm import needs_helm, render
from tests.monitoring.programs import ALERTS, DASHBOARD, alerts, in_short, program, rendered
from tests.tree import ROOT
from weftnet.contract.warnings import Severity, WarningCode

RULES = [
    each for each in yaml.safe_load(ALERTS.read_text())["groups"][0]["rules"] if "alert" in each
]
_SEVERITIES = {code.value: code.severity for code in WarningCode}


class SimulatedMetrics:
    """The series of the healthy hosts h1, h2 and so on, and faults that change them."""

    def __init__(self, size: int = 6) -> None:
        self.hosts = range(1, size + 1)
        self._series: dict[tuple[int, str], str] = {}
        for host in self.hosts:
            self.set(host, f'weft_info{{name="p{host}",nickname="h{host}",version="1"}}', "1x40")
            self.set(host, "up{}", "1x40").set(host, "weft_ready{}", "1x40")
            self.set(host, "weft_peers{}", f"{size}x40")
            self.set(host, 'weft_routes{route="unreachable"}', "0x40")
            self.set(host, "weft_router_uptime_seconds{}", "0+60x40")
            self.set(host, "weave_connection_terminations_total{}", "4x40")

    def series(self, labels: str = 'job="weave-net"') -> dict[str, str]:
        return {
            key.replace("{", f'{{{labels},instance="192.0.2.{host}:6782",'): values
            for (host, key), values in self._series.items()
        }

    def others(self, *hosts: int) -> list[int]:
        return [each for each in self.hosts if each not in hosts]

    def set(self, host: int, key: str, values: str) -> Self:
        self._series[host, key] = values
        return self

    def warn(
        self, hosts: Iterable[int], code: str, *about: int | str, values: str = "1x40"
    ) -> Self:
        severity = _SEVERITIES.get(code, Severity.WARNING)
        for host in hosts:
            self.set(host, f'weft_warnings{{code="{code}",severity="{severity}"}}', values)
            for each in about:
                whom = _of_peer(each) if isinstance(each, int) else f'nickname="{each}"'
                self.set(host, f'weft_peer_warnings{{code="{code}",{whom}}}', values)
        return self

    def mutual(self, code: str, some: list[int], others: list[int] | None = None) -> Self:
        """Let some hosts and others, by default all, report each other."""
        for one in some:
            for other in self.others(one) if others is None else others:
                for host, peer in ((one, other), (other, one)):
                    self.warn([host], code, peer)
                    if code.startswith(("link-", "udp-")):
                        self.set(host, f"weft_peer_degraded{{{_of_peer(peer)}}}", "1x40")
        return self

    def split(self, *parts: list[int]) -> Self:
        """Split these parts off; their hosts and the others report each other as lost."""
        for part in (*parts, self.others(*chain(*parts))):
            for host in part:
                self.set(host, "weft_peers{}", f"{len(part)}x40")
            self.warn(part, "owner-unreachable", *self.others(*part))
            self.warn(part, "peer-unreachable", *self.others(*part))
        return self

    def off(self, host: int) -> Self:
        """Switch a host off after it was scraped once."""
        for key, values in self.split([host])._series.items():
            if key[0] == host:
                self._series[key] = f"{re.split('[x+]', values)[0]} stale"
        return self.set(host, "up{}", "1 0x39")

    def not_scraped(self, *hosts: int) -> Self:
        self._series = {key: each for key, each in self._series.items() if key[0] not in hosts}
        return self

    def revoked(self, host: int) -> Self:
        self.split([host]).warn([host], "not-a-member").warn([host], "key-refused", 1)
        return self.warn(self.others(host), "key-refused", host)

    def flaps(self, per_minute: dict[int, int]) -> Self:
        for host, count in per_minute.items():
            self.set(host, "weave_connection_terminations_total{}", f"0+{count}x40")
        return self


def _of_peer(host: int) -> str:
    return f'peer="p{host}",nickname="h{host}"'


ALL = [1, 2, 3, 4, 5, 6]
FIVE = ALL[:5]
ATTACH_FAILURES = 'weft_attach_failures_total{operation="attach"}'
#: Cause → how it shows among six hosts, and its alerts.
CAUSES: dict[str, tuple[Callable[[SimulatedMetrics], SimulatedMetrics], str]] = {
    "nothing": (lambda net: net, ""),
    "a host is off": (lambda net: net.off(6), "Down h6"),
    "a host has always been off": (
        lambda net: net.off(6).not_scraped(6).set(6, "up{}", "0x40"),
        "Down 192.0.2.6:6782",
    ),
    "a host is off, and not scraped": (
        lambda net: net.off(6).not_scraped(6),
        "PeersLost owner-unreachable h6",
    ),
    "most hosts are off, and not scraped": (
        lambda net: net.split([3, 4, 5, 6]).not_scraped(3, 4, 5, 6),
        "; ".join(f"PeersLost owner-unreachable h{each}" for each in (3, 4, 5, 6)),
    ),
    "a peer has never responded": (
        lambda net: net.warn(ALL, "peer-unreachable", "192.0.2.9"),
        "PeersLost peer-unreachable 192.0.2.9",
    ),
    "a host drops UDP": (
        lambda net: net.mutual("link-silent", [6]).mutual("udp-blocked", [6], [1]),
        "PathDegraded h6",
    ),
    "a host drops UDP, and is not scraped": (
        lambda net: net.mutual("udp-blocked", [6]).not_scraped(6),
        "PathDegraded h6",
    ),
    "a host drops UDP, and only it is scraped": (
        lambda net: net.mutual("udp-blocked", [6]).not_scraped(*FIVE),
        "PathDegraded h6",
    ),
    "a host drops UDP, and no frames pass": (
        lambda net: net.mutual("udp-blocked", [6]).set(
            6, 'weft_routes{route="unreachable"}', "5x40"
        ),
        "Partitioned h6",
    ),
    "two hosts have bad links": (
        lambda net: net.mutual("link-lossy", [5]).mutual("link-flapping", [6]),
        "PathDegraded h5; PathDegraded h6",
    ),
    "a host in a thin mesh is lossy": (
        lambda net: net.mutual("link-lossy", [6], [1, 5]),
        "PathDegraded h6",
    ),
    "one link is lossy": (lambda net: net.mutual("link-lossy", [2], [3]), "PathDegraded h2, h3"),
    "a link flaps, and is up at each scrape": (
        lambda net: net.warn(FIVE, "link-flapping", 6).warn([6], "link-flapping", *FIVE),
        "PathDegraded h6",
    ),
    "UDP is blocked between two sites": (
        lambda net: net.mutual("udp-blocked", [1, 2, 3], [4, 5, 6]),
        "PathDegraded h1, h2, h3, h4, h5, h6",
    ),
    "a host is revoked": (lambda net: net.revoked(6), "Error not-a-member h6"),
    "a host is revoked, and not scraped": (
        lambda net: net.revoked(6).not_scraped(6),
        "Warning key-refused h6",
    ),
    "a host is cut off": (lambda net: net.split([6]), "Partitioned h6"),
    "two hosts are cut off together": (lambda net: net.split([5, 6]), "Partitioned h5, h6"),
    "an even split": (lambda net: net.split([4, 5, 6]), "Partitioned h1, h2, h3, h4, h5, h6"),
    "one host is off, and another drops UDP": (
        lambda net: net.mutual("udp-blocked", [5]).off(6),
        "Down h6; PathDegraded h5",
    ),
    "a clock is off": (
        lambda net: net.mutual("clock-skew", [6]),
        "Warning clock-skew h6",
    ),
    "a host has another password": (
        lambda net: net.split([6]).mutual("password-mismatch", [6]),
        "Error password-mismatch h6",
    ),
    "a host has another password, and so no IPAM ring": (
        lambda net: net.split([6]).mutual("password-mismatch", [6]).set(6, "weft_ready{}", "0x40"),
        "Error password-mismatch h6",
    ),
    "a new host has another password": (
        lambda net: net.split([6]).warn([1], "password-mismatch", "192.0.2.6"),
        "Partitioned h6",
    ),
    "a host has another password, and is not scraped": (
        lambda net: net.split([6]).mutual("password-mismatch", [6]).not_scraped(6),
        "Error password-mismatch h6",
    ),
    "a stranger has another password": (
        lambda net: net.warn([1, 2], "password-mismatch", "192.0.2.9"),
        "Error password-mismatch 192.0.2.9",
    ),
    "a disk is full": (
        lambda net: (
            net.warn([6], "state-not-writable")
            .warn([6], "task-failing")
            .set(6, ATTACH_FAILURES, "0+1x40")
        ),
        "Error state-not-writable h6",
    ),
    "two disks are full": (
        lambda net: net.warn([5, 6], "state-not-writable"),
        "Error state-not-writable h5; Error state-not-writable h6",
    ),
    "a container name is used twice": (
        lambda net: net.warn(ALL, "container-name-twice", 2, 6),
        "Warning container-name-twice h2, h6",
    ),
    "addresses run low": (lambda net: net.warn(ALL, "addresses-low"), "Warning addresses-low"),
    "one node has no API server": (
        lambda net: net.warn([6], "api-unreachable"),
        "Warning api-unreachable h6",
    ),
    "a process was restarted": (
        lambda net: net.warn([6], "process-restarted"),
        "Warning process-restarted h6",
    ),
    "a router keeps restarting": (
        lambda net: (
            net.warn([6], "process-restarted")
            .mutual("link-flapping", [6])
            .set(6, "weft_router_uptime_seconds{}", "70 10 " * 20)
        ),
        "Restarting h6",
    ),
    "an operator restarts a node again and again": (
        lambda net: net.warn([6], "process-restarted", values="0x40").set(
            6, "weft_router_uptime_seconds{}", "70 10 " * 20
        ),
        "",
    ),
    "a router is down": (
        lambda net: net.set(6, "weft_ready{}", "0x40").mutual("link-silent", [6]),
        "NotReady h6",
    ),
    "the connections of a host keep ending": (
        lambda net: net.flaps(dict.fromkeys(FIVE, 4) | {6: 20}),
        "ConnectionsFlapping h6",
    ),
    "all connections keep ending": (
        lambda net: net.flaps(dict.fromkeys(ALL, 20)),
        "ConnectionsFlapping",
    ),
    "containers get no interface": (
        lambda net: net.set(6, ATTACH_FAILURES, "0+1x40"),
        "AttachFailing h6",
    ),
}
#: The same for two hosts, where a fault that both ends see alike may be that of either.
OF_TWO: dict[str, tuple[Callable[[SimulatedMetrics], SimulatedMetrics], str]] = {
    "off": (lambda net: net.off(2), "Down h2"),
    "revoked": (lambda net: net.revoked(2), "Error not-a-member h2"),
    "cut off": (lambda net: net.split([2]), "Partitioned h1, h2"),
    "UDP": (lambda net: net.mutual("udp-blocked", [2]), "PathDegraded h1, h2"),
    "password": (lambda net: net.split([2]).mutual("password-mismatch", [2]), "Partitioned h1, h2"),
    "clock": (lambda net: net.mutual("clock-skew", [2]), "Warning clock-skew h1, h2"),
}


def raised(directory: Path, networks: dict[str, SimulatedMetrics]) -> dict[str, str]:
    """Return the alerts, pending ones too, of networks that one Prometheus scrapes as clusters."""
    series: dict[str, str] = {}
    for name, net in networks.items():
        series |= net.series(f'job="weave-net",cluster="{name}"')
    found = alerts(directory, series)[30]
    assert all(each["alertstate"] == "firing" for each in found), found
    return {
        name: "; ".join(in_short(each for each in found if each["cluster"] == name))
        for name in networks
    }


def test_one_cause_raises_one_alert(tmp_path: Path) -> None:
    networks = {name: stage(SimulatedMetrics()) for name, (stage, _) in CAUSES.items()}
    assert raised(tmp_path, networks) == {name: wanted for name, (_, wanted) in CAUSES.items()}


def test_two_hosts(tmp_path: Path) -> None:
    networks = {name: stage(SimulatedMetrics(2)) for name, (stage, _) in OF_TWO.items()}
    assert raised(tmp_path, networks) == {name: wanted for name, (_, wanted) in OF_TWO.items()}


def test_each_alert_has_a_cause_in_these_tests(tmp_path: Path) -> None:
    assert in_short(alerts(tmp_path, {})[30]) == ["Absent"]
    names = {"Absent", *(each[1].partition(" ")[0] for each in CAUSES.values() if each[1])}
    assert {f"Weftnet{name}" for name in names} == {each["alert"] for each in RULES}


def test_each_warning_alone_raises_one_alert(tmp_path: Path) -> None:
    found = raised(tmp_path, {code: SimulatedMetrics(3).warn([1], code) for code in WarningCode})
    for code, text in found.items():
        assert bool(text) == (_SEVERITIES[code] is not Severity.INFO), code
        assert ";" not in text, code
        is_critical = _SEVERITIES[code] is Severity.ERROR and code != WarningCode.UDP_BLOCKED
        assert text.startswith("Error") == is_critical, code


def test_the_rules_name_only_codes_that_exist() -> None:
    lists = re.findall(r'"code", "([^"]+)"', ALERTS.read_text())
    for pattern in re.findall(r"[^|(]+(?:\([^)]*\))?", "|".join(lists)):
        assert any(re.fullmatch(pattern, code) for code in WarningCode), pattern


def test_an_alert_has_the_labels_of_the_faulty_hosts_target(tmp_path: Path) -> None:
    series = SimulatedMetrics().mutual("udp-blocked", [6]).series('job="weave-net",team="a"')
    (alert,) = alerts(tmp_path, series)[30]
    assert (alert["instance"], alert["team"]) == ("192.0.2.6:6782", "a")
    assert (alert["severity"], alert["summary"]) == ("warning", "Degraded links: h6")


def test_a_summary_without_a_host_names_the_nodes_that_report_it(tmp_path: Path) -> None:
    (alert,) = alerts(tmp_path, SimulatedMetrics(8).warn(range(1, 9), "addresses-low").series())[30]
    assert alert["summary"] == "addresses-low: reported by h1, h2, h3, h4, h5, h6 and others"


def test_each_job_is_a_network(tmp_path: Path) -> None:
    series = SimulatedMetrics(3).series() | SimulatedMetrics().split([6]).series('job="other"')
    assert not alerts(tmp_path, series)[30]
    rules = tmp_path / "alerts.yaml"
    rules.write_text(ALERTS.read_text().replace('job="weave-net"', 'job=~"weave-net|other"'))
    assert in_short(alerts(tmp_path, series, rules=rules)[30]) == ["Partitioned h6"]


@pytest.mark.parametrize(("size", "named"), [(6, "h6"), (2, "h1, h2")])
def test_a_host_that_is_partitioned_repeatedly(tmp_path: Path, size: int, named: str) -> None:
    net = SimulatedMetrics(size).mutual("link-flapping", [size])
    for host in net.hosts:
        lost = size - 1 if host == size else 1
        net.set(host, 'weft_routes{route="unreachable"}', f"0 0 0 {lost} {lost} " * 8)
    for found in alerts(tmp_path, net.series(), range(30, 40)).values():
        assert in_short(found) == [f"PathDegraded {named}"]
        assert found[0]["alertstate"] == "firing"


def test_passing_events_fire_no_alert(tmp_path: Path) -> None:
    """An update, a restarted peer and one failed pod."""
    net = SimulatedMetrics(3)
    for key, values in {
        "up{}": "1 1 0 0 1x36",
        'weft_info{name="p1",nickname="h1",version="1"}': "1 1 stale",
        'weft_info{name="p1",nickname="renamed",version="2"}': "_ _ _ _ 1x36",
        "weft_ready{}": "1 1 _ _ 0 1x35",
        "weft_peers{}": "3 3 _ _ 1 2 3x34",
        "weft_router_uptime_seconds{}": "900 960 _ _ 0+60x36",
        "weave_connection_terminations_total{}": "4 4 _ _ 0 6 20x34",
        ATTACH_FAILURES: "0x8 3x30",
        f"weft_peer_degraded{{{_of_peer(2)}}}": "0 0 _ _ 1 1 0x34",
    }.items():
        net.set(1, key, values)
    net.warn([1], "udp-blocked", 2, values="_ _ _ _ 1 1 stale")
    net.warn([1], "peer-unreachable", 3, values="1x10 stale")
    found = alerts(tmp_path, net.series(), range(40))
    assert {each["alertstate"] for some in found.values() for each in some} == {"pending"}
    assert not found[39]


def test_the_manual_lists_each_alert() -> None:
    page = (ROOT / "docs" / "operate" / "monitoring.md").read_text()
    listed = re.findall(r"(?m)^\| `(Weftnet\w+)` \| (\w+) \|.*\| ?(\d*)(?: min)? \|$", page)
    assert listed == [
        (each["alert"], each["labels"]["severity"], each.get("for", "").removesuffix("m"))
        for each in RULES
    ]


def test_the_manual_has_a_configuration_for_hosts(tmp_path: Path) -> None:
    page = (ROOT / "docs" / "operate" / "monitoring.md").read_text()
    text = page.partition("## Alerts")[2].split("```")[1].removeprefix("yaml")
    config = tmp_path / "prometheus.yml"
    config.write_text(text.replace("/usr/share/weftnet", str(ALERTS.parent)))
    subprocess.run([program("promtool"), "check", "config", config], check=True)


@needs_helm
def test_the_chart_contains_the_files_and_the_values() -> None:
    found = rendered(
        port=9782,
        podMonitor={"interval": "1m", "labels": {"release": "one"}},
        rules={"labels": {"release": "two"}},
        dashboard={"namespace": "grafana"},
    )
    monitor, rules, dashboard = (
        found[each] for each in ("PodMonitor", "PrometheusRule", "ConfigMap")
    )
    assert rules["spec"] == yaml.safe_load(ALERTS.read_text())
    assert dashboard["data"] == {"weftnet.json": DASHBOARD.read_text()}
    assert dashboard["metadata"]["namespace"] == "grafana"
    assert dashboard["metadata"]["labels"]["grafana_dashboard"] == "1"
    assert [each["metadata"]["labels"]["release"] for each in (monitor, rules)] == ["one", "two"]
    (endpoint,) = monitor["spec"]["podMetricsEndpoints"]
    assert endpoint["interval"] == "1m"
    assert "$1:9782" in [each.get("replacement") for each in endpoint["relabelings"]]
    off = render({"metrics": {"enabled": False, "podMonitor": {"enabled": True}}})
    assert "PodMonitor/weave-net" not in off
