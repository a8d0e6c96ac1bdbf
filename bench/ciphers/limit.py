"""A minimal encrypted tunnel, whose throughput is the upper limit for encryption in user space.

This module runs ``bench/tools/minimal_tunnel.c`` between two bridges. The kernel does the same work
for this tunnel as for the router. The tunnel has a TAP with offloads, on a bridge whose frames pass
connection tracking, and a UDP socket with GSO and GRO. It ends with the lab.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from bench.environment import ROOT
from bench.rivals import offloads
from bench.rivals.overlays import device
from bench.system import load, paths
from bench.system.load import LoadError, Pair
from weftnet.lab.container import Container
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab
from weftnet.native import ffi, lib

VARIANT: Final = "limit"
_BRIDGE: Final = "limit"


def router_backend() -> str:
    """Return the library with which the router does AES-GCM here: "ipsec-mb" or "openssl"."""
    name: bytes = ffi.string(lib.wn_cipher_backend(lib.WN_CIPHER_GCM))
    return name.decode()


def _build(build_dir: Path, backend: str) -> Path:
    """Compile the tunnel, each time, since it includes sources of the router."""
    native = ROOT / "native"
    options = ["-O3", "-fno-strict-aliasing", f"-I{native}/include", f"-I{native}/src"]
    options += [f"{native}/src/crypto/backend.c", "-lsodium", "-lcrypto", "-pthread"]
    if backend == "ipsec-mb":
        options += ["-DWEFT_IPSEC_MB", "-lIPSec_MB"]
    return load.compile_tool("minimal_tunnel", build_dir, options)


async def _start(lab: Lab, host: Host, far: Host, tool: Path, backend: str) -> Container:
    tap = device(host)
    await load.await_text(host.spawn(str(tool), tap, far.address), f"ready {backend}")
    host.ip(
        f"link add {_BRIDGE} up type bridge mcast_snooping 0",
        f"link set {tap} master {_BRIDGE} up",
    )
    await host.run("tc", "qdisc", "replace", "dev", tap, "root", "noqueue")
    paths.pass_iptables(host, _BRIDGE)
    await paths.track_connections([host])
    return paths.add_container(lab, host, _BRIDGE, 2)


async def connect(lab: Lab, hosts: Sequence[Host], build_dir: Path, backend: str) -> Pair:
    """Start the tunnel on two hosts; return two containers that reach each other by it.

    Raises:
        WeftError: the tunnel cannot be built, does not start with ``backend``, or lacks an offload.
    """
    tool = _build(build_dir, backend)
    one, other = hosts
    client = await _start(lab, one, other, tool, backend)
    server = await _start(lab, other, one, tool, backend)
    pair = Pair(VARIANT, client, server)
    if unused := (await offloads.observe(pair)).unused():
        raise LoadError(f"the minimal tunnel runs without {', '.join(unused)}, so it is no limit")
    return pair
