"""Helpers that describe the containers' reachability, DNS names and interfaces for comparison.

The descriptions do not depend on the actual addresses. The probes are sockets in the containers'
namespaces. All probes run at once, so the probes without a response share one time-out.
"""

from __future__ import annotations

import contextlib
import json
import socket
import subprocess
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import anyio
import dns.message

from tests.runtimes.differential.projects import ALIASES, SERVICES, ComposeService, networks_of
from weftnet.lab.host import Host
from weftnet.linux.netns import Netns

_WAIT_S = 1.0
_LAN = "the LAN"


def host_address(host, version):
    """Return the address of a host on the LAN."""
    return host.address if version == 4 else f"fd00:1::{host.index + 1}"


@dataclass
class RunningContainer:
    """A container: the runtime's description, and its host, whose files are below ``root``."""

    service: ComposeService
    described: dict
    netns: str
    root: str
    host: Host

    @property
    def name(self):
        """The container's name."""
        return self.described["Name"].lstrip("/")

    def addresses(self, version):
        """Return the address on each network."""
        key = "IPAddress" if version == 4 else "GlobalIPv6Address"
        found = self.described["NetworkSettings"]["Networks"]
        return {network: each[key] for network, each in found.items()}

    def lines(self, key):
        """Return the words of each line of the file that the description has under ``key``."""
        text = Path(self.root + self.described[key]).read_text()
        return [line.split() for line in text.splitlines()]

    def setting(self, key):
        """Return the words of the first line of resolv.conf with this key."""
        lines = self.lines("ResolvConfPath")
        return next((words[1:] for words in lines if words[:1] == [key]), [])

    def call(self, function):
        """Run a function in the container's network namespace."""
        with Netns.open(self.netns) as netns:
            return netns.run(function)

    def ip(self, *words):
        """Return the JSON of an ``ip`` command in the container."""
        return json.loads(self.call(partial(subprocess.check_output, ["ip", "-j", *words])))


@dataclass
class Layout:
    """What a container sees of its networks in one family.

    ``interfaces`` has the name on each network. ``defaults`` has the network of each default route
    in the main table, and ``own`` that of each address that /etc/hosts has for the host name.
    """

    interfaces: dict[str, str]
    defaults: list[str]
    own: set[str]


def layout(container, version, *, unmap):
    """Return a container's layout; with ``unmap``, ``::ffff:A.B.C.D`` counts as IPv4."""
    networks = {address: name for name, address in container.addresses(version).items()}
    devices = {
        link["ifname"]: networks[each["local"]]
        for link in container.ip("address")
        for each in link["addr_info"]
        if each["local"] in networks
    }
    routes = container.ip(f"-{version}", "route", "show", "default")
    hops = [hop["dev"] for route in routes for hop in route.get("nexthops", [route])]
    own = [
        words[0].removeprefix("::ffff:" if unmap else "")
        for words in container.lines("HostsPath")
        if container.described["Config"]["Hostname"] in words[1:]
    ]
    return Layout(
        {network: device for device, network in devices.items()},
        [devices.get(each, each) for each in hops],
        {networks.get(each, each) for each in own if (":" in each) == (version == 6)},
    )


async def connections(containers, lan, version, lan_port):
    """Return a sentence for each TCP connection that succeeds. ``lan`` is a host without a node."""
    direct = {
        f"{one.name} on {network}": (address, 80)
        for one in containers
        for network, address in one.addresses(version).items()
    }
    published = {
        f"port {one.service.port}": (host_address(one.host, version), one.service.port)
        for one in containers
        if one.service.port
    }
    family = socket.AF_INET if version == 4 else socket.AF_INET6
    with contextlib.ExitStack() as held:
        places = {one.name: one for one in containers} | {_LAN: lan}
        listen = partial(socket.create_server, family=family, backlog=512)
        servers = {
            name: held.enter_context(
                one.call(partial(listen, ("", lan_port if one is lan else 80)))
            )
            for name, one in places.items()
        }
        clients = lan.call(partial(_connect, held, family, _LAN, published))
        for one in containers:
            # whether an internal bridge has a route to its host's ports depends on the version
            targets = direct | {_LAN: (host_address(lan, version), lan_port)}
            targets |= {} if one.service.is_internal else published
            clients |= one.call(partial(_connect, held, family, one.name, targets))
        await anyio.sleep(_WAIT_S)
        sources = {}
        for text, client in clients.items():
            with contextlib.suppress(OSError):
                client.send(text.encode())
                # between containers, the source of a translated connection is the host's choice
                if text.startswith(_LAN) or " on " in text:
                    sources[text] = client.getsockname()[0]
        return {
            f"{text}: {name} accepts" + (", sees the client" if sources.get(text) == peer else "")
            for name, server in servers.items()
            for text, peer in _accepted(server)
        }


def _connect(held, family, name, targets):
    clients = {}
    for target, address in targets.items():
        client = clients[f"{name} to {target}"] = held.enter_context(socket.socket(family))
        client.setblocking(False)
        client.connect_ex(address)
    return clients


def _accepted(server):
    server.setblocking(False)
    with contextlib.suppress(BlockingIOError):
        while True:
            connection, (peer, *_) = server.accept()
            with connection, contextlib.suppress(TimeoutError, ConnectionError):
                connection.settimeout(_WAIT_S)
                if text := connection.recv(256):
                    yield text.decode(), peer


async def resolutions(containers, version):
    """Return a sentence for each name that a container resolves."""
    networks = networks_of(one.service for one in containers)
    plain = (*SERVICES, *ALIASES, *(one.name for one in containers))
    names = {name: name for name in (*plain, *(f"db.{one.name}" for one in networks))}
    names |= {f"the ID of {one.name}": one.described["Id"][:12] for one in containers}
    owners = {
        address: f"{one.name} on {network}"
        for one in containers
        for network, address in one.addresses(version).items()
    }
    found = set()

    async def ask(client):
        resolve = partial(_resolve, client, names, "A" if version == 4 else "AAAA")
        results = await anyio.to_thread.run_sync(client.call, resolve)
        for name, addresses in results.items():
            if targets := sorted({owners.get(each, each) for each in addresses}):
                found.add(f"for {client.name}, {name} is {', '.join(targets)}")

    async with anyio.create_task_group() as tasks:
        for client in containers:
            tasks.start_soon(ask, client)
    return found


def _resolve(client, names, kind):
    """Resolve as a stub does: at the first server, with each search domain, and then without."""
    results = {name: [] for name in names}
    server = client.setting("nameserver")[0]
    family = socket.AF_INET6 if ":" in server else socket.AF_INET
    for suffix in (*(f".{each}" for each in client.setting("search") if each != "."), ""):
        waiting = dict(enumerate(name for name in names if not results[name]))
        with socket.socket(family, socket.SOCK_DGRAM) as udp, contextlib.suppress(OSError):
            udp.settimeout(_WAIT_S)
            udp.connect((server, 53))
            for number, name in waiting.items():
                udp.send(dns.message.make_query(names[name] + suffix, kind, id=number).to_wire())
            while waiting:
                response = dns.message.from_wire(udp.recv(4096))
                addresses = [each.address for records in response.answer for each in records]
                results[waiting.pop(response.id)] = addresses
    return results
