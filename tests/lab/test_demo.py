"""Tests of ``weft demo`` as a user runs it. All but the tests of its errors need root."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import permutations
from pathlib import Path

import pytest
from msgspec.structs import replace

from tests.lab.leftovers import environment, processes
from tests.waiting import until_sync
from weftnet.base.errors import WeftError
from weftnet.lab.demo import __main__ as demo
from weftnet.lab.demo import view
from weftnet.lab.demo.names import ping_by_name
from weftnet.lab.demo.results import ContainerResult, Findings, PairResult, RawResult, Summary
from weftnet.lab.demo.run import measure_pair, trace
from weftnet.lab.host import weft_argv
from weftnet.lab.lab import Lab

DEMO = [*weft_argv(), "demo"]
TIMEOUT_S = 200

pytestmark = pytest.mark.timeout(TIMEOUT_S + 20)


def run_demo(*arguments: str) -> subprocess.CompletedProcess[str]:
    """Run the demo to its end, which has to be a success."""
    done = subprocess.run(
        [*DEMO, *arguments],
        capture_output=True,
        text=True,
        check=False,
        env=environment("none"),
        timeout=TIMEOUT_S,
    )
    assert done.returncode == 0, done.stderr
    return done


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--nodes", "1"], "weft demo: --nodes 1: a demo needs at least 2"),
        (["--nodes", "999"], "weft demo: --nodes 999: give a number from 1 to 200"),
        (["--topology", "star"], "weft demo: --topology star: give one of mesh, line, ring"),
        (["--seconds", "0"], "weft demo: --seconds 0: give at least 1"),
        (
            ["--details", "--json"],
            "weft demo: --details: cannot be combined with --json; omit one of them",
        ),
    ],
)
def test_wrong_options(
    arguments: list[str], message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert demo.main(arguments) == 1
    assert capsys.readouterr() == ("", message + "\n")


def test_not_root(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    assert demo.main(["--json"]) == 1
    out, err = capsys.readouterr()
    assert out == ""
    assert err == (
        "weft demo: the lab creates network namespaces and needs root: run it with sudo\n"
    )


@pytest.mark.netns
def test_missing_tools(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    assert demo.main([]) == 1
    err = capsys.readouterr().err
    assert err.count("\n") == 1
    assert "apt-get install ethtool iperf3 iproute2 iputils-ping nftables" in err


def after(command: str) -> list[str]:
    """Return a prefix that runs a shell command first, in a mount namespace of its own."""
    return ["unshare", "--mount", "sh", "-c", f'{command} && exec "$@"', "sh"]


def without(capability: str) -> list[str]:
    return ["setpriv", f"--bounding-set=-{capability}", f"--inh-caps=-{capability}"]


@pytest.mark.netns
@pytest.mark.parametrize(
    ("prefix", "reason"),
    [
        (without("net_admin"), "root lacks NET_ADMIN"),
        (without("sys_admin"), "root lacks SYS_ADMIN"),
        (after("mount -t tmpfs none /dev/net"), "/dev/net/tun is missing"),
        (after("mount --bind -o nodev /dev/net/tun /dev/net/tun"), "cannot open /dev/net/tun"),
    ],
)
def test_a_machine_that_cannot_run_nodes(prefix: list[str], reason: str) -> None:
    done = subprocess.run([*prefix, *DEMO], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (1, "")
    (line,) = done.stderr.splitlines()
    assert line.startswith(f"weft demo: this machine cannot run nodes: {reason}")


@pytest.mark.netns
def test_one_screen() -> None:
    done = run_demo("--nodes", "2")
    lines = (done.stderr + done.stdout).splitlines()
    assert len(lines) <= 22  # the default's third node and the prompt need a line each
    assert max(map(len, lines)) <= 80
    rows = [line.split() for line in lines if ".weave.local" in line]
    assert [(*row[:2], " ".join(row[3:])) for row in rows] == [
        ("c1.weave.local", "h1", "1 of 1 1 of 1"),
        ("c2.weave.local", "h2", "1 of 1 1 of 1"),
    ]
    assert "All containers reach each other by address and by name." in lines
    for expected in ("IPv4, encrypted (", "MTU 1414", "median of 2 pairs", "weft demo --details"):
        assert expected in done.stdout
    for path in ("encrypted (router)", "unencrypted (kernel)"):
        (row,) = (line for line in lines if line.startswith(path))
        assert float(row.split()[-2]) > 0


@pytest.mark.netns
@pytest.mark.daily
@pytest.mark.parametrize("how", [(), ("--encrypted",)], ids=["keys", "password"])
def test_json_of_an_encrypted_line(how: tuple[str, ...]) -> None:
    done = run_demo("--nodes", "3", "--topology", "line", *how, "--json")
    summary = json.loads(done.stdout)  # and nothing else
    assert (summary["nodes"], summary["topology"], summary["encrypted"]) == (3, "line", True)
    names = [each["name"] for each in summary["containers"]]
    assert names == ["c1", "c2", "c3"]
    assert [(pair["from"], pair["to"]) for pair in summary["pairs"]] == [*permutations(names, 2)]
    for pair in summary["pairs"]:
        assert (pair["ok"], pair["by_name"], pair["mtu"]) == (True, True, 1414)
    for figures in (summary["raw"], *summary["pairs"]):
        assert min(figures["ping_ms"], figures["tcp_gbps"], figures["udp_gbps"]) > 0
    assert len(summary["connections"]) == 4  # the ends of the line have none to each other
    for connection in summary["connections"]:
        assert connection["cipher"] in ("aes-256-gcm", "secretbox")
        assert connection["state"] == "established"
    addresses = summary["addresses"]
    # a container and the exposed host
    assert [share["in_use"] for share in addresses["before"]] == [2, 2, 2]
    first, second, lost = (share["ips"] for share in addresses["before"])
    assert first + second + lost == 1 << 20
    assert (addresses["lost"], addresses["taken_over"]) == ("h3", lost)
    assert [share["ips"] for share in addresses["after"]] == [first + lost, second]


@pytest.mark.netns
@pytest.mark.daily
def test_an_unencrypted_ring() -> None:
    done = run_demo("--topology", "ring", "--no-password", "--details")
    for expected in ("not encrypted, overlay fastdp, MTU 1438", "unencrypted (kernel), median"):
        assert expected in done.stdout


@pytest.mark.netns
@pytest.mark.daily
def test_details_of_ipv6() -> None:
    done = run_demo("--nodes", "2", "--ipv6", "--details")
    for expected in (
        *("only IPv6", "÷ raw", "underlay h1 → h2", "ce:02:00:00:00:02", "sent_datagrams"),
        *("fd00:32::a20:0/108, consensus in", "h2 is killed; weft rmpeer h2 on h1: "),
        *("The first datagram's bytes", "by address and by name"),
    ):
        assert expected in done.stdout
    assert "c2 → c1" in done.stderr
    assert "c1 → c2, unencrypted" in done.stderr


@contextmanager
def interrupted_demo() -> Iterator[subprocess.Popen[str]]:
    """Start a demo, press Ctrl-C at the end of the block, and check how the demo ends."""
    token = uuid.uuid4().hex
    with subprocess.Popen(
        [sys.executable, "-m", "weftnet.lab.demo", "--nodes", "2", "--details"],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env=environment(token),
        start_new_session=True,
    ) as process:
        try:
            yield process
            os.killpg(process.pid, signal.SIGINT)  # as a terminal does
            out, err = process.communicate(timeout=TIMEOUT_S)
        finally:
            process.kill()
    assert (process.returncode, out) == (130, "")
    assert "Traceback" not in err
    assert "resolve names" not in err, "the demo went on"
    until_sync(lambda: not processes(token), "all processes of the demo have ended")


@pytest.mark.netns
def test_ctrl_c_during_the_imports() -> None:
    with interrupted_demo() as process:
        maps = Path(f"/proc/{process.pid}/maps")
        until_sync(lambda: "msgspec" in maps.read_text(), "the demo imports its libraries")


@pytest.mark.daily
@pytest.mark.netns
@pytest.mark.parametrize("step", ["build 2 hosts", "start the nodes", "measure raw veth"])
def test_ctrl_c_leaves_nothing(step: str) -> None:
    with interrupted_demo() as process:
        assert f"… {step}\n" in process.stderr


@pytest.mark.smoke
@pytest.mark.netns
@pytest.mark.anyio
async def test_names_come_from_the_node() -> None:
    async with Lab(1, containers=0) as lab:
        await lab.start_weft()
        (host,) = lab.hosts
        named, nameless = (lab.new_guest(host, name) for name in ("c1", "c2"))
        await named.attach()
        await nameless.attach("--without-dns")
        (server,) = await host.expose()
        await ping_by_name(nameless, named, server)
        with pytest.raises(WeftError, match=r"c2\.weave\.local resolves to nothing"):
            await ping_by_name(named, nameless, server, timeout_s=0)


@pytest.mark.parametrize("figure", [None, 1.0], ids=["address", "name"])
def test_the_screen_shows_a_failure(
    figure: float | None, capsys: pytest.CaptureFixture[str]
) -> None:
    pair = PairResult("c1", "c2", figure is not None, figure, figure, figure, 1438, by_name=False)
    summary = Summary(
        containers=(ContainerResult("c1", "h1", "fd00:ab:cd::1", "c1.weave.local"),),
        pairs=(pair,),
        connections=(),
        addresses=None,
        raw=RawResult(1, 1, 1),
        nodes=2,
        encrypted=False,
        topology="mesh",
        ipv6=True,
    )
    assert not summary.ok
    view.show(Findings(summary, None, ()))
    out = " ".join(capsys.readouterr().out.split())
    assert f"fd00:ab:cd::1 {int(pair.ok)} of 1 0 of 1 Some tests" in out
    working = replace(summary, pairs=(replace(pair, ok=True, by_name=True),))
    assert Findings(working, None, (), unencrypted=pair).ok == pair.ok


@pytest.mark.netns
@pytest.mark.anyio
async def test_a_frame_is_traced_over_every_hop() -> None:
    async with Lab(3, "line") as lab:
        await lab.start_weft()
        path = await trace(lab, lab.containers[0], lab.containers[2])
    assert [hop.place for hop in path] == [
        "leaves c1 by eth0",
        "underlay h1 → h2",
        "underlay h2 → h3",
        "reaches c3 by eth0",
    ]
    assert path[0].data == path[3].data
    for hop in path[1:3]:
        text = "\n".join(hop.lines)
        assert "ce:01:00:00:00:01(h1) → ce:03:00:00:00:03(h3): IPv4" in text
    assert "neighbour ce:02:00:00:00:02(h2)" in "\n".join(path[2].lines)


@pytest.mark.netns
@pytest.mark.anyio
async def test_a_failed_pair_is_reported() -> None:
    errors: list[str] = []
    async with Lab(2) as lab:
        one, other = lab.vxlan_pair()
        lab.partition(*lab.hosts)
        result = await measure_pair(one, other, 1, print, errors)
    assert not result.ok
    assert result.tcp_gbps is None
    assert errors == ["vxlan1 → vxlan2: none of 40 pings got a reply"]
