"""Tunnels of wireguard-go and Nebula between two lab hosts, with a container behind each end.

Both programs forward IP packets, so each host routes between its container's veth and the TUN
device. No bridge and no firewall rule lies on that path. The programs end with the lab, and their
keys exist only in the lab's private /run.
"""

from __future__ import annotations

import socket
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import anyio
import msgspec
from nacl.public import PrivateKey

from bench.rivals import programs
from bench.system.load import LoadError, Pair
from weftnet.lab.container import Container
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab
from weftnet.lab.machine import Machine
from weftnet.lab.process import Process

_PORT: Final = 4242
_START_TIMEOUT_S: Final = 15.0
#: As Weftnet's ``--bufsz``. wireguard-go sets 7 MB by itself.
_BUFFER_BYTES: Final = 8 << 20
#: The first release with ``tun.use_offloads`` and ``listen.udp_offloads``.
_NEBULA_OFFLOADS_SINCE: Final = (1, 12)


def device(host: Machine) -> str:
    """Return the name of a host's TUN device; unique, since wireguard-go's sockets share /run."""
    return f"tun{host.index}"


def _subnet(host: Host) -> str:
    return f"10.210.{host.index}.0/24"


def _container(lab: Lab, host: Host, mtu: int) -> Container:
    """Create a container whose gateway is its host."""
    gateway = f"10.210.{host.index}.1"
    container = lab.new_container(
        host,
        f"rival{host.index}",
        mac=f"02:77:65:0a:{host.index:02x}:01",
        ipv4=f"10.210.{host.index}.2/24",
        ipv6=f"fd77:6566:a:{host.index:x}::2/64",
    )
    host.sysctl({"net/ipv4/ip_forward": 1})
    host.ip(f"addr add {gateway}/24 dev {container.port}", f"link set {container.port} up")
    container.set_mtu(mtu)
    container.ip(f"route add default via {gateway}")
    return container


async def _configure_wireguard(host: Host, process: Process, settings: dict[str, str]) -> None:
    """Send settings to wireguard-go's socket, as ``wg set`` does. Ref: its ``device/uapi.go``."""
    path = host.run_path.parent / "wireguard" / f"{device(host)}.sock"
    lines = ["set=1", *(f"{key}={value}" for key, value in settings.items()), "", ""]
    limit_s = anyio.current_time() + _START_TIMEOUT_S
    with socket.socket(socket.AF_UNIX) as control:
        control.settimeout(_START_TIMEOUT_S)
        while control.connect_ex(str(path)) != 0:
            if process.returncode is not None or anyio.current_time() > limit_s:
                raise LoadError(f"wireguard-go does not start: {process.describe()}")
            await anyio.sleep(0.02)
        try:
            control.sendall("\n".join(lines).encode())
            response = control.recv(4096).decode().strip()
        except OSError as err:
            raise LoadError(f"wireguard-go does not respond ({err}): {process.describe()}") from err
    if response != "errno=0":
        raise LoadError(f"wireguard-go refuses its settings ({response}): {process.describe()}")


async def _start_wireguard_go(one: Host, other: Host, mtu: int) -> list[Process]:
    """Start wireguard-go, which uses all offloads that the kernel has without being asked."""
    keys = {host.index: PrivateKey.generate() for host in (one, other)}
    started = []
    for host, far in ((one, other), (other, one)):
        name = device(host)
        started.append(host.spawn(str(programs.DIRECTORY / "wireguard"), "--foreground", name))
        settings = {
            "private_key": bytes(keys[host.index]).hex(),
            "listen_port": str(_PORT),
            "public_key": bytes(keys[far.index].public_key).hex(),
            "endpoint": f"{far.address}:{_PORT}",
            "allowed_ip": _subnet(far),
        }
        await _configure_wireguard(host, started[-1], settings)
        host.ip(f"link set {name} mtu {mtu} up", f"route add {_subnet(far)} dev {name}")
    return started


def _nebula_address(host: Host) -> str:
    return f"10.211.0.{host.index}"


def _nebula_config(host: Host, far: Host, mtu: int, files: Path) -> dict[str, object]:
    """Return a host's configuration. Ref: Nebula's ``examples/config.yml``."""
    anything = [{"port": "any", "proto": "any", "host": "any", "local_cidr": "any"}]
    return {
        "pki": {
            "ca": f"{files}/ca.crt",
            "cert": f"{files}/{host.name}.crt",
            "key": f"{files}/{host.name}.key",
        },
        "cipher": "aes",
        "static_host_map": {_nebula_address(far): [f"{far.address}:{_PORT}"]},
        "listen": {
            "host": host.address,
            "port": _PORT,
            "read_buffer": _BUFFER_BYTES,
            "write_buffer": _BUFFER_BYTES,
            "udp_offloads": True,
        },
        "tun": {
            "dev": device(host),
            "mtu": mtu,
            "tx_queue": 5000,  # the default of 500 drops the segments of a few super-frames
            "use_offloads": True,
            "unsafe_routes": [{"route": _subnet(far), "via": _nebula_address(far)}],
        },
        "firewall": {"inbound": anything, "outbound": anything},
        "local_api": {"control": {"enabled": False}},  # both hosts would use the same path
    }


async def _start_nebula(one: Host, other: Host, mtu: int) -> list[Process]:
    """Start Nebula with AES-256-GCM and without a lighthouse."""
    files = Path(one.control_socket).parent  # one.run_path, as the lab's programs see it
    certify = str(programs.DIRECTORY / "nebula-cert")
    ca_crt, ca_key = f"{files}/ca.crt", f"{files}/ca.key"
    await one.run(certify, "ca", "-name", "bench", "-out-crt", ca_crt, "-out-key", ca_key)
    started = []
    for host, far in ((one, other), (other, one)):
        await one.run(
            *(certify, "sign", "-name", host.name, "-ca-crt", ca_crt, "-ca-key", ca_key),
            *("-networks", f"{_nebula_address(host)}/24", "-unsafe-networks", _subnet(host)),
            *("-out-crt", f"{files}/{host.name}.crt", "-out-key", f"{files}/{host.name}.key"),
        )
        name = f"{host.name}.yml"  # JSON is YAML
        (one.run_path / name).write_bytes(
            msgspec.json.encode(_nebula_config(host, far, mtu, files))
        )
        started.append(host.spawn(str(programs.DIRECTORY / "nebula"), "-config", str(files / name)))
    return started


@dataclass(slots=True, frozen=True)
class Rival:
    """Another overlay. ``offloads_since`` is its first release with offloads, if not all have."""

    variant: str
    start: Callable[[Host, Host, int], Awaitable[list[Process]]]
    offloads_since: tuple[int, ...] = ()

    @property
    def has_offloads(self) -> bool:
        """True if the pinned release can use TSO and GRO on its TUN device and its socket."""
        major, minor = programs.version(self.variant).removeprefix("v").split(".")[:2]
        return (int(major), int(minor)) >= self.offloads_since

    async def connect(self, lab: Lab, hosts: Sequence[Host], mtu: int) -> Pair:
        """Start the overlay on two hosts; return two containers that reach each other by it.

        Raises:
            WeftError: a program does not start, or no packet passes.
        """
        one, other = hosts
        client, server = _container(lab, one, mtu), _container(lab, other, mtu)
        started = await self.start(one, other, mtu)
        limit_s = anyio.current_time() + _START_TIMEOUT_S
        while not (await client.ping(server, count=1, wait_s=0.5)).ok:
            if anyio.current_time() > limit_s or any(p.returncode is not None for p in started):
                output = "; ".join(process.describe() for process in started)
                raise LoadError(f"{self.variant} forwards no packet: {output}")
            await anyio.sleep(0.1)
        return Pair(self.variant, client, server)


RIVALS: Final = (
    Rival("wireguard_go", _start_wireguard_go),
    Rival("nebula", _start_nebula, _NEBULA_OFFLOADS_SINCE),
)
