"""Runs one ``weft ping``: chooses the probes to send, and draws conclusions from the responses.

The fields of a result hold only what a probe has shown. Anything that comes from the node's own
tables goes into the result's notes. A *legacy* peer runs Weave Net, whose router cannot answer
pings. Such a peer is probed by ARP instead.
"""

from __future__ import annotations

import statistics
from collections.abc import Awaitable, Callable
from functools import partial
from ipaddress import ip_address
from typing import Final

import anyio

from weftnet.api.ping import Emit, PingRequest
from weftnet.base.ip import Address
from weftnet.base.names import Mac, PeerName
from weftnet.base.threads import run_in_thread
from weftnet.contract.overlays import FAST, TCP
from weftnet.contract.status import RouteKind
from weftnet.control.ping import causes, mtu
from weftnet.control.ping.frames import BY_ROUTER, PASSIVE, Reply
from weftnet.control.ping.host_access import host_notes
from weftnet.control.ping.network import Network
from weftnet.control.ping.queries import PeerState, datagrams_from
from weftnet.control.ping.results import Cause, Path, Probe, Result, Verdict
from weftnet.control.ping.sockets import Prober
from weftnet.control.ping.targets import Container, Stranger, Target, strangers

#: Default number of probes.
COUNT: Final = 3
#: Default number of probes while frames are relayed, so that a direct path has time to open.
COUNT_RELAYED: Final = 10
#: Maximum number of legacy peers with a link to this node that ``weft ping --all`` probes. The
#: limit is needed because their ARP probes are flooded.
LEGACY_LINKED_MAX: Final = 200
#: The same limit for legacy peers without a link. It is lower, since each ARP probe of such a peer
#: makes the router open a direct path to it.
LEGACY_DISTANT_MAX: Final = 8
_MACS_MAX: Final = 100_000
#: Age at which the last heartbeat counts as overdue. Weave Net sends one every 10 s.
HEARTBEAT_LATE_S: Final = 12.0
#: Time for which a view of the network is reused, since a view of many peers is costly to build.
_FRESH_S: Final = 0.5
_LOCAL: Final = Path("local")

Look = Callable[[int], Awaitable[Network]]
Ask = Callable[[PeerName], Awaitable[PeerState | None]]
#: A probe's response, and the path if a ping has recorded it.
_Outcome = tuple[Reply | None, Path | None]


class Session:
    """The probes of one request, whose lines go to ``emit``.

    ``look`` returns the current state of the network; its argument limits the number of MAC
    addresses listed. ``ask`` queries a peer over TCP.
    """

    def __init__(
        self,
        request: PingRequest,
        network: Network,
        look: Look,
        prober: Prober,
        ask: Ask,
        emit: Emit,
    ) -> None:
        self._request, self._network, self._look = request, network, look
        self._prober, self._ask, self._emit = prober, ask, emit
        self._is_all = request.target is None
        self._flags = PASSIVE if self._is_all else 0
        self._bridge_mtu = 0 if network.view.ready is None else network.view.ready.mtu
        self._looking, self._looked_at = anyio.Lock(), anyio.current_time()
        self._legacy_left = {True: LEGACY_LINKED_MAX, False: LEGACY_DISTANT_MAX}
        self._relay_locks: dict[PeerName, anyio.Lock] = {}
        self._relay_replies: dict[PeerName, bool] = {}

    async def ping_all(self) -> None:
        """Ping all other peers at once, except clients that are off; the prober paces frames."""
        network = self._network
        skipped = {network.ourself, *(network.view.clients - network.routes.keys())}
        targets: list[Target] = [*(network.peers.keys() - skipped), *strangers(network)]
        async with anyio.create_task_group() as tasks:
            for target in targets:
                tasks.start_soon(self.ping, target)

    async def ping(self, target: Target) -> None:
        """Ping one target, and emit its result."""
        if isinstance(target, Stranger):
            result = Result(str(target.address))
            result.fail(causes.gone(self._network, result.target, [target.address]))
        elif isinstance(target, Container):
            result = await self._ping_container(target)
        else:
            result = await self._ping_peer(target)
        await self._emit(result)

    async def _refresh(self, *, fresh_s: float = _FRESH_S) -> Network:
        asked_at = anyio.current_time()
        async with self._looking:
            if self._looked_at <= asked_at - fresh_s:
                self._network = await self._look(0)
                self._looked_at = anyio.current_time()
        return self._network

    async def _repeat(self, result: Result, probe: Callable[[], Awaitable[_Outcome]]) -> None:
        """Send the probes that the output lists, and record their statistics in ``result``."""
        times: list[float] = []
        while True:
            next_at = anyio.current_time() + self._request.interval_s
            reply, path = await probe()
            result.sent += 1
            line = Probe(result.target)
            if reply is not None:
                if path is not None and path != result.path:
                    result.path, times = path, []
                times.append(max(0.001, round(reply.rtt_s * 1000, 3)))
                result.received += 1
                result.rtt_ms = statistics.median_low(times)
                line = Probe(result.target, times[-1], path)
            if not self._is_all:
                await self._emit(line)
            if result.sent >= (self._request.count or self._default_count(result)):
                return
            await anyio.sleep_until(next_at)

    def _default_count(self, result: Result) -> int:
        if self._is_all:
            return 1 if result.received else COUNT
        is_relayed = result.path is not None and result.path.via + result.path.return_via
        return COUNT_RELAYED if is_relayed and self._network.view.snapshot.paths else COUNT

    # --- peers -----------------------------------------------------------------------------------

    async def _ping_peer(self, peer: PeerName) -> Result:
        network = self._network
        result = Result(network.label(peer), name=str(peer), nick_name=network.nicks.get(peer))
        if peer == network.ourself:
            result.path = _LOCAL
            result.notes.append("this is the node itself, so no probe was sent")
        elif peer not in network.routes:
            result.fail(await self._diagnose(peer))
        elif not network.answers(peer):
            await self._ping_legacy_peer(peer, result)
        else:
            await self._repeat(result, partial(self._trace, peer))
            if result.received:
                await self._examine(peer, result)
            else:
                result.fail(await self._diagnose(peer))
            if (link := self._network.links.get(peer)) is not None:
                result.link_loss = link.loss
        return result

    async def _trace(self, peer: PeerName) -> _Outcome:
        reply = await self._prober.ping(peer, self._flags, self._request.timeout_s)
        if reply is None or not reply.hops:
            return None, None
        if reply.hops[0].target == peer and peer not in self._network.links:
            await self._refresh(fresh_s=0)  # The link is newer than our view of the network.
        return reply, self._network.path_of(peer, reply.hops)

    async def _replies(self, peer: PeerName, flags: int = BY_ROUTER) -> bool:
        """Return whether any of a few pings gets a reply. By default they avoid the fast path."""
        timeout_s = self._request.timeout_s

        async def send() -> None:
            if await self._prober.ping(peer, PASSIVE | flags, timeout_s):
                tasks.cancel_scope.cancel()

        async with anyio.create_task_group() as tasks:
            for _ in range(COUNT):
                tasks.start_soon(send)
                await anyio.sleep(timeout_s / 4)
        return tasks.cancel_scope.cancel_called

    async def _examine(self, peer: PeerName, result: Result) -> None:
        """Test what small pings do not show: the MTU, and whether the sleeve works too.

        The sleeve is tested only if frames use the fast path, since ARP still needs it then.
        """
        if (path := result.path) is None:
            return
        if path.overlay == FAST and not await self._replies(peer):
            result.notes.append("fastdp works, but ARP and broadcasts need the sleeve, too")
            result.fail(await self._diagnose(peer))
            return
        send = partial(self._prober.ping, peer, self._flags, self._request.timeout_s)
        found = await mtu.measure(send, self._bridge_mtu, search=not self._is_all)
        network = self._network if self._is_all else await self._refresh()
        result.mtu = found.passed
        if found.lost is not None:
            result.fail(causes.black_hole(network, peer, found.lost, found.passed))
        elif found.reply is None:
            result.notes.append("the MTU is not known, since its probes of all sizes were lost")
        elif (large := network.path_of(peer, found.reply.hops)).hops != path.hops:
            via = f"via {', '.join(large.via)}" if large.via else "without a relay"
            result.notes.append(f"the MTU is that of another route: by {large.overlay}, {via}")
        route = network.routes.get(peer)
        if lossy := causes.lossy(network, peer):
            result.notes.append(f"{lossy.text}; {lossy.remedy}")
        elif route is not None and route.is_neighbour and (path.via or path.overlay == TCP):
            result.notes.append(causes.detour(network, peer))
        elif path.via and route is not None and route.route is RouteKind.RELAYED:
            result.notes.append(f"why it is relayed: {route.reason}")
        if peer in network.links and (degraded := network.links[peer].degraded):
            result.notes.append(f"the connection is degraded: {degraded}")

    # --- peers that cannot answer pings ----------------------------------------------------------

    async def _ping_legacy_peer(self, peer: PeerName, result: Result) -> None:
        is_linked = peer in self._network.links
        self._legacy_left[is_linked] -= 1
        is_probed = self._legacy_left[is_linked] >= 0
        if is_probed and (found := await self._find_responder(peer)):
            await self._ping_responder(peer, result, *found)
            return
        network = await self._refresh()
        if is_probed and peer in network.links and network.links[peer].heard_ago_s >= 0:
            # Wait for the next heartbeat. Only that distinguishes a host that ignores ARP from a
            # host that has just died.
            await anyio.sleep(max(0, HEARTBEAT_LATE_S - network.links[peer].heard_ago_s) + _FRESH_S)
            network = await self._refresh()
        route, link = network.routes.get(peer), network.links.get(peer)
        is_late = link is not None and link.heard_ago_s > HEARTBEAT_LATE_S
        if route is None or route.route is RouteKind.UNREACHABLE or (is_late and route.via is None):
            result.fail(await self._diagnose(peer))
        elif is_probed and (cause := await self._check_relays(peer)):
            result.fail(cause)
        else:
            result.verdict = Verdict.UNTESTED
            tried = "nothing there responds to ARP; ping a container on that host"
            tried = tried if is_probed else "was left out; ping it alone"
            result.notes += [f"its router cannot answer pings, and {tried}", *self._expected(peer)]

    async def _find_responder(self, peer: PeerName) -> tuple[Address, bytes] | None:
        """Find an address on a legacy peer that responds to ARP; return it with its MAC address.

        The address is that of the host or of one of its containers. The host's address works
        because Linux answers an ARP probe on the bridge for any address of the host.
        """
        network, origin = self._network, int(peer)
        bridge = Mac.of_bridge(peer).octets
        own = [(each, bridge) for each in network.addresses[peer] if each.version == 4]
        # Skip DNS names that were added by hand, since their addresses may be on another host.
        named = (one for one in network.dns if one.origin == origin)
        inside = [(ip_address(one.addr), b"") for one in named if one.container != "weave:extern"]
        for address, mac in (2 * (own[:2] + inside[:2]))[:4]:
            if reply := await self._prober.solicit(address, mac, self._request.timeout_s):
                return address, reply.mac
        return None

    async def _ping_responder(
        self, peer: PeerName, result: Result, address: Address, mac: bytes
    ) -> None:
        async def probe() -> _Outcome:
            return await self._prober.solicit(address, mac, self._request.timeout_s), None

        await self._repeat(result, probe)
        if not result.received:
            result.fail(await self._diagnose(peer))
            return
        await self._refresh()
        who = "bridge" if mac == Mac.of_bridge(peer).octets else f"container {address}"
        result.notes.append(f"its router cannot answer pings, so its {who} was probed")
        result.notes += self._expected(peer)

    def _expected(self, peer: PeerName) -> list[str]:
        """Return a note on what the tables say about a route that no ping has recorded."""
        network = self._network
        if relays := network.relays(peer):
            status = f"a route via {', '.join(map(network.label, relays))}"
        elif (link := network.links.get(peer)) is not None:
            sealed = "unencrypted" if link.cipher == "none" else "encrypted"
            status = f"{link.overlay}, {sealed}, acknowledged MTU {link.mtu}"
        else:
            return []
        return [f"path and MTU were not tested; status has {status}"]

    # --- containers ------------------------------------------------------------------------------

    async def _ping_container(self, target: Container) -> Result:
        address, host, mac = target.address, target.host, b""
        result = Result("", address=str(address))

        def name_result() -> None:
            result.target = f"{target.name} ({address})" if target.name else str(address)
            if host is not None:
                result.target += f" on {self._network.label(host)}"
                result.name, result.nick_name = str(host), self._network.nicks.get(host)

        async def probe() -> _Outcome:
            nonlocal host, mac
            solicit = partial(self._prober.solicit, address, timeout_s=self._request.timeout_s)
            # The first request only finds the MAC. It is flooded, so its round trip is not timed.
            if not mac and (found := await solicit(b"")):
                mac, host = found.mac, await self._host_of(found.mac) or host
                name_result()
            if not mac or (reply := await solicit(mac)) is None:
                return None, None
            if host == self._network.ourself:
                return reply, _LOCAL
            if host is None or not self._network.answers(host):
                return reply, None
            return reply, (await self._trace(host))[1]

        name_result()
        await self._repeat(result, probe)
        network = self._network
        if host is None or host == network.ourself:
            if not result.received:
                result.fail(causes.container_silent(network, target, host_replies=False))
        elif not result.received:
            result.fail(await self._diagnose_container(target._replace(host=host), host))
        elif result.path is None:
            result.notes += self._expected(host)
        else:
            await self._examine(host, result)
        if result.received and (ready := network.view.ready) is not None:
            probe_as_host = partial(host_notes, network.view, ready.bridge, address)
            result.notes += await run_in_thread(probe_as_host, self._request.timeout_s)
        return result

    async def _host_of(self, mac: bytes) -> PeerName | None:
        """Return the host of a MAC address that has just responded.

        An address that the FDB lacks is local. If the FDB is too long to list in full, and the
        listed part lacks the address, return None.
        """
        if (report := (await self._look(_MACS_MAX)).view.report) is None:
            return None
        local = self._network.ourself if report.macs_total == len(report.macs) else None
        return next((PeerName(each.peer) for each in report.macs if each.mac == mac), local)

    async def _diagnose_container(self, target: Container, host: PeerName) -> Cause:
        network = await self._refresh()
        if host not in network.routes or network.routes[host].route is RouteKind.UNREACHABLE:
            return await self._diagnose(host)
        if not network.answers(host):
            replies = await self._find_responder(host) is not None
            return causes.container_silent(network, target, host_replies=replies)
        if await self._replies(host) and await self._replies(host, flags=0):
            return causes.container_silent(network, target, host_replies=True)
        return await self._diagnose(host)

    # --- failures --------------------------------------------------------------------------------

    async def _diagnose(self, peer: PeerName) -> Cause:
        """Find out why a peer does not reply."""
        before, network = self._network, await self._refresh()
        if cause := await self._check_relays(peer):
            return cause
        if peer not in network.routes:
            return causes.gone(network, before.label(peer), before.addresses[peer], str(peer))
        if not network.answers(peer):
            return self._diagnose_by_heartbeats(peer)
        if (state := await self._ask(peer)) is None:
            return causes.silent(network, peer, by_tcp_too=True)
        if not state.has_router:
            return causes.router_down(network, peer)
        return causes.lossy(network, peer) or await self._diagnose_link(peer, state)

    def _diagnose_by_heartbeats(self, peer: PeerName) -> Cause:
        network = self._network
        link = network.links.get(peer)
        if link is None or link.state not in ("waiting", "pending"):
            return causes.silent(network, peer, by_tcp_too=False)
        return causes.udp_blocked(network, peer, arrive=False, come_back=link.heard_ago_s >= 0)

    async def _diagnose_link(self, peer: PeerName, first: PeerState) -> Cause:
        """Compare the counters of both ends before and after some pings."""
        network = await self._refresh()
        link = network.links.get(peer)
        if await self._replies(peer):
            is_fast = link is not None and link.overlay == FAST
            if is_fast and not await self._replies(peer, flags=0):
                return causes.vxlan_blocked(network, peer)
            return causes.frames_lost(network, peer)
        if link is None or network.relays(peer):
            return causes.no_route(network, peer)
        second, report = (
            await self._ask(peer) or first,
            (await self._refresh(fresh_s=0)).view.report,
        )
        come_back = datagrams_from(report, peer) > datagrams_from(network.view.report, peer)
        arrive = second.datagrams > first.datagrams
        return causes.udp_blocked(network, peer, arrive=arrive, come_back=come_back)

    async def _check_relays(self, peer: PeerName) -> Cause | None:
        """Return a cause that names the first relay that does not reply, or None if all reply.

        Each relay is probed only once in a session.
        """
        network = self._network
        for relay in filter(network.answers, network.relays(peer)):
            async with self._relay_locks.setdefault(relay, anyio.Lock()):
                if relay not in self._relay_replies:
                    self._relay_replies[relay] = await self._replies(relay)
            if not self._relay_replies[relay]:
                return causes.relay_silent(network, peer, relay)
        return None
