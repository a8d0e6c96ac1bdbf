"""Helpers that collect the output of ``inspect``, and where a published port's packets arrive."""

from __future__ import annotations

import contextlib
import json
import socket
import subprocess
from functools import partial
from ipaddress import ip_address, ip_interface, ip_network

import anyio

from tests.runtimes.differential.observation import host_address

TRUE, PLACEHOLDER = "true", "a placeholder"
_NO_CLIENTS = (ip_network("0.0.0.0/8"), ip_network("100::/64"))
_WAIT_S = 0.5


def inspected(container, networks, version):
    """Return for each network and field of ``inspect``: TRUE, PLACEHOLDER, or the wrong value.

    ``networks`` has the subnets of each network, with their gateways.
    """
    keys = ("IPPrefixLen", "Gateway") if version == 4 else ("GlobalIPv6PrefixLen", "IPv6Gateway")
    links = {address: link for link in container.ip("address") for address in _addresses(link)}
    on_host = json.loads(container.host.call(partial(subprocess.check_output, ["ip", "-j", "a"])))
    defaults = _default_hops(container, version)
    found = {}
    for name, text in container.addresses(version).items():
        shown = container.described["NetworkSettings"]["Networks"][name]
        own = ip_interface(f"{text}/{shown[keys[0]]}")
        link = links.get(own, {})
        gateways = {one.ip for each in on_host for one in _addresses(each) if one.ip in own.network}
        if hop := defaults.get(link.get("ifname")):
            gateways = {ip_address(hop)}
        subnets = {ip_network(key): value for key, value in networks[name].items()}
        (subnet,) = (each for each in subnets if each.version == version)
        fields = {
            "address": TRUE if link else str(own),
            "MAC": TRUE if link.get("address") == shown["MacAddress"] else shown["MacAddress"],
            "subnet": _judged(subnet, [own.network], _NO_CLIENTS),
        }
        is_internal = any(
            one.network.name == name and one.network.internal for one in container.service.links
        )
        for field, gateway in (("gateway", shown[keys[1]]), ("network's gateway", subnets[subnet])):
            address = ip_interface(gateway).ip if gateway else own.network[0]
            if not is_internal:
                unused = subnet if subnet in _NO_CLIENTS and gateway else [own.network[0]]
                fields[field] = _judged(address, gateways, unused)
        found |= {(name, field): value for field, value in fields.items()}
    return found


def _judged(value, true, placeholders):
    return TRUE if value in true else PLACEHOLDER if value in placeholders else str(value)


def _addresses(link):
    return [ip_interface(f"{each['local']}/{each['prefixlen']}") for each in link["addr_info"]]


def _default_hops(container, version):
    routes = container.ip(f"-{version}", "route", "show", "default")
    return {hop["dev"]: hop["gateway"] for one in routes for hop in one.get("nexthops", [one])}


async def arrivals(containers, lan, version):
    """Return a sentence for each published port that a client on the LAN reaches."""
    family = socket.AF_INET if version == 4 else socket.AF_INET6
    servers, found = [], set()
    with contextlib.ExitStack() as held:
        for one in (each for each in containers if each.service.port):
            for _, device in one.call(socket.if_nameindex):
                server = held.enter_context(one.call(partial(_listen, family, device)))
                servers.append((one, device, server))
            client = held.enter_context(lan.call(partial(socket.socket, family)))
            client.setblocking(False)
            client.connect_ex((host_address(one.host, version), one.service.port))
        await anyio.sleep(_WAIT_S)
        for one, device, server in servers:
            with contextlib.suppress(BlockingIOError), server.accept()[0] as connection:
                local, peer = connection.getsockname()[0], connection.getpeername()[0]
                where = "a default route" if device in _default_hops(one, version) else device
                to = "a shown address" if local in one.addresses(version).values() else local
                source = "the client" if peer == host_address(lan, version) else peer
                found.add(f"port {one.service.port} arrives by {where} at {to} from {source}")
    return found


def _listen(family, device):
    server = socket.socket(family)
    server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    server.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, device.encode())
    server.bind(("", 80))
    server.listen()
    server.setblocking(False)
    return server
