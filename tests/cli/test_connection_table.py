"""Tests of the table that ``weft status connections`` prints on a terminal."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from tests.api.served import Served
from tests.api.views import NOW_S, THEM, every_kind_of_peer, forwarder, live, member, node, target
from weftnet.api.node_view import NodeView
from weftnet.api.views.connections import own_connections, peer_paths
from weftnet.base.names import PeerName
from weftnet.cli.commands import node as commands
from weftnet.cli.connection_table import connection_table
from weftnet.cli.terminal import display_width
from weftnet.contract.status import LinkRecord, PeerPath, PeerRecord, RouteKind

TABLE = r"""HOST                ADDRESS    STATE        PATH       ENCRYPTION   RTT       LOSS  MTU
host2               10.95.0.2  established  UDP        aes-256-gcm  0.42 ms   -     1414
host3               10.95.0.3  established  fast path  none         0.038 ms  -     1438
host4               10.95.0.4  established  UDP        secretbox    -         -     1438
    the kernel refuses UDP segments (EIO): datagrams leave one by one; is there IPsec, or an
    interface without checksum offload?
\x1b[2Jhost5\u202e  10.95.0.5  pending      via host2  none         -         -     -
    TCP is connected, but UDP does not pass
host6               10.95.0.6  established  TCP        none         53 ms     -     -
    UDP does not pass, so frames go over TCP, which is slower
host7               10.95.0.7  established  UDP        none         -         -     1438
    PMTU below "1438"\x0a
    no fast path: the peer receives no VXLAN heartbeats
-                   10.95.0.9  connecting   -          -            -         -     -
-                   10.95.0.9  retrying     -          -            -         -     -
    connection refused
-                   10.95.0.9  failed       -          -            -         -     -
    no route to host; next attempt in 12 s
-                   10.95.0.9  failed       -          -            -         -     -
    connected to ourself; no further attempt
-                   10.95.0.9  waiting      -          -            -         -     -
host8               10.95.0.8  direct       UDP        aes-256-gcm  12 ms     -     1414
host9               -          relayed      via host2  -            -         -     -
    both ends are behind a NAT
host10              -          idle         via host2  -            -         -     -
host11              -          unreachable  -          -            -         -     -
    no chain of established connections leads there
"""


def shown(view: NodeView, width: int = 100) -> str:
    return connection_table(own_connections(view), peer_paths(view), width, NOW_S)


def test_every_state_has_a_row_and_only_faults_have_a_reason() -> None:
    assert shown(every_kind_of_peer()) == TABLE


def test_a_narrow_terminal_gets_labelled_values_in_place_of_columns() -> None:
    lossy = forwarder(cipher="secretbox", rtt_us=53_000, loss=0.604, degraded="lossy: no detour")
    view = node(member(connections=(live(encrypted=True),)), forwarders=(lossy,))
    assert shown(view, 40).splitlines() == [
        "host2, 10.95.0.2, established, UDP,",
        "    encryption secretbox, RTT 53 ms,",
        "    loss 60%, MTU 1438",
        "    lossy: no detour",
    ]
    assert max(map(len, shown(every_kind_of_peer(), 60).splitlines())) <= 60


def test_a_link_that_is_left_for_its_loss_is_not_called_pending() -> None:
    left = live(state="pending", rtt_ms=2.0, loss=0.3, degraded="lossy: frames take a detour")
    relayed = PeerPath(str(THEM), "host2", RouteKind.RELAYED, "host1")
    _, row, reason = connection_table([left], [relayed], 100, NOW_S).splitlines()
    assert " ".join(row.split()) == "host2 10.95.0.2 lossy via host1 none 2.0 ms 30% -"
    assert reason == "    lossy: frames take a detour"


def test_a_connection_outside_the_trusted_subnets_has_its_reason() -> None:
    reason = "not in --trusted-subnets: connected by 10.95.0.2"
    view = node(member(connections=(live(encrypted=True, not_trusted=reason),)))
    assert shown(view).splitlines()[2:] == [f"    {reason}"]


def test_tcp_has_one_reason_and_no_mtu() -> None:
    reason = "frames go over TCP: is UDP port 6783 blocked?"
    view = node(forwarders=(forwarder(overlay="tcp", mtu=65449, degraded=reason),))
    _, row, *reasons = shown(view).splitlines()
    assert (row.split()[-1], reasons) == ("-", [f"    {reason}"])


@pytest.mark.parametrize("is_shared", [False, True])
def test_a_target_joins_the_row_of_the_only_peer_at_its_address(is_shared: bool) -> None:
    view = every_kind_of_peer()
    ours, relay, *others = view.membership.peers
    behind: list[PeerRecord] = [each for each in others if each.nick in ("host9", "host10")]
    links = [LinkRecord(each.name, each.nick, "10.95.0.9:41000", False, True) for each in behind]
    relay = replace(relay, connections=tuple(links[: 1 + is_shared]))
    failed = target("failed", "timed out", 12.0)
    view = replace(view, membership=member(peers=(ours, relay, *others), connections=(failed,)))
    text = " ".join(shown(view).split())
    joined = (
        "host9 10.95.0.9 relayed via host2 - - - - both ends are behind a NAT "
        "no connection: timed out; next attempt in 12 s"
    )
    assert (joined in text, "- 10.95.0.9 failed" in text) == (not is_shared, is_shared)


def test_nicknames_neither_shift_the_columns_nor_imitate_another_host() -> None:
    nicks = ("db", "db ", "", "東京e\u0301", "x" * 255, "a\nb")
    records = [
        live(peer=PeerName.from_int(number), nick=nick, address="10.95.0.2:7000")
        for number, nick in enumerate(nicks)
    ]
    lines = connection_table(records, [], 200, NOW_S).splitlines()[1:]
    hosts = [line.partition("10.95.0.2:7000")[0] for line in lines]
    assert [each.strip() for each in hosts] == [
        "00:00:00:00:00:00(db)",
        "00:00:00:00:00:01(db)",
        "00:00:00:00:00:02",
        "東京e\u0301",
        "x" * 39 + "…",
        r"a\x0ab",
    ]
    assert [len(each) for each in hosts] == [42, 42, 42, 41, 42, 42]
    assert set(map(display_width, hosts)) == {42}


def test_the_idle_peers_of_a_thin_mesh_are_counted() -> None:
    idle = [
        PeerPath(str(PeerName.from_int(n)), f"h{n}", RouteKind.IDLE, str(THEM)) for n in range(977)
    ]
    lines = connection_table([live()], idle, 80, NOW_S).splitlines()
    assert lines[2:] == ["977 more peers are idle; see 'weft status paths'"]


@pytest.fixture
def served(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Served]:
    monkeypatch.setenv("COLUMNS", "100")
    monkeypatch.setenv("NO_COLOR", "1")
    with (api := Served(tmp_path)).running():
        yield api


def test_only_a_terminal_gets_the_table(
    served: Served, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def printed() -> str:
        commands.status("connections", http_addr=str(served.unix))
        return capsys.readouterr().out

    assert printed().startswith("-> 10.95.0.2:6783        established sleeve")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    assert printed().splitlines()[1].split()[:4] == ["host2", "10.95.0.2", "established", "UDP"]
    # as of a later release, with records that this one cannot decode
    served.view = node(member(connections=(replace(live(), host_key=["new"]),)))
    assert printed().startswith("-> 10.95.0.2:6783        established sleeve")
    served.view = node(member(connections=(), peers=()))
    assert printed().startswith("this node has no peers")
