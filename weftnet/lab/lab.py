"""The class :class:`Lab`: hosts on a switch, built in network namespaces for one ``async with``.

::

    c1 ══ bridge weave ── h1 ──eth0 ══ h1┐
    c2 ══ bridge weave ── h2 ──eth0 ══ h2├ bridge sw0 in namespace "switch"
    c3 ══ bridge weave ── h3 ──eth0 ══ h3┘

    async with Lab(nodes=3, topology="line") as lab:
        await lab.start_weft()
        one, other = lab.hosts[0].containers[0], lab.hosts[2].containers[0]
        print((await one.ping(other)).median_ms)

A lab is invisible from outside: it has no entry in ``ip netns``, no device in the root namespace,
and no file. Several labs can therefore run at the same time. Leaving the ``async with`` removes the
lab. So does the end of the process, even by SIGKILL (see weftnet/lab/guardian.py).

Packet loss and partitions are applied on the switch, in the bridge's forward hook. A drop in a
host's own output hook would return EPERM to the sender, which a real network never does.
"""

from __future__ import annotations

import platform
import re
import socket
from collections.abc import Iterable, Sequence
from contextlib import suppress
from itertools import combinations
from types import TracebackType
from typing import Any, Literal, Self

import anyio
from anyio import to_thread

from weftnet.base.address_plan import FAMILIES
from weftnet.base.errors import WeftError
from weftnet.lab import convergence, plan, preflight, references
from weftnet.lab.container import Container
from weftnet.lab.guest import Guest
from weftnet.lab.host import Host
from weftnet.lab.namespaces import Namespaces
from weftnet.lab.node import SYSCTLS, Node
from weftnet.lab.process import CommandError
from weftnet.linux import tc
from weftnet.linux.rtnetlink import RouteSocket

MTU_MAX = 65535
SWITCH = "sw0"

_LOSS_STEPS = 1_000_000
_LOG_LINES = 15
_TIMEOUT_S = 60.0


class Lab:
    """A set of hosts, with their nodes and containers, that exists during an ``async with``.

    ``containers`` is the number of containers per host. ``underlay_mtu`` is the MTU of each host's
    uplink, and ``switch_mtu`` is the MTU of the switch's ports. ``underlay`` gives the IP families
    of the hosts' addresses as a value of ``--ip-families``: one for all hosts, or one per host.

    Raises:
        ConfigError: the user is not root, a tool is missing, or an argument is out of range.
        PlatformError: the kernel refuses something.
    """

    def __init__(
        self,
        nodes: int = 2,
        topology: str = "mesh",
        *,
        containers: int = 1,
        underlay_mtu: int = 1500,
        switch_mtu: int = MTU_MAX,
        underlay_offloads: bool = True,
        underlay: str | Sequence[str] = "ipv4",
    ) -> None:
        self.topology = plan.check(nodes, topology)
        self.nodes = nodes
        self.hosts: list[Host] = []
        self._containers_per_host = containers
        self._underlay_mtu = underlay_mtu
        self._switch_mtu = switch_mtu
        self._underlay_offloads = underlay_offloads
        words = [underlay] * nodes if isinstance(underlay, str) else underlay
        self._families = [FAMILIES[each] for each in words]
        self._loss = 0.0
        self._partitions: set[frozenset[str]] = set()
        self._pairs: dict[str, tuple[Container, Container]] = {}
        self._namespaces: Namespaces | None = None
        self._switch: Node | None = None

    async def __aenter__(self) -> Self:
        preflight.check()
        try:
            await to_thread.run_sync(self._build)
            if not self._underlay_offloads:
                for host in self.hosts:
                    await host.set_underlay_offloads(on=False)
        except BaseException:
            self._close()
            raise
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if isinstance(error, Exception):
            self._add_logs(error)
        with anyio.CancelScope(shield=True):
            await to_thread.run_sync(self._close)

    def _add_logs(self, error: Exception) -> None:
        """Add the end of each node's log to ``error``, because the logs disappear with the lab."""
        for host in self.hosts:
            with suppress(OSError):  # the caller has closed the process
                if host.weft is not None:
                    lines = host.weft.stderr().splitlines()[-_LOG_LINES:]
                    error.add_note("\n  ".join([f"the log of {host.name} ends:", *lines]))

    @property
    def namespaces(self) -> Namespaces:
        """Owner of all namespaces; only available inside the ``async with``."""
        if self._namespaces is None:
            raise RuntimeError("use a lab inside its `async with`")
        return self._namespaces

    @property
    def switch(self) -> Node:
        """Switch of the underlay; only available inside the ``async with``."""
        if self._switch is None:
            raise RuntimeError("use a lab inside its `async with`")
        return self._switch

    @property
    def containers(self) -> list[Container]:
        """All containers on the overlay, host by host."""
        return [container for host in self.hosts for container in host.containers]

    def _close(self) -> None:
        if self._namespaces is not None:
            self._namespaces.close()

    def _build(self) -> None:
        self._namespaces = Namespaces()
        self._switch = self.new_node("switch")
        self._switch.sysctl({"net/ipv6/conf/default/disable_ipv6": 1})
        self.hosts = [self._new_host(index) for index in range(1, self.nodes + 1)]
        mtu = self._switch_mtu
        lines = [
            f"link add {SWITCH} type bridge mcast_snooping 0",
            f"link set {SWITCH} mtu {mtu} up",
        ]
        for host in self.hosts:
            peer = f"name {host.uplink} mtu {self._underlay_mtu} netns {host.namespace.net_path}"
            lines.append(f"link add {host.port} mtu {mtu} type veth peer {peer}")
            lines.append(f"link set {host.port} master {SWITCH} up")
        lines.append(f"link set {SWITCH} mtu {mtu}")
        self._switch.ip(*lines)
        for host in self.hosts:
            self._fill_host(host)

    def new_node(self, name: str) -> Node:
        """Add an empty namespace, with the lab's sysctls and loopback up."""
        return self._configure(Node(self.namespaces, self.namespaces.create(name)))

    @staticmethod
    def _configure(node: Node) -> Node:
        node.sysctl(SYSCTLS)
        node.ip("link set lo up")
        return node

    def _new_host(self, index: int) -> Host:
        namespace = self.namespaces.create(plan.host_name(index))
        host = Host(self.namespaces, namespace, index, self.switch, self._families[index - 1])
        self._configure(host)
        return host

    def _fill_host(self, host: Host) -> None:
        host.connect_uplink()
        for number in range(1, self._containers_per_host + 1):
            self.add_container(host, number)

    def add_container(self, host: Host, number: int) -> Container:
        """Add container ``number`` to ``host``. Host.attach later connects it to the bridge."""
        name = plan.container_name(host.index, number, self._containers_per_host)
        container = self.new_container(
            host,
            name,
            mac=plan.container_mac(host.index, number),
            ipv4=f"{plan.container_address(host.index, number)}/{plan.OVERLAY_PREFIX_LEN}",
            ipv6=f"{plan.container_address6(host.index, number)}/{plan.OVERLAY6_PREFIX_LEN}",
        )
        host.containers.append(container)
        return container

    def new_container(self, host: Host, name: str, *, mac: str, ipv4: str, ipv6: str) -> Container:
        """Create a container with a veth to ``host``, not yet on a bridge.

        ``ipv4`` and ``ipv6`` must include a prefix length.
        """
        container = Container(
            self.namespaces,
            self.namespaces.create(name),
            host=host,
            port=f"vethwepl{name}"[:15],
            mac=mac,
            ipv4=ipv4.partition("/")[0],
            ipv6=ipv6.partition("/")[0],
        )
        inside = container.interface
        peer = f"name {inside} address {mac} netns {container.namespace.net_path}"
        container.sysctl(SYSCTLS)
        host.ip(f"link add {container.port} type veth peer {peer}")
        host.call(lambda: _prepare_port(container.port))
        host.sysctl({f"net/ipv6/conf/{container.port}/disable_ipv6": 1})
        container.ip(
            "link set lo up",
            f"addr add {ipv4} dev {inside}",
            f"addr add {ipv6} dev {inside} nodad",
            f"link set {inside} up",
        )
        return container

    def new_guest(self, host: Host, name: str) -> Guest:
        """Start a container without network on ``host``, to be attached by ``weft attach``."""
        guest = Guest(self.namespaces, self.namespaces.create(name), host)
        self._configure(guest)
        return guest

    async def start_weft(
        self,
        *options: str,
        mtu: int | Literal["auto"] = "auto",
        connect_timeout_s: float | None = _TIMEOUT_S,
        password: str | None = None,
        cipher: str | None = None,
        keys: bool = False,
    ) -> None:
        """Start all nodes, attach all containers, and wait until the containers reach each other.

        In the topology "mesh", each node connects to the first host and discovers the others. In a
        line or ring, it connects only to its neighbours.

        With ``keys``, the first host invites all others, which join with its tokens. If
        ``connect_timeout_s`` is None, the method does not wait for the containers.

        Raises:
            WeftError: a router does not start, or a container stays unreachable.
        """
        failures: list[WeftError] = []
        flags = ["--no-discovery"] if self.topology != "mesh" else []

        async def start(host: Host) -> None:
            peers = self.targets(host)
            try:
                join = []
                if keys and host is self.hosts[0]:
                    peers = []
                elif keys:  # With this address, the host joins through its neighbour.
                    addresses = [f"--address={each}" for each in (flags and peers) or ()]
                    join = ["--join", await self.hosts[0].invite(*addresses)]
                await host.start_weft(
                    *options,
                    *flags,
                    *join,
                    mtu=mtu,
                    peers=peers,
                    password=password,
                    cipher=cipher,
                    locked=keys and password is None,
                )
            except WeftError as err:
                failures.append(err)

        # A host can join only once the member that it dials has started.
        in_turn = 0 if not keys else self.nodes if flags else 1
        for host in self.hosts[:in_turn]:
            await start(host)
        async with anyio.create_task_group() as group:
            for host in self.hosts[in_turn:]:
                group.start_soon(start, host)
        if keys and not failures and (closing := self.targets(self.hosts[0])):
            await self.hosts[0].connect(*closing)
        if failures:
            raise failures[0]
        if connect_timeout_s is not None:
            await self.wait_connected(connect_timeout_s)

    def targets(self, host: Host) -> list[str]:
        """Return the addresses that a host connects to, by the lab's topology."""
        if self.topology == "mesh":
            numbers = [] if host.index == 1 else [1]
        else:
            links = plan.links(self.nodes, self.topology)
            numbers = [one for one, other in links if other == host.index]
        theirs = (self._families[number - 1] for number in numbers)
        shared = (
            next(family for family in families if family in host.underlay) for families in theirs
        )
        return list(map(plan.underlay_address, numbers, shared, strict=False))

    async def wait_connected(self, timeout_s: float = _TIMEOUT_S) -> None:
        """Wait until each container reaches all others.

        Raises:
            CommandError: a pair is not connected in time; the message names it.
        """
        containers = self.containers
        for number, container in enumerate(containers):
            for other in containers[number + 1 :]:
                await _until_reachable(container, other, timeout_s)

    async def converged(
        self, *hosts: Host, overlay: str | None = None, timeout_s: float = _TIMEOUT_S
    ) -> float:
        """Wait until topology, routes, paths and flow cache are stable; return the seconds taken.

        ``hosts`` (by default all) must form one mesh that has no other peers. If they discover
        peers, it must be a full mesh. If ``overlay`` is "fastdp" or "sleeve", the method also waits
        until every connection uses that encapsulation.

        Raises:
            CommandError: the wait takes too long; the message says what is pending.
        """
        begun = anyio.current_time()
        while pending := await convergence.find_pending(hosts or self.hosts, overlay):
            if anyio.current_time() - begun > timeout_s:
                raise CommandError(f"not converged within {timeout_s:g} s: {pending}")
        return anyio.current_time() - begun

    def set_loss(self, fraction: float) -> None:
        """Drop this fraction of all packets on the switch, in both directions."""
        self._loss = fraction
        self._apply_faults()

    def partition(self, one: Host, other: Host) -> None:
        """Drop all packets between two hosts, in both directions."""
        self._partitions.add(frozenset({one.port, other.port}))
        self._apply_faults()

    def split(self, *groups: Iterable[Host]) -> None:
        """Drop all packets between hosts of different groups."""
        for one, other in combinations([list(group) for group in groups], 2):
            self._partitions |= {
                frozenset({left.port, right.port}) for left in one for right in other
            }
        self._apply_faults()

    def heal(self, one: Host | None = None, other: Host | None = None) -> None:
        """Restore the path between two hosts, or all paths."""
        if one is None or other is None:
            self._partitions.clear()
        else:
            self._partitions.discard(frozenset({one.port, other.port}))
        self._apply_faults()

    def dropped_by_switch(self) -> int:
        """Return the number of packets dropped since loss or partitions were last changed."""
        if not self._loss and not self._partitions:
            return 0
        listing = self.namespaces.tool(
            self.switch.namespace, ["nft", "list", "table", "bridge", "lab"]
        )
        return sum(int(number) for number in re.findall(r"counter packets (\d+)", listing))

    def set_switch_mtu(self, mtu: int) -> None:
        """Set the MTU of the switch and its ports. The switch drops larger packets silently."""
        ports = [host.port for host in self.hosts]
        self.switch.ip(*(f"link set {port} mtu {mtu}" for port in [*ports, SWITCH]))

    def _apply_faults(self) -> None:
        preflight.check(("nft",))
        rules = ["add table bridge lab", "delete table bridge lab"]
        if self._loss or self._partitions:
            rules += [
                "add table bridge lab",
                "add chain bridge lab forward { type filter hook forward priority 0; }",
            ]
        for ends in self._partitions:
            one, other = sorted(ends)
            for source, target in ((one, other), (other, one)):
                rule = f'iifname "{source}" oifname "{target}" counter drop'
                rules.append(f"add rule bridge lab forward {rule}")
        chance = round(self._loss * _LOSS_STEPS)
        if chance:
            some = f"numgen random mod {_LOSS_STEPS} < {chance} " if chance < _LOSS_STEPS else ""
            rule = f"{some}counter drop"
            rules.append(f"add rule bridge lab forward {rule}")
        self.namespaces.tool(self.switch.namespace, ["nft", "-f", "-"], "\n".join(rules) + "\n")

    def raw_pair(self, mtu: int | None = None) -> tuple[Container, Container]:
        """Return two containers on the first two hosts, joined by veth and bridges only.

        This pair is the baseline for measurements without an overlay. Its path is: container, host
        bridge, switch, host bridge, container. Loss on the switch affects this path too.
        """
        if "raw" not in self._pairs:
            self._pairs["raw"] = references.raw_pair(self, self._underlay_mtu)
        return _with_mtu(self._pairs["raw"], mtu)

    def vxlan_pair(self, mtu: int | None = None) -> tuple[Container, Container]:
        """Return two containers joined by kernel VXLAN between the first two hosts' uplinks."""
        if "vxlan" not in self._pairs:
            self._pairs["vxlan"] = references.vxlan_pair(self, self._underlay_mtu)
        return _with_mtu(self._pairs["vxlan"], mtu)

    def facts(self) -> dict[str, Any]:
        """Return the properties of lab and machine that a reader of measurements needs."""
        sysctls = {
            name: self.hosts[0].read(f"/proc/sys/{name}") for name in SYSCTLS if "bridge" in name
        }
        return {
            "kernel": platform.release(),
            "nodes": self.nodes,
            "topology": self.topology,
            "underlay_mtu": self._underlay_mtu,
            "switch_mtu": self._switch_mtu,
            "underlay_offloads": self._underlay_offloads,
            "loss": self._loss,
            **sysctls,
        }


def _with_mtu(pair: tuple[Container, Container], mtu: int | None) -> tuple[Container, Container]:
    if mtu is not None:
        for container in pair:
            container.set_mtu(mtu)
    return pair


async def _until_reachable(one: Container, other: Container, timeout_s: float) -> None:
    deadline = anyio.current_time() + timeout_s
    while True:
        cause: CommandError | None = None
        try:
            # Short waits: a first packet may be lost while the other router still starts.
            if (await one.ping(other, count=1, wait_s=0.5)).ok:
                return
        except CommandError as err:
            cause = err  # On a busy machine, even the ping command itself may time out.
        if anyio.current_time() > deadline:
            message = f"{one.name} does not reach {other.name} within {timeout_s:g} s"
            raise CommandError(message) from cause
        if cause is not None:
            await anyio.sleep(0.1)


def _prepare_port(name: str) -> None:
    """Add the qdisc for the flow cache's filters, as ``weft attach`` does."""
    with RouteSocket() as netlink:
        netlink.batch([tc.add_clsact(socket.if_nametoindex(name), name)])
