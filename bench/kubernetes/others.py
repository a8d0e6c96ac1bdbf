"""A program that simulates all nodes of a large cluster except the one that is measured.

    python -m bench.kubernetes.others NODE_NAME NODE_IP NODES PASSWORD_FILE

It simulates their mesh, the changes of their pods, and the reports of their kubelets. It runs in
the real node's network namespace until it is killed.
"""

from __future__ import annotations

import random
import sys
from functools import partial
from pathlib import Path
from typing import Final

import anyio

from bench.kubernetes.control_plane import write
from bench.kubernetes.objects import PODS_PER_NODE, Objects
from bench.mesh import crowd
from bench.mesh.prepared import PreparedMesh
from weftnet.base.names import PeerName
from weftnet.mesh.connection.protocol import Envelope, Tag
from weftnet.policy.knowledge.announcements import CHANNEL, Kind, encode

CHANGES_PER_S: Final = 100
#: A replacement is a deletion, a creation, and two updates of the status.
_CHANGES: Final = 4
#: A kubelet reports an unchanged status every five minutes.
_REPORT_S: Final = 300
_LATE_MAX_S: Final = 30


async def _churn(mesh: PreparedMesh, neighbours: list[crowd.IdleNeighbour]) -> None:
    objects, rng = Objects(mesh, ""), random.Random(1)
    order = rng.sample(range(PODS_PER_NODE, objects.pods), objects.pods - PODS_PER_NODE)
    step_s, due = _CHANGES / CHANGES_PER_S, anyio.current_time()
    for old in order:
        new, node = old + objects.pods, objects.node_of(old)
        changes = [(objects.pod(old)[0], ""), objects.pod(new, is_running=False)]
        if rng.random() < objects.nodes / _REPORT_S * step_s:
            changes.append(objects.node(node))
        await anyio.to_thread.run_sync(write, changes)
        for data in (
            *encode((), kind=Kind.EVENT, withdrawn=[objects.attached(old)]),
            *encode([objects.attached(new)], kind=Kind.EVENT),
        ):
            envelope = Envelope(CHANNEL, mesh.names[node], data)
            await rng.choice(neighbours).forward(Tag.GOSSIP_BROADCAST, envelope)
            await anyio.to_thread.run_sync(write, [objects.pod(new)])
        due += step_s
        if anyio.current_time() > due + _LATE_MAX_S:
            sys.exit(f"this machine cannot make {CHANGES_PER_S} changes a second")
        await anyio.sleep_until(due)
    sys.exit("all pods have been replaced")


if __name__ == "__main__":
    _, _name, _ip, _nodes, _file = sys.argv
    _mesh = PreparedMesh(int(_nodes), PeerName.parse(_name), _ip, is_thin=True, allocates=True)
    anyio.run(crowd.main, _mesh, Path(_file).read_bytes().strip(), "thin", partial(_churn, _mesh))
