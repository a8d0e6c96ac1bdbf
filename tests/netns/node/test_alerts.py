"""Tests of the shipped alert rules on the metrics of real nodes, one of which has a fault."""

from __future__ import annotations

import time
from collections.abc import Sequence
from pathlib import Path

import anyio
import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.monitoring.programs import ALERTS, alerts, in_short
from tests.netns.support import PASSWORD, netns
from tests.waiting import until
from weftnet.lab.host import Host, weft_environment
from weftnet.lab.lab import Lab

pytestmark = [
    *netns(),
    pytest.mark.daily,
    pytest.mark.timeout(400),
    pytest.mark.usefixtures("short_timers"),
]

_SETTLE_S = 150.0


async def scrape(hosts: Sequence[Host]) -> dict[str, str]:
    """Return the series that the rules read, as if they stayed as they are now."""
    rules, series = ALERTS.read_text(), {}
    for host in hosts:
        target = f'job="weave-net",instance="{host.address}:6782"'
        argv = ("curl", "-sf", "--unix-socket", host.http_socket, "http://localhost/metrics")
        text = (await host.run(*argv)).stdout
        series[f"up{{{target}}}"] = "1x30"
        for family in text_string_to_metric_families(text):
            for each in family.samples:
                if each.name in rules:
                    labels = "".join(f',{key}="{value}"' for key, value in each.labels.items())
                    series[f"{each.name}{{{target}{labels}}}"] = f"{each.value}x30"
    return series


async def raises(directory: Path, hosts: Sequence[Host], *wanted: str) -> dict[str, str]:
    """Wait until three scrapes in a row give just these alerts; return the last one."""
    limit, times = time.monotonic() + _SETTLE_S, 0
    while True:
        series = await scrape(hosts)
        found = in_short(alerts(directory, series)[30])
        times = times + 1 if found == list(wanted) else 0
        if times == 3:
            return series
        warnings = [key for key in series if key.startswith("weft_peer_warnings")]
        assert time.monotonic() < limit, (found, warnings)
        await anyio.sleep(1)


def drop(lab: Lab, host: Host, match: str) -> None:
    """Drop these packets from and to a host on the switch, and pass all others."""
    rules = "".join(f'{side} "{host.port}" {match} drop; ' for side in ("iifname", "oifname"))
    chain = f"chain forward {{ type filter hook forward priority 0; {rules} }}"
    text = f"add table bridge fault\ndelete table bridge fault\ntable bridge fault {{ {chain}; }}\n"
    lab.namespaces.tool(lab.switch.namespace, ["nft", "-f", "-"], text)


@pytest.mark.parametrize(
    "match",
    ["meta l4proto udp", "meta l4proto udp numgen random mod 100 < 30"],
    ids=["blocked", "lossy"],
)
async def test_udp_of_one_host(tmp_path: Path, match: str) -> None:
    async with Lab(6) as lab:
        *healthy, faulty = lab.hosts
        await lab.start_weft()
        series = await raises(tmp_path, lab.hosts)
        assert not [key for key in series if key.startswith("weft_peer_warnings")]
        drop(lab, faulty, match)
        for host in healthy:  # an idle link is seldom probed
            pings = ("ping", "-qi0.1", f"-w{_SETTLE_S:.0f}", faulty.containers[0].ipv4)
            host.containers[0].spawn(*pings)
        await raises(tmp_path, lab.hosts, "PathDegraded h6")
        await raises(tmp_path, healthy, "PathDegraded h6")


async def test_a_partitioned_host(tmp_path: Path) -> None:
    async with Lab(6) as lab:
        *healthy, faulty = lab.hosts
        await lab.start_weft()
        await faulty.ask_weft("expose")
        await faulty.run("sysctl", "-w", "net.ipv4.ip_forward=1")
        await raises(tmp_path, lab.hosts)
        lab.split(healthy, [faulty])
        await raises(tmp_path, healthy, "PeersLost owner-unreachable h6")
        await raises(tmp_path, lab.hosts, "Partitioned h6")


async def test_a_revoked_host(tmp_path: Path) -> None:
    async with Lab(6) as lab:
        *members, faulty = lab.hosts
        await lab.start_weft(keys=True)
        await raises(tmp_path, lab.hosts)
        await members[0].ask_weft("revoke", faulty.name)
        await raises(tmp_path, lab.hosts, "Error not-a-member h6")
        await raises(tmp_path, members, "Warning key-refused h6")

        async def has_stopped() -> bool:
            targets = await faulty.connections()
            return {each["Info"].rpartition("retry: ")[2] for each in targets} == {"never"}

        await until(has_stopped, "the revoked host stops dialling")
        for host in members:
            assert host.weft is not None
            assert host.weft.stderr().count("is revoked") <= 2  # its connection, and one refusal
        await faulty.run(
            *faulty.launch_argv(peers=[]),
            "--join",
            await members[0].invite(),
            env=weft_environment(),
        )
        await raises(tmp_path, lab.hosts)


async def test_a_host_with_another_password(tmp_path: Path) -> None:
    async with Lab(6) as lab:
        *healthy, faulty = lab.hosts
        await lab.start_weft(password=PASSWORD)
        await raises(tmp_path, lab.hosts)
        await faulty.stop_weft()
        await faulty.start_weft(peers=lab.targets(faulty), password=PASSWORD[::-1])
        await raises(tmp_path, lab.hosts, "Error password-mismatch h6")
        await raises(tmp_path, healthy, "Error password-mismatch h6")
        await faulty.stop_weft()
        await faulty.start_weft(peers=lab.targets(faulty), password=PASSWORD)
        await raises(tmp_path, lab.hosts)


async def test_a_host_whose_clock_is_off(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # namespaces share the wall clock, so only that of the node's Python is set an hour ahead
    shift = "import time\ntime.time = lambda now=time.time: now() + 3600\n"
    (tmp_path / "sitecustomize.py").write_text(shift)
    async with Lab(3) as lab:
        *healthy, faulty = lab.hosts
        for host in healthy:
            await host.start_weft(peers=lab.targets(host))
        monkeypatch.setenv("PYTHONPATH", str(tmp_path))
        await faulty.start_weft(peers=lab.targets(faulty))
        for host in lab.hosts:
            await host.run("sysctl", "-w", "net.ipv4.ip_forward=1")
            await host.expose("-h", host.name)
        await raises(tmp_path, lab.hosts, "Warning clock-skew h3")
        await raises(tmp_path, healthy, "Warning clock-skew h3")
