"""Checks for ``weft doctor`` that frames of full size reach the other hosts.

It uses the pings of ``weft ping``. These enter the overlay at the router's own interface, so they
do not test the bridge.
"""

from __future__ import annotations

import enum
import random
from collections import Counter, defaultdict
from collections.abc import Collection
from functools import partial
from typing import Final

import anyio

from weftnet.base.ip import Address
from weftnet.base.names import PeerName
from weftnet.base.text import list_some
from weftnet.base.threads import run_in_thread
from weftnet.contract.overlays import FAST, VXLAN_PORT_STEP
from weftnet.contract.status import LOSS_REMEDY, RouteKind
from weftnet.contract.warnings import WarningCode
from weftnet.control.ping.frames import BY_ROUTER, PASSIVE, SIZE_MIN
from weftnet.control.ping.network import Network, address_in
from weftnet.control.ping.queries import PeerState
from weftnet.control.ping.session import HEARTBEAT_LATE_S, Ask
from weftnet.control.ping.sockets import Prober
from weftnet.control.ping.targets import strangers
from weftnet.control.proofs.exchange import INTERVAL_S
from weftnet.doctor.check import FAIL, OK, WARN, Check
from weftnet.host.route_checks import underlay_fault
from weftnet.linux.devices import PORT

NAME: Final = "peers"
#: Maximum number of hosts that are tested, so that the time does not grow with the network.
HOSTS_MAX: Final = 128
TIMEOUT_S: Final = 2.0
_NAMED_MAX: Final = 3
#: The number of pings that test a link for loss, and the time limit of each. One may be lost.
_BURST, _BURST_S = 16, 1.5


class Outcome(enum.Enum):
    """What the probes of one peer have shown."""

    REACHED = enum.auto()
    #: The peer's router cannot answer pings, but its heartbeats arrive.
    HEARD = enum.auto()
    #: The peer's router cannot answer pings, and the peer is not a neighbour.
    UNTESTED = enum.auto()
    #: Pings pass, but only some of them.
    LOSSY = enum.auto()
    BLACK_HOLE = enum.auto()
    #: Pings pass by VXLAN but not by the sleeve, which ARP needs.
    NO_SLEEVE = enum.auto()
    #: The peer's control process responds over TCP and has a router, but no ping passes.
    FRAMES_LOST = enum.auto()
    #: Like ``FRAMES_LOST``, but the routers' own datagrams pass, so the loss is inside a host.
    LOST_ON_A_HOST = enum.auto()
    NO_ROUTER = enum.auto()
    SILENT = enum.auto()


async def probe_peers(
    network: Network, prober: Prober, ask: Ask, mtu: int, sample: Collection[PeerName]
) -> dict[PeerName, Outcome]:
    """Probe the peers of the topology concurrently. If there are too many, prefer neighbours.

    Also test the links to ``sample`` for loss, which would otherwise be blamed on their containers.
    """
    peers = random.sample(list(network.routes), len(network.routes))
    peers.sort(key=lambda peer: (peer not in sample, peer not in network.links))
    outcomes: dict[PeerName, Outcome] = {}
    losses = Counter[PeerName]()

    async def probe(peer: PeerName) -> None:
        outcomes[peer] = await _Trial(network, prober, peer, mtu).run(ask)

    async def ping_once(peer: PeerName) -> None:
        if await prober.ping(peer, PASSIVE, _BURST_S) is None:
            losses[peer] += 1

    async with anyio.create_task_group() as tasks:
        for peer in peers[:HOSTS_MAX]:
            tasks.start_soon(probe, peer)
        for peer in [*filter(network.answers, sample)] * _BURST:
            tasks.start_soon(ping_once, peer)
    lossy = (peer for peer in sample if losses[peer] > 1 and outcomes[peer] is Outcome.REACHED)
    return outcomes | dict.fromkeys(lossy, Outcome.LOSSY)


class _Trial:
    """The probes of one peer."""

    def __init__(self, network: Network, prober: Prober, peer: PeerName, mtu: int) -> None:
        self._network, self._peer, self._size = network, peer, mtu
        self._link = network.links.get(peer)
        self._ping = partial(prober.ping, peer)
        is_fast = self._link is not None and self._link.overlay == FAST
        #: The flags of the pings of full size that still lack a reply.
        self._missing = {PASSIVE, PASSIVE | BY_ROUTER} if is_fast else {PASSIVE}
        self._has_small_reply = False
        self._state: PeerState | None = None
        self._scope = anyio.CancelScope()

    async def run(self, ask: Ask | None) -> Outcome:
        """Repeat the pings until they are answered; after a loss, also send small ones."""
        if not self._network.answers(self._peer):
            return self._by_heartbeats()
        self._scope.deadline = anyio.current_time() + TIMEOUT_S
        with self._scope:
            async with anyio.create_task_group() as tasks:
                while self._missing:
                    for flags in self._missing:
                        tasks.start_soon(self._send_full, flags)
                    await anyio.sleep(INTERVAL_S)
                    tasks.start_soon(self._send_small, max(self._missing, default=PASSIVE))
                    if ask is not None:
                        tasks.start_soon(self._ask, ask)
                        ask = None
        if not self._missing:
            return Outcome.REACHED
        if self._has_small_reply:
            return Outcome.BLACK_HOLE
        if self._state is not None and not self._state.has_router:
            return Outcome.NO_ROUTER  # The peer's kernel may still answer pings by VXLAN.
        if PASSIVE not in self._missing:
            return Outcome.NO_SLEEVE
        return Outcome.SILENT if self._state is None else Outcome.FRAMES_LOST

    async def _send_full(self, flags: int) -> None:
        """Send a full-size ping, and lower the size after an ICMP error, as a container would."""
        if (reply := await self._ping(flags, TIMEOUT_S, self._size)) is None:
            return
        if reply.mtu is None:
            self._missing = self._missing - {flags}
            if not self._missing:
                self._scope.cancel()
        elif SIZE_MIN <= reply.mtu < self._size:
            self._size = reply.mtu
            await self._send_full(flags)

    async def _send_small(self, flags: int) -> None:
        if await self._ping(flags, TIMEOUT_S):
            self._has_small_reply = True

    async def _ask(self, ask: Ask) -> None:
        self._state = await ask(self._peer)

    def _by_heartbeats(self) -> Outcome:
        if self._network.routes[self._peer].route is RouteKind.UNREACHABLE:
            return Outcome.SILENT
        if self._link is None:
            return Outcome.UNTESTED
        is_heard = 0 <= self._link.heard_ago_s <= HEARTBEAT_LATE_S
        return Outcome.HEARD if is_heard and self._link.state == "established" else Outcome.SILENT


async def judge_peers(network: Network, outcomes: dict[PeerName, Outcome], mtu: int) -> list[Check]:
    """Return one check for each kind of fault, with the hosts that have it."""
    # A client that has just been switched off stays in the topology for up to a minute.
    off = {peer for peer in network.view.clients if outcomes.get(peer) is Outcome.SILENT}
    outcomes = {peer: outcome for peer, outcome in outcomes.items() if peer not in off}
    unrouted = await run_in_thread(_underlay_faults, unreached(network, outcomes))
    groups: defaultdict[Outcome, list[str]] = defaultdict(list)
    for peer, outcome in outcomes.items():
        link = network.links.get(peer)
        has_echoes = link is not None and link.state == "established" and not link.silent
        if (label := network.label(peer)) not in unrouted:
            is_inside = outcome is Outcome.FRAMES_LOST and has_echoes
            groups[Outcome.LOST_ON_A_HOST if is_inside else outcome].append(label)
    found = (_fault(each, sorted(groups[each]), network.view.port, mtu) for each in groups)
    faults = [*list(unrouted.values())[:_NAMED_MAX], *filter(None, found)]
    return faults or [Check(NAME, OK, _summary(network, groups, mtu))]


def unreached(network: Network, outcomes: dict[PeerName, Outcome]) -> dict[str, Address]:
    """Return the hosts that are silent or not connected, with the addresses that they had."""
    absent = network.peers.keys() - network.routes.keys() - {network.ourself, *network.view.clients}
    silent = (peer for peer, outcome in outcomes.items() if outcome is Outcome.SILENT)
    found = {}
    for peer in (*silent, *absent):
        link, remembered = network.links.get(peer), network.view.membership.remembered
        if address := address_in(link.addr if link else remembered.get(str(peer), "")):
            found[network.label(peer)] = address
    others = (each.address for each in strangers(network) if each.address not in found.values())
    return dict(list((found | {str(each): each for each in others}).items())[:HOSTS_MAX])


def _underlay_faults(hosts: dict[str, Address]) -> dict[str, Check]:
    code = WarningCode.LINK_SILENT
    return {
        label: Check(NAME, FAIL, f"{label} is unreachable: {fault.detail}", fault.remedy, code)
        for label, address in hosts.items()
        if (fault := underlay_fault(address)) is not None
    }


def _fault(outcome: Outcome, labels: list[str], port: int, mtu: int) -> Check | None:
    """Return the check for a failed outcome, or None. A fault of the other host is a warning."""
    hosts, first, code = list_some(labels), labels[0], WarningCode.LINK_SILENT
    open_udp = (
        f"let UDP ports {port} and {port + VXLAN_PORT_STEP} pass between the hosts, in both "
        "directions; 'weft doctor' on each host names its own firewall"
    )
    match outcome:
        case Outcome.LOSSY:
            detail = f"some of the frames to or from {hosts} are lost"
            return Check(NAME, WARN, detail, LOSS_REMEDY, WarningCode.LINK_LOSSY)
        case Outcome.BLACK_HOLE:
            detail = f"MTU black hole: small frames reach {hosts}, those of {mtu} bytes do not"
            remedy = (
                f"find the size that passes with 'weft ping {first}'; then repair the underlay's "
                "MTU, or lower the MTU of all nodes to that size"
            )
            return Check(NAME, FAIL, detail, remedy)
        case Outcome.NO_SLEEVE:
            detail = f"frames reach {hosts} by VXLAN, but not by the sleeve, which ARP needs"
            return Check(NAME, FAIL, detail, open_udp, code)
        case Outcome.FRAMES_LOST:
            return Check(NAME, FAIL, f"no frame reaches {hosts}, although TCP does", open_udp, code)
        case Outcome.LOST_ON_A_HOST:
            detail = f"no frame reaches {hosts}, although the routers hear each other"
            remedy = (
                "look for a filter on the router's port, here and there, with 'tc filter show dev "
                f"{PORT} egress' and 'nft list ruleset netdev'"
            )
            return Check(NAME, FAIL, detail, remedy)
        case Outcome.NO_ROUTER:
            detail = f"the router of {hosts} is down or hangs"
            return Check(NAME, WARN, detail, f"run 'weft doctor' on {first}", code)
        case Outcome.SILENT:
            detail = f"no response from {hosts}: the host or its node is down, or cut off"
            remedy = f"run 'weft doctor' on {first}; check that port {port} is open on the way"
            return Check(NAME, WARN, detail, remedy, code)
        case _:
            return None


def _summary(network: Network, groups: dict[Outcome, list[str]], mtu: int) -> str:
    if not network.routes:
        return "no other host is connected"
    reached, heard = (len(groups.get(each, ())) for each in (Outcome.REACHED, Outcome.HEARD))
    parts = [f"frames of {mtu} bytes reach {reached} of {len(network.routes)} other hosts"]
    if heard:
        parts.append(f"{heard} cannot answer pings, but their heartbeats arrive")
    if untested := len(network.routes) - reached - heard:
        parts.append(f"{untested} were not tested, see 'weft ping --all'")
    return "; ".join(parts)
