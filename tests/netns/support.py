"""Helpers for the tests of running nodes: pytest marks, waiting, host state and verified traffic.

Fixtures are in conftest.py. tools/stream.c sends the traffic, and its receiver checks every byte.
"""

from __future__ import annotations

import os
import re
import signal
from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from types import TracebackType
from typing import Any, Self

import anyio
import httpx
import msgspec
import pytest

from tests.http_clients import async_unix_transport
from tests.waiting import until
from weftnet.lab import plan
from weftnet.lab.container import Container
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab
from weftnet.lab.node import Node
from weftnet.lab.process import Process

TOOLS = Path(__file__).resolve().parent / "tools"
#: Ten milliseconds and more are rounded up to clock ticks by ping, to 16 ms on many kernels.
PING_INTERVAL_S = 0.009
PASSWORD = "correct horse battery"
CIPHERS = ("secretbox", "aes-256-gcm")
#: IP, UDP, sender, record header, inner Ethernet (docs/protocol/sleeve.md#overhead).
OVERHEAD = 62
#: What the fixture ``short_timers`` makes of the nodes' long timers.
TIMER_SCALE = 0.3
_ANSWER = re.compile(r"(?m)^\[([0-9.]+)\] \d+ bytes from .* icmp_seq=(\d+) .*time=[0-9.]+ ms$")
_SENT = re.compile(r"(?m)^(\d+) packets transmitted")
_STREAM_PORT = "7001"
_PICTURE_NOISE = ("qdisc", "stats64", "stats")


def netns(timeout_s: float = 300) -> list[pytest.MarkDecorator]:
    """Return the marks for a module whose tests start routers and take up to ``timeout_s``."""
    return [
        pytest.mark.netns,
        pytest.mark.anyio,
        pytest.mark.timeout(timeout_s),
    ]


async def counters(host: Host) -> dict[str, int]:
    """Return the node's counters."""
    found: dict[str, int] = (await host.report())["Counters"]
    return found


async def until_logged(host: Host, text: str, start: int = 0) -> None:
    """Wait until the node's log, which lags behind events, has a text after offset ``start``."""
    node = host.weft
    assert node is not None
    await until(lambda: text in node.stderr()[start:], f"{host.name} has logged {text!r}")


def proc_file(pid: int, name: str) -> bytes:
    """Read a file of /proc for a process."""
    return Path(f"/proc/{pid}/{name}").read_bytes()


async def http_get(host: Host, path: str) -> str:
    """Return the body of a page of the node's HTTP API."""
    transport = async_unix_transport(host.run_path / "weave.sock")
    async with httpx.AsyncClient(transport=transport, base_url="http://weft") as client:
        return (await client.get(path)).raise_for_status().text


def grown(before: dict[str, int], after: dict[str, int]) -> dict[str, int]:
    """Return the growth of each counter that has changed."""
    return {key: value - before[key] for key, value in after.items() if value != before[key]}


async def picture(node: Node) -> tuple[Any, Any]:
    """Return all links and addresses of a host, without values that change by themselves."""
    found = []
    for what in ("link", "addr"):
        text = (await node.run("ip", "-json", "-details", what)).stdout
        entries: list[dict[str, Any]] = msgspec.json.decode(text, type=list[dict[str, Any]])
        for entry in entries:
            for key in _PICTURE_NOISE:
                entry.pop(key, None)
            _forget_timers(entry)
        found.append(entries)
    return found[0], found[1]


def _forget_timers(entry: dict[str, Any]) -> None:
    """Remove the timers of a bridge, which run all the time, and its count of learnt addresses."""
    info = entry.get("linkinfo", {})
    for part in ("info_data", "info_slave_data"):
        for key in list(info.get(part, {})):
            if "timer" in key or key == "fdb_n_learned":
                del info[part][key]


def has_interface(node: Node, name: str) -> bool:
    """Return True if the host has an interface of this name."""
    with suppress(OSError):
        return bool(node.read(f"/sys/class/net/{name}/ifindex"))
    return False


def attachment(container: Container) -> tuple[Any, ...]:
    """Return what a restart of the router must not change: both interfaces and the bridge port."""
    host = container.host
    ends = [
        node.read(f"/sys/class/net/{name}/{what}")
        for node, name in ((host, container.port), (container, container.interface))
        for what in ("ifindex", "iflink", "address", "mtu", "flags")
    ]
    return os.fstat(container.namespace.net_fd).st_ino, ends, host.ports()


class Pinging:
    """A ping every 10 ms in the background, which shows what was lost during a change.

    ``async with Pinging(one, other) as ping: ...``; results such as :attr:`missing` are valid
    afterwards.
    """

    def __init__(self, source: Container, target: Container) -> None:
        self._source = source
        self._target = target
        self._process: Process
        self.sent = self.duplicates = 0
        #: Numbers without a response, apart from those that were still on their way at the end.
        self.missing: list[int] = []
        #: Longest time between two answers.
        self.longest_gap_s = 0.0

    async def __aenter__(self) -> Self:
        argv = ("ping", "-n", "-D", "-i", f"{PING_INTERVAL_S}", "-W", "1", self._target.ipv4)
        self._process = self._source.spawn(*argv)
        await until(lambda: self.answers > 0, "the first answer")
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        try:
            flows_on = kind is None and await self._flows_on()
            await self._process.stop(signal.SIGINT)
            said = self._process.stdout()
        finally:
            self._process.close()
        found = [(float(stamp), int(number)) for stamp, number in _ANSWER.findall(said)]
        summary = _SENT.search(said)
        assert summary is not None, said[-300:]
        self.duplicates = said.count("DUP!")
        self.sent = int(summary[1])
        answered = {number for _, number in found}
        # If answers flow on, pings after the last answer are on their way. Otherwise they are lost.
        end = max(answered) if flows_on else self.sent
        self.missing = sorted(set(range(1, end)) - answered)
        self.longest_gap_s = max(
            (after - before for (before, _), (after, _) in pairwise(found)), default=0.0
        )

    async def _flows_on(self) -> bool:
        """Return whether three more answers arrive within a second."""
        wanted = self.answers + 3
        with anyio.move_on_after(1.0):
            await until(lambda: self.answers >= wanted, "more answers")
        return self.answers >= wanted

    @property
    def answers(self) -> int:
        """The number of responses so far."""
        return len(_ANSWER.findall(self._process.stdout()))

    async def back(self) -> float:
        """Wait until ten answers arrive within 0.2 s; return the seconds that took."""

        async def flowing() -> bool:
            before = self.answers
            await anyio.sleep(0.2)
            return self.answers - before >= 10

        return await until(flowing, "answers flow again")


@dataclass(slots=True, frozen=True)
class TcpFlow:
    """One TCP stream whose receiver checks it; ``bytes_`` or ``seconds`` limits it."""

    source: Container
    target: Container
    address: str
    bytes_: int = 0
    seconds: float = 0.0
    seed: int = 1


@dataclass(slots=True, frozen=True)
class UdpFlow:
    """UDP datagrams of all sizes up to ``size_max``, each checked and confirmed."""

    source: Container
    target: Container
    address: str
    count: int
    size_max: int
    seed: int = 1
    df: bool = True


class Sent(msgspec.Struct, frozen=True):
    """The output of the sending program."""

    bytes: int = 0
    seconds: float = 0.0
    gbps: float = 0.0
    datagrams: int = 0
    resent: int = 0


async def send(
    tool: Path, flow: TcpFlow | UdpFlow, timeout_s: float = 60.0, port: str = _STREAM_PORT
) -> Sent:
    """Run one flow to its end; the receiver checks every byte.

    Raises:
        AssertionError: data was changed or lost; the message has the details.
    """
    if isinstance(flow, TcpFlow):
        receive = ["tcp-recv", port, "1"]
        argv = ["tcp-send", flow.address, port, str(flow.bytes_), f"{flow.seconds:g}"]
        argv.append(str(flow.seed))
    else:
        receive = ["udp-recv", port, str(flow.count)]
        argv = ["udp-send", flow.address, port, str(flow.count), str(flow.size_max)]
        argv += [str(flow.seed), str(int(flow.df))]
    receiver = flow.target.spawn(str(tool), *receive)
    sender: Process | None = None
    try:
        await until(lambda: "ready" in receiver.stderr(), "the receiver listens")
        sender = flow.source.spawn(str(tool), *argv)
        with suppress(TimeoutError):
            await sender.wait(timeout_s)
        said = f"{sender.describe()}; {receiver.describe()}"
        assert sender.returncode == 0, said
        assert await receiver.wait(10.0) == 0, said
        return msgspec.json.decode(sender.stdout(), type=Sent)
    finally:
        receiver.close()
        if sender is not None:
            sender.close()


def received_bytes(container: Container) -> int:
    """Return the number of bytes that have arrived at a container's interface."""
    return int(container.read(f"/sys/class/net/{container.interface}/statistics/rx_bytes"))


def stray_host(lab_switch: Node, node: Node, address: str) -> None:
    """Connect an empty namespace of the lab to the underlay's switch."""
    port = node.name
    peer = f"name eth0 netns {node.namespace.net_path}"
    lab_switch.ip(
        f"link add {port} mtu 65535 type veth peer {peer}", f"link set {port} master sw0 up"
    )
    node.ip(f"addr add {address}/24 dev eth0", "link set eth0 up")


def new_container(lab: Lab, host: Host, number: int, home: int | None = None) -> Container:
    """Attach another container to the bridge of ``host``.

    ``home`` is the index of the host that determines its addresses and its MAC. A container that
    moves is a new one on another host with the same ``home``.
    """
    home = host.index if home is None else home
    container = lab.new_container(
        host,
        f"x{host.index}.{number}",
        mac=plan.container_mac(home, number),
        ipv4=f"{plan.container_address(home, number)}/{plan.OVERLAY_PREFIX_LEN}",
        ipv6=f"{plan.container_address6(home, number)}/{plan.OVERLAY6_PREFIX_LEN}",
    )
    host.ip(f"link set {container.port} master weave up")
    container.set_mtu(host.mtu("weave"))
    return container


async def drop_fragments(lab: Lab) -> None:
    """Make the switch drop IP fragments, so that routers have to fragment the inner packets."""
    rules = (
        "add table bridge fragments; "
        "add chain bridge fragments forward { type filter hook forward priority 0; }; "
        "add rule bridge fragments forward ether type ip ip frag-off & 0x3fff != 0 drop"
    )
    await lab.switch.run("nft", rules)
