"""Serves ``POST /doctor`` by running all proofs concurrently, within a time limit.

A *proof* is a check of ``weft doctor`` that the running node makes, mostly by sending packets.

Ref: docs/troubleshoot/README.md#what-the-doctor-proves.
"""

from __future__ import annotations

import errno
import random
from collections.abc import Awaitable, Callable, Iterator, Sequence
from functools import partial
from typing import Final

import anyio

from weftnet.api.node_view import NodeView
from weftnet.base.errors import ConfigError, PlatformError
from weftnet.base.names import PeerName
from weftnet.base.text import list_some
from weftnet.base.threads import run_in_thread
from weftnet.contract.warnings import not_writable
from weftnet.control.ping.network import Network, address_in
from weftnet.control.ping.sockets import open_prober
from weftnet.control.proofs import containers, names, outbound, peers
from weftnet.control.proofs.containers import Target
from weftnet.control.proofs.local_host import ROUTE, LocalHost, Parts
from weftnet.control.proofs.peers import Outcome
from weftnet.control.proofs.ports import prove_ports
from weftnet.doctor.check import FAIL, OK, WARN, Check
from weftnet.doctor.openings import PORTS
from weftnet.state.store import StateStore

#: Time limit for all proofs, of which lost probes take 2 s. ``weft doctor`` waits 1 s longer.
DEADLINE_S: Final = 6.0
_STATE: Final = "state file"
_AUDIT: Final = "audit"
_ROUTER: Final = "router"
_SEE_LOG: Final = "see 'weft status' and the node's log"
_SHORTAGES: Final[dict[int | None, str]] = {
    errno.EAGAIN: "end other processes, or raise the node's limit of tasks (TasksMax=)",
    errno.EMFILE: "raise the node's limit of open files (LimitNOFILE=)",
}

#: Returns the present state of the node.
Look = Callable[[], Awaitable[Network]]


async def prove(look: Look, parts: Parts) -> list[dict[str, object]]:
    """Run all proofs, and return their checks as JSON records, in a fixed order."""
    return [check.api_record() for check in await _Run(look, parts).run()]


class _Run:
    """One run of all proofs.

    The proofs of containers and of NAT leave out the hosts for which the proof of peers has failed.
    """

    def __init__(self, look: Look, parts: Parts) -> None:
        self._look, self._parts = look, parts
        self._deadline = anyio.current_time() + DEADLINE_S
        self._results: dict[str, list[Check]] = {_ROUTER: []}
        self._outcomes: dict[PeerName, Outcome] = {}
        #: The other hosts whose containers are probed.
        self._sample: list[PeerName] = []
        self._peers_probed = anyio.Event()

    async def run(self) -> list[Check]:
        async with anyio.create_task_group() as tasks:

            def start(name: str, proof: Callable[[], Awaitable[list[Check]]]) -> None:
                self._results[name] = []
                tasks.start_soon(self._limited, name, proof)

            start(_STATE, partial(_write_state, self._parts.store))
            network = await self._look()
            view = network.view
            self._results[_ROUTER] = [_router(view)]
            # Without a router the other proofs would fail too, and would report the same fault.
            if view.ready is not None and view.report is not None:
                endpoints = {} if view.networks is None else view.networks.endpoints
                hosts = [peer for peer in endpoints if peer in network.routes]
                self._sample = random.sample(hosts, min(len(hosts), containers.HOSTS_MAX))
                start(peers.NAME, partial(self._peers, network))
                start(PORTS, partial(prove_ports, network, self._parts.queries))
                local = LocalHost(self._parts, view.ready.bridge, view.ready.mtu)
                start(containers.NAME, partial(self._containers, network, local))
                start(_AUDIT, partial(_audit, self._parts))
                start(ROUTE, partial(_in_thread, local.prove_routes))
                start(names.NAME, partial(_in_thread, partial(local.prove_names, view)))
                start(outbound.NAME, partial(self._outbound, network, local))
        return [check for checks in self._results.values() for check in checks]

    async def _limited(self, name: str, proof: Callable[[], Awaitable[list[Check]]]) -> None:
        """Run a proof. Record a failure if it cannot be run, or does not end in time."""
        overdue = f"the test has not ended within {DEADLINE_S:g} s"
        suspect = "disk" if name == _STATE else "CPU"
        result = [Check(name, FAIL, overdue, f"check the load on this host's {suspect}")]
        with anyio.CancelScope(deadline=self._deadline):
            try:
                result = await proof()
            except (OSError, PlatformError) as err:
                remedy = _SHORTAGES.get(err.errno, _SEE_LOG)
                result = [Check(name, FAIL, f"the test cannot be made: {err}", remedy)]
        self._results[name] = result

    async def _peers(self, network: Network) -> list[Check]:
        ready, ask = network.view.ready, self._parts.queries.ask
        assert ready is not None
        try:
            if network.routes:
                async with open_prober(network.ourself, ready.interface, ready.bridge) as prober:
                    self._outcomes = await peers.probe_peers(
                        network, prober, ask, ready.mtu, self._sample
                    )
        finally:
            self._peers_probed.set()
        # Refresh the view, since the router may have detected a silent link in the meantime.
        if Outcome.FRAMES_LOST in self._outcomes.values():
            network = await self._look()
        return await peers.judge_peers(network, self._outcomes, ready.mtu)

    async def _containers(self, network: Network, local: LocalHost) -> list[Check]:
        remote = list(_targets(network, self._sample))
        pairs = await run_in_thread(local.probe_containers, remote, abandon_on_cancel=True)
        listed = {each.target for each in pairs}
        if any(each.lost for each in pairs):  # List them again: a container may just have ended.
            await self._peers_probed.wait()
            hosts = list(filter(self._has_passed, self._sample))
            listed = {*_targets(await self._look(), hosts)}
            listed.update(await run_in_thread(containers.local_targets, local.attached()))
        return containers.judge_containers(pairs, local.bridge, listed)

    async def _outbound(self, network: Network, local: LocalHost) -> list[Check]:
        await self._peers_probed.wait()
        links = (link for peer, link in network.links.items() if self._has_passed(peer))
        return await local.prove_outbound([*filter(None, (address_in(one.addr) for one in links))])

    def _has_passed(self, peer: PeerName) -> bool:
        """Return False for a host whose fault the proof of the peers reports already."""
        good = (Outcome.REACHED, Outcome.HEARD, Outcome.UNTESTED)
        return self._outcomes.get(peer, Outcome.UNTESTED) in good


async def _in_thread(proof: Callable[[], list[Check]]) -> list[Check]:
    return await run_in_thread(proof, abandon_on_cancel=True)


def _targets(network: Network, hosts: Sequence[PeerName]) -> Iterator[Target]:
    """Yield the addresses of these hosts' containers, except those that may be starting."""
    endpoints = {} if network.view.networks is None else network.view.networks.endpoints
    for peer in hosts:
        for endpoint in (each for each in endpoints.get(peer, ()) if each.ready):
            label = endpoint.label or endpoint.container[:12]
            yield from (Target(network.label(peer), label, each) for each in endpoint.addresses)


def _router(view: NodeView) -> Check:
    if view.report is not None and view.ready is not None:
        return Check(_ROUTER, OK, f"it responds (pid {view.router_pid})")
    if view.ready is None:
        return Check(_ROUTER, FAIL, "it does not run, or cannot start", _SEE_LOG)
    remedy = "the watchdog restarts a process that hangs for 30 s; if it does not, restart the node"
    return Check(_ROUTER, FAIL, f"it does not respond (pid {view.router_pid})", remedy)


async def _audit(parts: Parts) -> list[Check]:
    try:
        found = await parts.audit()
    except ConfigError as err:
        return [Check(_AUDIT, FAIL, str(err), _SEE_LOG)]
    again = "restart that container, or attach it again; 'weft audit' lists all findings"
    kinds = (FAIL, found.leaks, again), (WARN, found.problems, f"unless that is intended, {again}")
    faults = [
        Check(_AUDIT, state, list_some(texts, separator="; "), remedy)
        for state, texts, remedy in kinds
        if texts
    ]
    return faults or [Check(_AUDIT, OK, "records, interfaces and addresses agree")]


async def _write_state(store: StateStore) -> list[Check]:
    try:
        await run_in_thread(store.probe, abandon_on_cancel=True)
    except ConfigError as err:
        return [Check.of(_STATE, not_writable(str(err)))]
    return [Check(_STATE, OK, f"{store.path} takes a write")]
