"""The demo of ``make demo-kubernetes``: a real Kubernetes with Weftnet as its pod network.

The exit code is 0 if all pods and nodes reach all pods and the Service. It is 1 if a connection
fails or the machine lacks a prerequisite, and 128 + n after signal n. Tables go to standard output,
and progress to standard error.
"""

from __future__ import annotations

import sys
import time
from typing import Final

import anyio
import msgspec
from rich.table import Table
from rich.text import Text

from tests.lab.kubernetes import programs, web
from tests.lab.kubernetes.cluster import Cluster
from weftnet.base.errors import WeftError
from weftnet.lab.demo import view as demo_view
from weftnet.lab.demo.console import literal_console
from weftnet.lab.signals import until_signal

NODES: Final = 3
_WIDTH: Final = 100


class Findings(msgspec.Struct, frozen=True):
    """The results that the demo shows."""

    ready_s: float
    nodes: str
    status: str
    servers: web.Web
    responses: list[web.Responses]


async def _run() -> Findings:
    with demo_view.progress(total=5) as step:
        step(f"start Kubernetes on {NODES} hosts")
        async with Cluster(NODES) as cluster:
            step("kubectl apply -f weave-net.yaml")
            start_s = time.monotonic()
            await cluster.install()
            ready_s = time.monotonic() - start_s
            step("start pods and a Service")
            servers = await web.start(cluster)
            step("test all connections")
            responses = await web.ask_everywhere(cluster, servers)
            nodes = await cluster.kubectl("get", "nodes", "--output=wide")
            status = await cluster.kubectl(
                *("exec", "--namespace=kube-system", "daemonset/weave-net", "--container=weave"),
                *("--", "weft", "status", "ipam"),
            )
            step("remove everything")
    return Findings(ready_s, nodes, status, servers, responses)


def _show(found: Findings) -> None:
    console = literal_console(pipe_width=_WIDTH)
    failed = Text("failed", "bold red")
    console.print(f"\nReady {found.ready_s:.1f} s after kubectl apply", style="bold")
    console.print(found.nodes, soft_wrap=True)
    table = Table(
        title="Connectivity, and the backend that the Service chose", title_justify="left"
    )
    for heading in ("from", *(f"pod on {node}" for node in found.servers.addresses), "Service"):
        table.add_column(heading)
    for responses in found.responses:
        served = responses.by_address[found.servers.service]
        cells = (
            "ok" if responses.by_address[address] == node else failed
            for node, address in found.servers.addresses.items()
        )
        chosen = served if served in found.servers.addresses else failed
        table.add_row(responses.client, *cells, chosen)
    addresses = (f"{found.servers.addresses[node]}" for node in found.servers.addresses)
    table.add_section()
    table.add_row("address", *addresses, found.servers.service)
    console.print(table)
    console.print("\nweft status ipam, in the pod of a node", style="bold")
    console.print(found.status, soft_wrap=True)


async def _until_signal() -> int:
    ended = await until_signal(_run)
    found = ended.result
    if found is None:
        return 128 + ended.signal
    _show(found)
    wrong = [
        line for responses in found.responses for line in web.missing(found.servers, responses)
    ]
    for line in wrong:
        print(f"demo-kubernetes: {line}", file=sys.stderr)
    return 1 if wrong else 0


def main() -> int:
    """Run the demo and return its exit code."""
    try:
        programs.check()
        return anyio.run(_until_signal)
    except WeftError as err:
        print(f"demo-kubernetes: {err}", file=sys.stderr)
        return 1


if __name__ == "__main__":
    sys.exit(main())
