"""The benchmark of a pod's start: CNI ADD by ``weave-net`` and by the reference plugin ``bridge``.

The plugins take turns, one call after the other, so that other load on the machine affects both.
An untimed DEL follows every ADD, so that tables stay small. A second host has an IPv6 prefix, so
that its pods get both IPv4 and IPv6 addresses.
"""

from __future__ import annotations

import shutil
import statistics
import tempfile
from pathlib import Path
from typing import Any, Final

from bench.containers.plugins import Caller, CniNetwork, PodNamespaces
from bench.figures import Figures, at_most
from weftnet.base.errors import WeftError
from weftnet.cni.stub.build import TARGET as STUB
from weftnet.lab.lab import Lab
from weftnet.lab.plan import RANGE6

REFERENCE: Final = Path("/usr/lib/cni")
ROUNDS: Final = 5
CALLS: Final = 40
MANY: Final = 200


async def run(rounds: int = ROUNDS, calls: int = CALLS, many: int = MANY) -> Figures:
    """Run the whole benchmark in a lab of two hosts that are not connected.

    Raises:
        WeftError: the benchmark cannot run, a plugin failed, or an address was given twice.
    """
    if not (REFERENCE / "bridge").exists():
        raise WeftError("the package containernetworking-plugins is missing")
    with tempfile.TemporaryDirectory(prefix="weft-bench-") as scratch:
        async with Lab(2) as lab:
            host, dual = lab.hosts
            await dual.start_weft(f"--ipalloc-range6={RANGE6}", peers=[], attach=False)
            await host.start_weft(peers=[], attach=False)
            directory = Path(scratch)
            with (
                Caller(host.namespace.net_path, directory, str(REFERENCE)) as caller,
                PodNamespaces(1) as one,
                PodNamespaces(many) as others,
            ):
                networks = _networks(directory, host.run_path, dual.run_path)
                figures = evaluate(_turns(caller, networks, one.path(0), rounds, calls))
                burst = caller.at_once(networks["weave"], others, directory)
                if burst.errors:
                    raise WeftError(f"ADD of many: {burst.errors[0]}")
                text = f"{many} pods added at once, to the last response"
                figures.put(f"add_{many}_s", burst.seconds, text, at_most(12, aim=4), "0.0 s")
                for number in range(many):
                    caller.call("DEL", networks["weave"], f"many{number}")
    return figures


def evaluate(rounds: list[dict[str, list[float]]]) -> Figures:
    """Return the figures of the seconds of single calls. A round's value is its median call."""
    figures = Figures()
    ms = {name: [statistics.median(each[name]) * 1e3 for each in rounds] for name in rounds[0]}
    text = "the CNI executable alone, from spawn to exit"
    figures.median("stub_ms", ms["stub"], text, at_most(5, aim=2), "0.00 ms")
    figures.median("add_median_ms", ms["weave"], "CNI ADD, median", at_most(40, aim=15), "0.0 ms")
    calls = sorted(seconds for each in rounds for seconds in each["weave"])
    p99_ms = calls[int(len(calls) * 0.99) - 1] * 1e3
    figures.put("add_p99_ms", p99_ms, "CNI ADD, 99th percentile", at_most(120, aim=40), "0.0 ms")
    text = "CNI ADD ÷ the reference plugins bridge + host-local"
    figures.ratio("add_over_bridge", ms["weave"], ms["bridge"], text, at_most(4, aim=1.5))
    text = "CNI ADD with both families ÷ with IPv4"
    figures.ratio("add_dual_over_single", ms["dual"], ms["weave"], text, at_most(1.3))
    text = "host-local ADD ÷ the reference plugin's"
    figures.ratio("hostlocal_over_reference", ms["ours"], ms["theirs"], text, at_most(3, aim=1))
    figures.median("bridge_add_median_ms", ms["bridge"])
    figures.median("hostlocal_add_median_ms", ms["ours"])
    figures.median("reference_hostlocal_add_median_ms", ms["theirs"])
    return figures


def _networks(directory: Path, node: Path, dual: Path) -> dict[str, CniNetwork]:
    plugins = directory / "bin"
    plugins.mkdir()
    shutil.copy(STUB, plugins / "weave-net")
    shutil.copy(STUB, plugins / "weft-host-local")
    reach, reach_dual = (
        {"routerSocket": str(each / "cni.sock"), "pendingDir": str(each / "pending-del")}
        for each in (node, dual)
    )

    def local(name: str) -> dict[str, Any]:
        return {
            "type": "host-local",
            "subnet": "10.210.0.0/16",
            "dataDir": str(directory / name),
            "routes": [{"dst": "0.0.0.0/0"}],
        }

    bridge = {"type": "bridge", "bridge": "theirs", "isGateway": True, "ipam": local("bridge")}
    return {
        "weave": CniNetwork.write(
            plugins / "weave-net", directory, "weave", {"type": "weave-net", **reach}
        ),
        "dual": CniNetwork.write(
            plugins / "weave-net", directory, "dual", {"type": "weave-net", **reach_dual}
        ),
        "bridge": CniNetwork.write(REFERENCE / "bridge", directory, "theirs", bridge),
        "ours": CniNetwork.write(
            plugins / "weft-host-local", directory, "ours", {"ipam": local("ours"), **reach}
        ),
        "theirs": CniNetwork.write(
            REFERENCE / "host-local", directory, "reference", {"ipam": local("theirs")}
        ),
    }


def _turns(
    caller: Caller, networks: dict[str, CniNetwork], pod: str, rounds: int, calls: int
) -> list[dict[str, list[float]]]:
    """Return for each round the seconds of single calls, by network."""
    found = []
    for network in networks.values():  # the first call does extra work
        caller.call("ADD", network, "warm", pod)
        caller.call("DEL", network, "warm", pod)
    for number in range(rounds):
        times: dict[str, list[float]] = {name: [] for name in ("stub", *networks)}
        for turn in range(calls):
            container = f"pod{number}-{turn}"
            times["stub"].append(caller.call("VERSION", networks["weave"], container))
            for name, network in networks.items():
                times[name].append(caller.call("ADD", network, container, pod))
                caller.call("DEL", network, container, pod)
        found.append(times)
    return found
