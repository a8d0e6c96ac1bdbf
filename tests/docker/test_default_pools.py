"""Tests of how the driver distinguishes subnets that Docker chose from those that the user gave."""

from __future__ import annotations

from ipaddress import ip_network
from types import SimpleNamespace

import pytest

from weftnet.docker.default_pools import DefaultPools, pools_of
from weftnet.docker.engine import DefaultPool, Info

pytestmark = pytest.mark.anyio


def docker(version, *taken, pools=None):
    async def info():
        return Info("an-id", version, pools)

    async def subnets():
        return [ip_network("172.17.0.0/16")]

    engine = SimpleNamespace(info=info, subnets=subnets)
    return DefaultPools(engine, lambda: map(ip_network, taken))


async def is_chosen(pools, text):
    return bool(await pools.chosen([ip_network(text)]))


@pytest.mark.parametrize(
    ("version", "taken", "subnet", "expected"),
    [
        ("28.5.2", (), "172.18.0.0/16", True),
        ("28.5.2", (), "172.18.0.0/24", False),
        ("29.1.0", (), "172.20.0.0/16", False),
        ("29.1.0", ("172.18.3.0/24", "172.19.0.53/32"), "172.20.0.0/16", True),
        ("29.1.0", ("172.16.0.0/12",), "192.168.0.0/20", True),
        ("20.10.24", (), "172.20.0.0/16", True),  # it goes on after its last choice
        ("29.1.0", (), "fd4d:6169:6c63:6f77::/64", False),
    ],
)
async def test_docker_chooses_the_first_free_subnet(version, taken, subnet, expected):
    assert await is_chosen(docker(version, *taken), subnet) == expected


async def test_a_network_that_was_just_replaced_counts_as_taken():
    pools = docker("28.5.2")
    assert [await is_chosen(pools, f"172.{n}.0.0/16") for n in (18, 19, 21)] == [True, True, False]


async def test_the_pools_of_the_daemon_and_its_unique_local_prefix():
    pools = docker("28.5.2", pools=[DefaultPool("10.200.0.0/16", 24)])
    assert await is_chosen(pools, "10.200.0.0/24")
    assert not await is_chosen(pools, "172.18.0.0/16")
    prefix = ip_network(pools_of(Info("an-id"))[-1].base)
    assert await is_chosen(pools, str(next(prefix.subnets(new_prefix=64))))
