"""The benchmark of a pod's start: CNI ADD by ``weave-net`` and by the reference plugin ``bridge``.

The plugins take turns, one call after the other, so that other load on the machine affects both.
An untimed DEL follows every ADD, so that tables stay small. A second host has an IPv6 prefix, so
that its pods get both IPv4 and IPv6 addresses.
"""

from __future__ import annotations

import shutil
import tempfile
from pathlib import Path
from typing import Any, Final

import msgspec

from bench.containers.plugins import Caller, CniNetwork, PodNamespaces
from weftnet.base.errors import WeftError
from weftnet.cni.stub.build import TARGET as STUB
from weftnet.lab.lab import Lab
from weftnet.lab.plan import RANGE6

REFERENCE: Final = Path("/usr/lib/cni")
ROUNDS: Final = 5
CALLS: Final = 40
MANY: Final = 200


class StartupResult(msgspec.Struct):
    """The seconds of single calls, by round."""

    stub: list[list[float]]
    add: list[list[float]]
    bridge: list[list[float]]
    host_local: list[list[float]]
    reference_host_local: list[list[float]]
    many_s: float
    many: int
    add_dual: list[list[float]] = []


async def run(rounds: int = ROUNDS, calls: int = CALLS, many: int = MANY) -> StartupResult:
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
                result = StartupResult([], [], [], [], [], 0.0, many)
                _turns(result, caller, networks, one.path(0), rounds, calls)
                burst = caller.at_once(networks["weave"], others, directory)
                if burst.errors:
                    raise WeftError(f"ADD of many: {burst.errors[0]}")
                result.many_s = burst.seconds
                for number in range(many):
                    caller.call("DEL", networks["weave"], f"many{number}")
    return result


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
    result: StartupResult,
    caller: Caller,
    networks: dict[str, CniNetwork],
    pod: str,
    rounds: int,
    calls: int,
) -> None:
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
        result.stub.append(times["stub"])
        result.add.append(times["weave"])
        result.add_dual.append(times["dual"])
        result.bridge.append(times["bridge"])
        result.host_local.append(times["ours"])
        result.reference_host_local.append(times["theirs"])
