"""The problem that keeps a node from serving containers. Without I/O.

Runtimes and the pod's readiness ask every few seconds, so no view of all peers is built.

Source of truth: docs/protocol/cni.md#other-commands.
"""

from __future__ import annotations

from typing import Final

from weftnet.cni.codes import Code
from weftnet.cni.readiness import Problem
from weftnet.ipam.service import IpamService
from weftnet.ipam.status import State
from weftnet.mesh.interface import Mesh

_CANNOT_ALLOCATE: Final = (State.ELECTING, State.WAITING, State.UNREACHABLE, State.STOPPED)


def cni_problem(router_ready: bool, ipam: IpamService | None, mesh: Mesh) -> Problem | None:
    """Return the problem with serving containers; None if containers can be added.

    ``ipam`` is None if addresses come from elsewhere.
    """
    if not router_ready:
        return Problem(Code.UNAVAILABLE, "the router is not ready", is_grave=True)
    peers = len(mesh.peers)
    # the pause or death of its only neighbour must not make a healthy node unready
    connected = any(one.state == "established" or one.is_silent for one in mesh.connections())
    if peers > 1 and not connected:
        return Problem(Code.LIMITED, f"none of the {peers - 1} other peers is connected")
    if ipam is not None:
        if ipam.store_error is not None:
            return Problem(Code.UNAVAILABLE, f"addresses cannot be recorded: {ipam.store_error}")
        if (state := ipam.allocator.state()) in _CANNOT_ALLOCATE:
            reason = f"no address can be allocated: {state.value}"
            return Problem(Code.UNAVAILABLE, reason, is_grave=state is State.STOPPED)
    return None
