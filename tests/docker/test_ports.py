"""Tests of the published ports that the node forwards for Docker, and of how they are stored."""

from __future__ import annotations

from ipaddress import IPv4Address, IPv6Address

import pytest
from hypothesis import given
from hypothesis import strategies as st

from weftnet.base.errors import ConfigError
from weftnet.containers.runtimes.description import HostPort, read_description
from weftnet.docker.endpoint_table import Endpoint, EndpointTable, Setup, port_of
from weftnet.docker.layouts import described_setups
from weftnet.docker.messages import EndpointRequest, PortBinding, options_of
from weftnet.docker.ports import Forward, container_ports, fixed_ports, ipv4_forwards, ipv6_forwards
from weftnet.host.firewall.ports import Published
from weftnet.state.store import StateStore

ANY4, ANY6 = str(IPv4Address(0)), IPv6Address(0)
HOST = IPv4Address("10.40.1.2")


@pytest.fixture
def state(tmp_path):
    with StateStore.open(f"{tmp_path}/") as opened:
        yield opened


@pytest.mark.parametrize(
    ("asked", "listed", "expected"),
    [
        ([("", 0)], [(ANY4, 32768), ("::", 32769)], [("::", 32769)]),
        ([("", 8080)], [(ANY4, 8080)], [("::", 8080)]),
        ([("", 8080)], [], []),
        ([("", 8080)], [("127.0.0.1", 8080)], []),  # dockerd --ip
        ([("127.0.0.1", 8080)], [("127.0.0.1", 8080)], []),
        ([(ANY4, 8080), ("", 0)], [(ANY4, 8080), (ANY4, 32768)], [("::", 32768)]),
        ([("fd00::1", 8080)], [], [("fd00::1", 8080)]),
    ],
)
def test_ipv6_gets_only_the_ports_that_were_asked_for(asked, listed, expected):
    bindings = [PortBinding(6, 80, address, port, port) for address, port in asked]
    reserved = {"80/tcp": [HostPort(address, str(port)) for address, port in listed]}
    found = ipv6_forwards(bindings, reserved)
    assert [(str(each.host_ip), each.host_port) for each in found] == expected


@pytest.mark.slow
@given(st.dictionaries(st.integers(1, 9), st.integers(1, 9)))
def test_ranges_hold_the_same_ports(targets):
    bindings = [PortBinding(17, port, "::", outer, outer) for outer, port in targets.items()]
    forwards = ipv6_forwards(bindings, {})
    assert {f.host_port + at: f.port + at for f in forwards for at in range(f.count)} == targets
    ports = [port for _, a, b in container_ports(bindings) for port in range(a, b + 1)]
    assert ports == sorted(set(targets.values()))


def test_ipv4_gets_the_addresses_and_ports_that_docker_lists():
    reserved = {
        "80/tcp": [HostPort(ANY4, "8080"), HostPort("::", "8080")],
        "81/tcp": [HostPort(ANY4, "8081")],
        "82/tcp": [HostPort(ANY4, "")],  # a bridge without NAT
        "53/udp": [HostPort("192.0.2.1", "53")],
    }
    expected = (Forward("tcp", ANY4, 8080, 80, 2), Forward("udp", "192.0.2.1", 53, 53))
    assert ipv4_forwards(reserved) == expected


def test_a_port_is_not_opened_early_unless_its_address_is_known():
    bindings = [PortBinding(6, 80, "", 8080), PortBinding(6, 81, "192.0.2.1", 81)]
    found = ipv4_forwards(fixed_ports(bindings, binds_everywhere=False))
    assert found == (Forward("tcp", "192.0.2.1", 81, 81),)


def test_a_range_is_one_rule():
    bindings = [PortBinding(17, port, "::", port, port) for port in range(10000, 20000)]
    assert ipv6_forwards(bindings, {}) == (Forward("udp", "::", 10000, 10000, 10000),)
    assert container_ports(bindings) == ((17, 10000, 19999),)


@pytest.mark.parametrize(
    ("key", "value"), [("endpoint.ifname", "../all"), ("portmap", [{"Proto": 6, "Port": 1 << 16}])]
)
def test_an_invalid_option_is_named(key, value):
    with pytest.raises(ConfigError, match=key):
        options_of(EndpointRequest("n", "e", options={f"com.docker.network.{key}": value}))


@pytest.mark.anyio
async def test_a_restart_keeps_the_ports_of_existing_links(state):
    table = EndpointTable(state, list)
    for port, address in (("lo", "fd00::1"), ("vethweplgone", "fd00::2")):
        forwards = (Forward("tcp", "::", 8080, 80),)
        table.configure(
            table.add(port),
            Setup(host=HOST, ipv6=IPv6Address(address), forwards=forwards, is_forwarded=True),
        )
    await table.save()
    calls = []
    table = EndpointTable(state, lambda ports: calls.append(list(ports)))
    table.remove(table.get("lo"))
    assert calls == [[Published("tcp", ANY6, 8080, IPv6Address("fd00::1"), 80)], []]
    await table.save()
    assert not state.rows("SELECT * FROM setting WHERE key GLOB 'docker-*'")


@pytest.mark.parametrize(
    ("name", "priority", "expected"),
    [("a", 0, True), ("z", 0, False), ("z", 1, True), ("a", -1, False)],
)
def test_a_withheld_gateway_ranks_as_docker_would_rank_it(name, priority, expected):
    endpoint = Endpoint(port_of("a" * 64), Setup(host=HOST))
    networks = {
        "local": {"EndpointID": "b" * 64, "Gateway": "172.18.0.1"},
        name: {"EndpointID": "a" * 64, "GwPriority": priority},
    }
    container = read_description({"NetworkSettings": {"Networks": networks}})
    ((_, setup),) = described_setups(container, [endpoint])
    assert setup.leads is expected
