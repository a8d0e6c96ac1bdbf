"""Serves ``POST /ping`` for ``weft ping``. Between requests it holds no socket and no timer."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

import anyio

from weftnet.api.node_view import Observe
from weftnet.api.ping import Emit, PingRequest
from weftnet.base.errors import PlatformError
from weftnet.containers.records import Attachment
from weftnet.control.ping.causes import SEE_LOG
from weftnet.control.ping.network import Network
from weftnet.control.ping.queries import PeerQueries
from weftnet.control.ping.results import Cause, Code, PingError, Result
from weftnet.control.ping.session import Session
from weftnet.control.ping.sockets import open_prober
from weftnet.control.ping.targets import Container, resolve
from weftnet.linux.routes import is_local
from weftnet.mesh.interface import Mesh

#: Time for which a refused password counts as the reason why a host is not connected.
_MISMATCH_S: Final = 120.0
#: Longest time to wait for the records of peers that have just joined.
_RECORDS_S: Final = 4.0
#: Interval between two checks for these records.
_POLL_S: Final = 0.25


class PingService:
    """Runs ping requests."""

    def __init__(
        self,
        observe: Observe,
        mesh: Mesh,
        queries: PeerQueries,
        attachments: Callable[[], Sequence[Attachment]],
    ) -> None:
        self._observe, self._mesh, self._attachments = observe, mesh, attachments
        self._ask = queries.ask

    async def ping(self, request: PingRequest, emit: Emit) -> None:
        """Emit the probes as they end, and a result for each target."""
        failure = Result(request.target or "all")
        try:
            await self._run(request, emit)
        except PingError as err:
            failure.fail(err.cause)
            await emit(failure)
        except PlatformError as err:
            failure.fail(Cause(Code.ROUTER_DOWN, str(err), "run 'weft doctor'"))
            await emit(failure)

    async def _run(self, request: PingRequest, emit: Emit) -> None:
        network = await self.look(0)
        ready = network.view.ready
        if ready is None or network.view.report is None:
            raise PingError(Code.ROUTER_DOWN, "this node's router is down or hangs", SEE_LOG)
        target = resolve(network, request.target, request.version) if request.target else None
        if isinstance(target, Container) and is_local(str(target.address)):
            target = network.ourself
        with anyio.move_on_after(_RECORDS_S):
            while self._lacks_record(network, target):
                await anyio.sleep(_POLL_S)
                network = await self.look(0)
        async with open_prober(network.ourself, ready.interface, ready.bridge) as prober:
            session = Session(request, network, self.look, prober, self._ask, emit)
            await (session.ping_all() if target is None else session.ping(target))

    def _lacks_record(self, network: Network, target: object) -> bool:
        """Return whether a target's gossiped record is missing; it would then seem to lack ping."""
        legacy = set(self._mesh.legacy_peers())
        unknown = network.routes.keys() - network.infos.keys() - legacy
        return any(target in (None, peer) and not network.answers(peer) for peer in unknown)

    async def look(self, macs_max: int = 0) -> Network:
        """Return the current state of the network, with at most ``macs_max`` MAC addresses."""
        view, mesh = await self._observe(macs_max), self._mesh
        infos = mesh.peer_infos()
        if (own := mesh.own_info()) is not None:
            infos[mesh.options.name] = own
        refused = mesh.hosts_with_other_password(_MISMATCH_S)
        return Network(view, infos, self._attachments(), mesh.configured_addresses(), refused)
