"""Builders of sample node states (``NodeView``) for the tests of what the API shows."""

from __future__ import annotations

import functools
import json
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from tests.control.router_link.fake_router import READY
from tests.control.router_link.fake_router import report as fake_report
from weftnet.api.node_view import NodeView
from weftnet.api.views.printable import json_bytes
from weftnet.api.views.report import build
from weftnet.base.names import PeerName
from weftnet.contract.ipc import (
    BroadcastRoute,
    ConnectionSpec,
    ForwarderReport,
    PeerSpec,
    RouterReport,
    Snapshot,
    UnicastRoute,
)
from weftnet.contract.report import Router, Rows
from weftnet.contract.status import ConnectionRecord, LinkRecord, PeerRecord
from weftnet.ipam.address import Cidr
from weftnet.ipam.status import (
    AllocatorState,
    EntryStatus,
    IpamStatus,
    IpamView,
    PaxosStatus,
    PeerShare,
)

NOW_S = 1_700_000_030.9
US = PeerName.parse("ce:01:00:00:00:01")
THEM = PeerName.parse("ce:02:00:00:00:02")
VECTORS = Path(__file__).parents[1] / "vectors" / "http_api_samples.json"


@functools.cache
def samples() -> list[dict[str, Any]]:
    """Return recorded requests to Weave Net 2.8.1 with their responses, in order."""
    found: list[dict[str, Any]] = json.loads(VECTORS.read_text())["http_api_samples"]
    return found


def sample(path: str, method: str = "GET", accept: str | None = None, nth: int = 0) -> Any:
    """Return the ``nth`` recorded answer to a request."""
    headers = [] if accept is None else [f"Accept: {accept}"]
    return [
        each
        for each in samples()
        if (each["method"], each["path"], each["request_headers"]) == (method, path, headers)
    ][nth]


def decoded(view: NodeView) -> Any:
    """Return a node's report as a client decodes it from JSON."""
    return json.loads(json_bytes(build(view)))


def forwarder(**changes: Any) -> ForwarderReport:
    """Return the report of the forwarder to the peer THEM."""
    fields: dict[str, Any] = {
        "peer": THEM.octets,
        "nick": "host2",
        "addr": "10.95.0.2:6783",
        "mtu": 1438,
        "tx_frames": 10,
        "tx_datagrams": 9,
        "tx_bytes": 8000,
        "rx_frames": 7,
        "rx_datagrams": 6,
        "rx_bytes": 5000,
        "conn": 1,
        "echoes": True,
        "state": "established",
    }
    return ForwarderReport(**(fields | changes))


def live(**changes: Any) -> ConnectionRecord:
    """Our connection to THEM."""
    fields: dict[str, Any] = {
        "address": "10.95.0.2:6783",
        "outbound": True,
        "state": "established",
        "peer": THEM,
        "nick": "host2",
    }
    return ConnectionRecord.of_peer(**(fields | changes))


def target(
    state: str, error: str | None = None, retry_in_s: float | None = None
) -> ConnectionRecord:
    """Return a connection that is not established."""
    retry_at_s = None if retry_in_s is None else NOW_S + retry_in_s
    return ConnectionRecord.of_target("10.95.0.9:6783", state, error, retry_at_s)


def pair(established: bool = True) -> tuple[PeerRecord, PeerRecord]:
    """Two peers as the vectors have them."""
    ours = LinkRecord(str(THEM), "host2", "10.95.0.2:6783", True, established)
    theirs = LinkRecord(str(US), "host1", "10.95.0.1:44843", False, established)
    return (
        PeerRecord(str(US), "host1", 5823406831619539224, 190, 2, (ours,)),
        PeerRecord(str(THEM), "host2", 8820904546320125983, 124, 2, (theirs,)),
    )


def member(
    peers: Sequence[PeerRecord] = pair(),
    connections: Sequence[ConnectionRecord] = (live(),),
    targets: Sequence[str] = ("10.95.0.2",),
    remembered: Mapping[PeerName, str] | None = None,
    **changes: Any,
) -> Router:
    """Two nodes in a mesh without a password, as in the vectors."""
    links = (link for peer in peers for link in peer.connections)
    fields: dict[str, Any] = {
        "protocol_min_version": 1,
        "protocol_max_version": 2,
        "encryption": False,
        "peer_discovery": True,
        "name": str(US),
        "nick": "host1",
        "port": 6783,
        "targets": Rows(targets),
        "peers": Rows(peers),
        "connections": Rows(connections),
        "connection_states": Counter(each.state for each in connections),
        "peer_connections": Counter("established" if e.established else "pending" for e in links),
        "remembered": {str(name): address for name, address in (remembered or {}).items()},
    }
    return Router(**(fields | changes))


def node(
    membership: Router | None = None,
    *,
    forwarders: tuple[ForwarderReport, ...] | None = None,
    up: bool = True,
    **changes: Any,
) -> NodeView:
    """Return a node; with ``up``, its router is ready and reports ``forwarders``."""
    report: RouterReport | None = None
    if up:
        fields = {name: getattr(fake_report(1), name) for name in RouterReport.__struct_fields__}
        fields["forwarders"] = (forwarder(),) if forwarders is None else forwarders
        report = RouterReport(**fields)
    values: dict[str, Any] = {
        "version": "2.8.1",
        "port": 6783,
        "control_pid": 10,
        "router_pid": 20 if up else None,
        "membership": membership or member(),
        "snapshot": Snapshot(
            seq=1,
            name=US.octets,
            nick="host1",
            peers=(PeerSpec(THEM.octets, "host2"),),
            connections=(ConnectionSpec(THEM.octets, "10.95.0.2", 6783, conn=1),),
            unicast=(UnicastRoute(THEM.octets, THEM.octets),),
            broadcast=(
                BroadcastRoute(US.octets, (THEM.octets,)),
                BroadcastRoute(THEM.octets, ()),
            ),
        ),
        "ready": READY if up else None,
        "path_mtus": {},
        "report": report,
        "now_s": NOW_S,
    }
    view = NodeView(**(values | changes))
    name, nick = view.snapshot.name.hex(":"), view.snapshot.nick
    return replace(view, membership=replace(view.membership, name=name, nick=nick))


def every_kind_of_peer() -> NodeView:
    """Return a node with connections, targets and paths in every state."""
    names = {
        number: PeerName.from_int(0xCE << 40 | number << 32 | number) for number in range(2, 12)
    }
    nicks = {number: f"host{number}" for number in names} | {5: "\x1b[2Jhost5\u202e"}

    def at(number: int) -> dict[str, Any]:
        return {"peer": names[number], "nick": nicks[number], "address": f"10.95.0.{number}:6783"}

    def link(number: int, **changes: Any) -> ForwarderReport:
        peer, nick, addr = at(number).values()
        return forwarder(peer=peer.octets, nick=nick, addr=addr, **changes)

    sealed: dict[str, Any] = {"cipher": "aes-256-gcm", "mtu": 1414, "key_age_s": 70.25}
    by_router = "it is encrypted with aes-256-gcm, which is faster in the router"
    connections = (
        live(**at(2), encrypted=True, key_age_s=40, key_renewal=True, host_key="ab" * 32),
        live(**at(3) | {"address": "10.95.0.3:44843"}, trusted=True, outbound=False),
        live(**at(4), encrypted=True, key_age_s=90),
        live(**at(5), state="pending"),
        live(**at(6)),
        live(**at(7)),
        target("connecting"),
        target("retrying", "connection refused"),
        target("failed", "no route to host", 12.0),
        target("failed", "connected to ourself"),
        target("waiting", retry_in_s=0.1),
    )
    forwarders = (
        link(2, **sealed, rtt_us=421, pmtu_bytes=1500, not_fast=by_router, not_cached="not fast"),
        link(3, overlay="fastdp", rtt_us=38, not_cached="", heard_ago_s=1.5, kernel_tx_frames=4),
        link(4, cipher="secretbox", rtt_us=7400, echoes=False, segments_refused="EIO"),
        link(5, state="pending", mtu=0, not_fast="the sleeve is not established"),
        link(6, overlay="tcp", rtt_us=53_000, stack_frag=True),
        link(7, degraded='PMTU below "1438"\n', not_fast="the peer receives no VXLAN heartbeats"),
    )
    others = (
        PeerRecord(str(names[number]), nicks[number], number, 1, 0) for number in range(3, 12)
    )
    view = node(member(connections=connections, peers=(*pair(), *others)), forwarders=forwarders)
    assert view.report is not None
    hops = {number: number for number in (2, 3, 4, 6, 7)} | dict.fromkeys((5, 8, 9, 10), 2)
    snapshot = replace(
        view.snapshot,
        connections=tuple(ConnectionSpec(each.peer, "", 6783) for each in forwarders),
        unicast=tuple(
            UnicastRoute(names[to].octets, names[via].octets) for to, via in hops.items()
        ),
        paths=True,
    )
    path = link(8, **sealed, nat=True, rtt_us=12_300, pmtu_bytes=1500, not_fast=by_router)
    relayed = {names[9].octets: "both ends are behind a NAT"}
    return replace(
        view, snapshot=snapshot, report=replace(view.report, paths=(path,), relayed=relayed)
    )


RANGE = Cidr.parse("10.32.0.0/16")
FRESH = IpamStatus(
    state=AllocatorState.IDLE,
    text="idle",
    paxos=PaxosStatus(elector=True, known_nodes=0, quorum=0),
    range=RANGE,
    range_num_ips=65536,
    active_ips=0,
    default_subnet=RANGE,
    entries=(),
    shares=(),
    pending_claims=(),
    pending_allocates=(),
)
#: The two nodes of the vectors.
SEEDED = replace(
    FRESH,
    state=AllocatorState.RUNNING,
    text="ready",
    paxos=None,
    active_ips=1,
    entries=(
        EntryStatus(RANGE.addr, 32768, US, "host1", True, 1, 32767),
        EntryStatus(RANGE.addr + 32768, 32768, THEM, "host2", True, 0, 32768),
    ),
    shares=(
        PeerShare(US, "host1", 32768, True, True),
        PeerShare(THEM, "host2", 32768, True, False),
    ),
)


def seen(known: IpamStatus, **more: Any) -> NodeView:
    return node(ipam=IpamView(known, more.pop("counters", {}), 7, 1, **more))
