"""Tests of ``weft ping`` in a simulated network.

They cover its targets, the reported causes of failure, and the load that ``--all`` causes.
"""

from __future__ import annotations

import math
import time
from dataclasses import dataclass, field
from ipaddress import IPv4Address
from itertools import pairwise

import anyio.lowlevel
import pytest
from msgspec.structs import replace

from tests.api.networks import endpoint
from tests.api.views import forwarder, member, node, target
from weftnet.api.node_view import KnownNetworks
from weftnet.api.ping import PingRequest
from weftnet.base.names import PeerName
from weftnet.contract.ipc import ConnectionSpec, Snapshot, UnicastRoute
from weftnet.contract.status import LinkRecord, PeerRecord
from weftnet.control.ping import mtu
from weftnet.control.ping.frames import PASSIVE, SIZE_MIN, Hop, Reply
from weftnet.control.ping.network import Network
from weftnet.control.ping.queries import PeerState
from weftnet.control.ping.results import PingError, Result
from weftnet.control.ping.session import LEGACY_DISTANT_MAX, Session
from weftnet.control.ping.targets import Container, Stranger, resolve
from weftnet.mesh.gossip.dns_wire import Name
from weftnet.mesh.gossip.peer_info import PeerInfo

pytestmark = pytest.mark.anyio

name = PeerName.from_int
US, HUB, FAR = map(name, (1, 2, 3))


def address(peer: PeerName) -> IPv4Address:
    return IPv4Address("198.18.0.0") + int(peer)


@dataclass
class Star:
    """Hosts h1 (this one) to hN, each connected only to h2. It is also the prober."""

    size: int = 3
    legacy: bool = False
    silent: set[PeerName] = field(default_factory=set)
    #: The state of the other hosts; None: they do not respond over TCP.
    has_router: bool | None = True
    arrive: bool = False
    come_back: bool = False
    flags: list[int] = field(default_factory=list)
    solicited: set[object] = field(default_factory=set)
    looks: int = 0
    heard_at: float = math.inf
    loss: float = 0.0

    def network(self) -> Network:
        names = [name(number + 1) for number in range(self.size)]

        def view_of(peer: PeerName) -> PeerRecord:
            ends = [each for each in names if each != HUB] if peer == HUB else [HUB]
            links = (
                LinkRecord(str(each), "", f"{address(each)}:6783", True, True) for each in ends
            )
            return PeerRecord(str(peer), f"h{int(peer)}", connections=tuple(links))

        routes = tuple(UnicastRoute(each.octets, HUB.octets) for each in names[1:])
        received = len(self.flags) * self.come_back
        view = node(
            member(peers=tuple(map(view_of, names)), connections=(target("failed", "refused"),)),
            forwarders=(
                forwarder(
                    peer=HUB.octets,
                    rx_datagrams=received,
                    loss=self.loss,
                    echoes=not self.legacy,
                    lossy=self.loss > 0.5,
                    heard_ago_s=time.monotonic() - self.heard_at,
                ),
            ),
            snapshot=Snapshot(1, US.octets, "h1", (), (ConnectionSpec(HUB.octets, "", 0),), routes),
        )
        with_record = () if self.legacy else names
        return Network(view, {each: PeerInfo(each.octets, 1, 1) for each in with_record})

    async def look(self, macs_max: int) -> Network:
        self.looks += 1
        return self.network()

    async def ping(self, peer, flags, timeout_s, size=SIZE_MIN) -> Reply | None:
        self.flags.append(flags)
        await anyio.lowlevel.checkpoint()
        route = [US, HUB, US] if peer == HUB else [US, HUB, peer, HUB, US]
        hops = tuple(Hop(*ends, "sleeve", True) for ends in pairwise(route))
        return None if self.silent & {HUB, peer} else Reply(b"", hops, rtt_s=0.001)

    async def solicit(self, wanted, mac, timeout_s) -> Reply | None:
        self.solicited.add(wanted)
        return None if self.silent else Reply(wanted.packed, mac=mac, rtt_s=0.001)

    async def ask(self, peer: PeerName) -> PeerState | None:
        received = len(self.flags) * self.arrive
        return None if self.has_router is None else PeerState(self.has_router, received)

    async def run(self, text: str | None) -> list[Result]:
        lines = []

        async def emit(line: object) -> None:
            lines.append(line)

        request, network = PingRequest(text, 0, 0.01, 0.01), self.network()
        session = Session(request, network, self.look, self, self.ask, emit)
        await (session.ping(resolve(network, text)) if text else session.ping_all())
        return [each for each in lines if isinstance(each, Result)]


@pytest.mark.parametrize(
    ("text", "faults", "code", "words"),
    [
        ("h2", {"has_router": None}, "peer-silent", "neither to frames nor over TCP"),
        ("h2", {"has_router": False}, "peer-router-down", "log on h2"),
        ("h2", {}, "udp-blocked", "in both directions"),
        ("h2", {"arrive": True}, "udp-blocked", "from h2 to this host"),
        ("h2", {"come_back": True}, "udp-blocked", "from this host to h2"),
        ("h2", {"arrive": True, "come_back": True}, "frames-lost", "--timeout"),
        ("h2", {"loss": 0.8}, "frames-lost", "h2 loses 80% of its packets"),
        ("h3", {}, "relay-silent", "weft ping h2"),
        ("h3", {"silent": {FAR}}, "no-route", "via h2"),
        ("10.95.0.9", {}, "peer-gone", "(refused)"),
        ("192.0.2.77", {}, "unknown-target", "weft connect"),
    ],
)
async def test_causes(text, faults, code, words):
    (result,) = await Star(**{"silent": {HUB}, **faults}).run(text)
    assert (result.verdict, result.cause.code, result.path, result.mtu) == (
        "failed",
        code,
        None,
        None,
    )
    assert words in result.cause.text + result.cause.remedy


@pytest.mark.slow
@pytest.mark.parametrize("silent", [set(), {HUB}], ids=["healthy", "dead relay"])
async def test_all_is_bounded_among_a_thousand_peers(silent):
    star = Star(1000, silent=silent)
    results = await star.run(None)
    assert [each.verdict for each in results] == ["failed" if silent else "ok"] * 999
    assert len(star.flags) < 3100
    assert all(each & PASSIVE for each in star.flags)
    assert star.looks < 30


async def test_loss_is_reported_although_the_probes_arrive():
    (slight,), (lossy,) = await Star(loss=0.05).run("h2"), await Star(loss=0.6).run("h2")
    assert (slight.link_loss, slight.notes) == (0.05, [])
    assert (lossy.verdict, lossy.link_loss) == ("ok", 0.6)
    assert lossy.notes[0].startswith("the link to h2 loses 60% of its packets; look for")


async def test_legacy_peers_do_not_fail_all_and_few_get_arp():
    star = Star(100, legacy=True)
    results = await star.run(None)
    assert not any(each.cause or each.path or each.mtu for each in results)
    tested = sum(each.verdict == "ok" for each in results)
    assert (tested, len(star.solicited), star.flags) == (1 + LEGACY_DISTANT_MAX, tested, [])


@pytest.mark.fake_clock
async def test_a_legacy_peer_without_any_response_is_not_called_ok():
    (result,) = await Star(legacy=True, silent={HUB}).run("h2")
    assert result.verdict == "untested"
    assert "acknowledged MTU 1438" in result.notes[-1]
    (result,) = await Star(legacy=True, silent={HUB}, heard_at=time.monotonic() - 11.9).run("h2")
    assert result.verdict == "failed"


@pytest.mark.parametrize(
    ("limit", "reports", "found"),
    [
        (9000, False, (9000, None)),
        (1234, True, (1234, None)),
        (1234, False, (1234, 9000)),
        (8999, False, (8999, 9000)),
        (0, False, (None, None)),
    ],
)
async def test_the_mtu_despite_a_lost_probe(limit, reports, found):
    sizes = []

    async def send(size: int) -> Reply | None:
        sizes.append(size)
        if len(sizes) == 1 or (size > limit and not reports):
            return None
        return Reply(b"", mtu=limit if size > limit else None)

    result = await mtu.measure(send, 9000, search=True)
    assert (result.passed, result.lost) == found


def test_nothing_is_claimed_between_two_old_relays():
    ends = [(US, HUB), (name(4), FAR), (FAR, name(4)), (HUB, US)]
    path = Star(4).network().path_of(FAR, [Hop(*each, "sleeve", True) for each in ends])
    assert (path.via, path.return_via, path.encrypted) == (("h2", "h4"), ("h4", "h2"), None)


def test_targets():
    network = Star().network()
    network.dns = [Name("web", 2, "abc123", 0x0A200002), Name("web", 3, "abd456", 0x0A200003)]
    for text in ("H3", str(FAR), f"{FAR}(h3)", "198.18.0.3", "198.18.0.3:6783"):
        assert resolve(network, text) == FAR
    assert resolve(network, "abd") == resolve(network, "10.32.0.3/12")
    assert resolve(network, "10.95.0.9") == Stranger(IPv4Address("10.95.0.9"))
    with pytest.raises(PingError, match=r"10\.32\.0\.2 on h2, 10\.32\.0\.3 on h3"):
        resolve(network, "web")
    with pytest.raises(PingError, match="no IPv6 address"):
        resolve(network, "abc", 6)
    for text in (".", "[", "]:", "::", "224.0.0.1", "a:b:c", "/", "\0", "1.2.3"):
        with pytest.raises(PingError):
            resolve(network, text)


def test_containers_of_all_hosts_are_targets():
    endpoints = {
        HUB: [
            endpoint("front", "Shop-app-1", "10.32.4.1/22", "app"),
            endpoint("back", "Shop-app-1", "10.32.8.1/22", "app"),
            endpoint("back", "shop-db-1", "10.32.8.2/22", "db"),
        ],
        FAR: [
            endpoint("back", "shop-db-1", "10.32.9.2/22", "db"),
            endpoint("weave", "db", "10.32.0.3/12"),
        ],
    }
    network = Network(replace(Star().network().view, networks=KnownNetworks((), endpoints)))
    for text in ("Shop-app-1", "app", b"Shop".hex(), "10.32.4.1"):
        assert resolve(network, text) == Container(IPv4Address("10.32.4.1"), "Shop-app-1", HUB)
    assert resolve(network, "db") == Container(IPv4Address("10.32.0.3"), "db", FAR)
    with pytest.raises(PingError, match=r"10\.32\.8\.2 on h2, 10\.32\.9\.2 on h3"):
        resolve(network, "shop-db-1")
    with pytest.raises(PingError, match="did you mean shop-db-1"):
        resolve(network, "shop-db-2")


def test_a_shared_nickname_is_ambiguous():
    view = Star().network().view
    peers = tuple(replace(each, nick="debian") for each in view.membership.peers)
    network = Network(replace(view, membership=member(peers=peers)))
    with pytest.raises(PingError, match="several peers"):
        resolve(network, "debian")
    assert resolve(network, network.label(FAR)) == FAR


def test_no_nickname_shadows_a_peer_name():
    view = Star().network().view
    peers = tuple(replace(each, nick=str(FAR)) for each in view.membership.peers)
    assert resolve(Network(replace(view, membership=member(peers=peers))), str(FAR)) == FAR
