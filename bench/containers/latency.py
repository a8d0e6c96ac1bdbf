"""A benchmark of the time to attach one container, by a running node and by two other methods.

The host is a network namespace with a bridge. Each container is an empty namespace that exists
beforehand. The methods take turns, so that other load on the machine affects all alike:

- ``weft``: a request to a real control process over its Unix socket. Control allocates and stores
  the address, creates and announces the interface, and waits until the bridge port forwards.
- ``ip``: the same interface by ``ip`` and ``nsenter``, with a known address and without records.
- ``bridge``: the reference CNI plugins ``bridge`` and ``host-local``, if they are installed.

Results are milliseconds of wall time. The container is detached again after each measurement.
"""

from __future__ import annotations

import ctypes
import json
import os
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import httpx

from bench import environment
from bench.figures import Figures, at_most
from weftnet.base.errors import WeftError

PLUGINS: Final = Path("/usr/lib/cni")
_BRIDGE: Final = "weave"
_MTU: Final = 1376
_START_S: Final = 30.0
_TOOL_TIMEOUT_S: Final = 30.0
_CLONE_NEWNET: Final = 0x40000000
_libc: Final = ctypes.CDLL(None, use_errno=True)


def measure(figures: Figures, build: Path, rounds: int = 5, count: int = 30) -> None:
    """Measure all methods as root, with state files in a temporary directory of ``build``.

    Raises:
        WeftError: something could not be measured.
    """
    build.mkdir(parents=True, exist_ok=True)
    with (
        tempfile.TemporaryDirectory(dir=build) as directory,
        ThreadPoolExecutor(1, initializer=_new_namespace) as host,
    ):
        state(figures, host.submit(_measure, Path(directory), rounds, count).result())


def state(figures: Figures, times: dict[str, list[list[float]]]) -> None:
    """State the figures of single calls, which are by method or "detach", and then by round."""
    medians = {name: list(map(statistics.median, rounds)) for name, rounds in times.items()}
    calls = {name: sorted(ms for one in rounds for ms in one) for name, rounds in times.items()}
    ours, text = calls["weft"], "a container attached, daemon warm"
    median, target = statistics.median(ours), at_most(60, aim=25)
    figures.put("attach_median_ms", median, text, target, "0.0 ms", rounds=medians["weft"])
    figures.put("attach_p99_ms", ours[len(ours) * 99 // 100])
    figures.put("detach_median_ms", statistics.median(calls["detach"]), rounds=medians["detach"])
    for name, key in (("ip", "ip"), ("bridge", "bridge_plugin")):
        if name in times:
            figures.put(f"attach_{key}_ms", statistics.median(calls[name]), rounds=medians[name])
            figures.ratio(f"attach_over_{key}", medians["weft"], medians[name])


def _new_namespace() -> None:
    if _libc.unshare(_CLONE_NEWNET) != 0:
        raise WeftError("a network namespace cannot be made; run as root")


def _measure(directory: Path, rounds: int, count: int) -> dict[str, list[list[float]]]:
    _ip(
        "link set lo up",
        f"link add {_BRIDGE} type bridge mcast_snooping 0",
        f"link set {_BRIDGE} mtu {_MTU} up",
        f"addr add 10.32.0.1/12 dev {_BRIDGE}",
    )
    with _control(directory) as client:
        ways: list[_Method] = [_Weft(client), _ByHand()]
        if all((PLUGINS / name).exists() for name in ("bridge", "host-local")):
            ways.append(_Plugin(directory))
        times: dict[str, list[list[float]]] = {}
        for method in ways:
            _round(method, 3)  # warm
        for _ in range(rounds):
            for method in ways:
                attach, detach = _round(method, count)
                times.setdefault(method.name, []).append(attach)
                if method.name == "weft":
                    times.setdefault("detach", []).append(detach)
    return times


class _Method(ABC):
    """A method to attach container ``number``, whose namespace is at ``path``."""

    name: str

    @abstractmethod
    def attach(self, number: int, path: str) -> None:
        """Attach the container. This call is timed."""

    @abstractmethod
    def detach(self, number: int, path: str) -> None:
        """Detach the container again."""


def _round(method: _Method, count: int) -> tuple[list[float], list[float]]:
    attach: list[float] = []
    detach: list[float] = []
    for number in range(count):
        fd = _namespace()
        path = f"/proc/{os.getpid()}/fd/{fd}"
        try:
            attach.append(_timed(method.attach, number, path))
            detach.append(_timed(method.detach, number, path))
        finally:
            os.close(fd)
    print(f"  {method.name}: {sorted(attach)[count // 2]:.1f} ms", flush=True)
    return attach, detach


def _timed(function: Callable[[int, str], None], number: int, path: str) -> float:
    start = time.perf_counter()
    function(number, path)
    return (time.perf_counter() - start) * 1e3


def _namespace() -> int:
    """Create a namespace that lasts until its returned descriptor is closed."""
    made: list[int] = []

    def make() -> None:
        _new_namespace()
        made.append(os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC))

    maker = threading.Thread(target=make)
    maker.start()
    maker.join()
    return made[0]


class _Weft(_Method):
    name = "weft"

    def __init__(self, client: httpx.Client) -> None:
        self._client = client

    def attach(self, number: int, path: str) -> None:
        answer = self._client.post(f"/attach/bench{number}", json={"netns": path})
        if not answer.is_success:
            raise WeftError(f"attach was refused: {answer.text}")

    def detach(self, number: int, path: str) -> None:  # noqa: ARG002
        self._client.delete(f"/attach/bench{number}", params={"all": "true"}).raise_for_status()


class _ByHand(_Method):
    """The method ``ip``, with as few processes as possible."""

    name = "ip"

    def attach(self, number: int, path: str) -> None:
        port = f"hand{number}"
        _ip(
            f"link add {port} mtu {_MTU} type veth peer name eth0 mtu {_MTU} netns {path}",
            f"link set {port} master {_BRIDGE} up",
            f"link set {port} type bridge_slave hairpin on",
        )
        inside = (
            f"addr add 10.47.0.{number + 2}/12 dev eth0",
            "link set eth0 up",
            "route add 224.0.0.0/4 dev eth0",
        )
        _tool(["nsenter", f"--net={path}", "ip", "-batch", "-"], "\n".join(inside) + "\n")

    def detach(self, number: int, path: str) -> None:  # noqa: ARG002
        _ip(f"link del hand{number}")


class _Plugin(_Method):
    """The method ``bridge``: the reference plugins, called as a runtime does."""

    name = "bridge"

    def __init__(self, directory: Path) -> None:
        ipam = {
            "type": "host-local",
            "subnet": "10.90.0.0/16",
            "dataDir": str(directory / "host-local"),
        }
        self._config = json.dumps(
            {
                "cniVersion": "0.4.0",
                "name": "reference",
                "type": "bridge",
                "bridge": "reference0",
                "hairpinMode": True,
                "ipam": ipam,
            }
        )

    def attach(self, number: int, path: str) -> None:
        self._call("ADD", number, path)

    def detach(self, number: int, path: str) -> None:
        self._call("DEL", number, path)

    def _call(self, command: str, number: int, path: str) -> None:
        environ = {
            "CNI_COMMAND": command,
            "CNI_CONTAINERID": f"bench{number}",
            "CNI_NETNS": path,
            "CNI_IFNAME": "eth0",
            "CNI_PATH": str(PLUGINS),
            "PATH": os.environ.get("PATH", ""),
        }
        _tool([str(PLUGINS / "bridge")], self._config, environ)


def _ip(*lines: str) -> None:
    _tool(["ip", "-batch", "-"], "\n".join(lines) + "\n")


def _tool(argv: list[str], text: str, environ: dict[str, str] | None = None) -> None:
    try:
        subprocess.run(
            argv,
            input=text,
            text=True,
            env=environ,
            capture_output=True,
            check=True,
            timeout=_TOOL_TIMEOUT_S,
        )
    except (OSError, subprocess.SubprocessError) as err:
        said = getattr(err, "stderr", None) or getattr(err, "stdout", None) or err
        raise WeftError(f"{argv[0]} failed: {said}") from err


@contextmanager
def _control(directory: Path) -> Iterator[httpx.Client]:
    """Yield a client of a control process that is alone in its mesh and has its ring."""
    api = directory / "api.sock"
    command = [sys.executable, "-P", "-m", "weftnet.cli", "control", "--nickname", "bench"]
    command += ["--db-prefix", f"{directory}/weft-", "--ipalloc-init", "consensus=1"]
    command += ["--http-addr", str(api), "--control-socket", str(directory / "router.sock")]
    process = subprocess.Popen(
        [*command, "--log-level", "error"],
        env=os.environ | {"PYTHONPATH": str(environment.ROOT)},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
    )
    try:
        transport = httpx.HTTPTransport(uds=str(api))
        with httpx.Client(transport=transport, base_url="http://weft", timeout=_START_S) as client:
            _await_ring(process, api, client)
            yield client
    finally:
        process.terminate()
        try:
            process.communicate(timeout=15)
        except subprocess.TimeoutExpired:
            process.kill()
            process.communicate()


def _await_ring(process: subprocess.Popen[Any], api: Path, client: httpx.Client) -> None:
    deadline = time.monotonic() + _START_S
    while time.monotonic() < deadline:
        if process.poll() is not None:
            raise WeftError(f"control ended at once: {process.communicate()[1].decode()}")
        if api.exists():
            try:
                client.get("/ring").raise_for_status()
            except httpx.TransportError:
                pass
            else:
                return
        time.sleep(0.05)
    raise WeftError("control did not answer in time")
