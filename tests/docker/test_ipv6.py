"""Tests of the Docker driver's IPv6 pools, addresses and networks, in Docker's call order."""

from __future__ import annotations

from ipaddress import IPv4Interface, ip_network

import anyio
import pytest

from tests.containers.fake_addresses import FakeAddresses
from tests.docker.driver import ID, Driver
from weftnet.base.address_plan import parse_plan
from weftnet.docker import pools
from weftnet.docker.engine import Ipam, NetworkInfo, Subnet
from weftnet.docker.settings import MTU, Network
from weftnet.docker.specs import default_spec, defect, with_our_ipam
from weftnet.state.store import StateStore

pytestmark = pytest.mark.anyio
SUBNET, SUBNET6 = "10.40.3.0/24", "fd00:32::a28:300/120"
POOL, POOL6 = (f"weave-{each}-{each}" for each in (SUBNET, SUBNET6))
RANGE, RANGE6 = "10.32.0.0/12", "fd00:32::a20:0/108"


def allocator(families="both", prefix="fd00:32::/56"):
    addresses = FakeAddresses()
    addresses.plan = parse_plan(prefix, families)
    return addresses


@pytest.fixture
def driver(tmp_path, request):
    with StateStore.open(f"{tmp_path}/") as state:
        yield Driver(state, allocator(getattr(request, "param", "both")))


async def address(driver, pool, given="", **more):
    body = {"PoolID": pool, "Address": given, **more}
    return (await driver.call("IpamDriver.RequestAddress", body))["Address"]


@pytest.mark.parametrize(("subnet", "subnet6"), [(SUBNET, ""), ("", SUBNET6), ("", "")])
async def test_a_placeholder_stands_for_the_subnet_of_the_other_family(driver, subnet, subnet6):
    both = await driver.request_pool(subnet), await driver.request_pool(subnet6, v6=True)
    await driver.create("a", *both)
    number, mapped = [await driver.address(each) for each in both]
    assert driver.addresses.plan.mapped(number) == mapped
    assert number.network == driver.service.get("a").subnet
    assert (str(number.network) == SUBNET) == bool(subnet or subnet6)


@pytest.mark.parametrize("subnet", ["fe80::/64", "fd00:32::/56", "fd00:32::b00:0/120"])
async def test_a_subnet_that_is_neither_mapped_nor_custom_is_refused(driver, subnet):
    assert RANGE6 in await driver.create("a", await driver.request_pool(subnet, v6=True))


@pytest.mark.parametrize("subnet", ["", SUBNET, "172.22.1.0/24"])
@pytest.mark.parametrize("subnet6", ["fd4d:6169::/64", "2001:db8::/112"])
async def test_a_custom_subnet_gets_the_last_bits_of_the_ipv4_address(driver, subnet, subnet6):
    both = await driver.request_pool(subnet), await driver.request_pool(subnet6, v6=True)
    assert await driver.create("a", *both) == ""
    number, mapped = [await driver.address(each) for each in both]
    assert (str(mapped.network), mapped.packed[-2:]) == (subnet6, number.packed[-2:])
    assert driver.addresses.plan.ring_address(mapped) == number
    assert driver.service.network_of(mapped) == driver.service.network_of(number) is not None


@pytest.mark.parametrize("driver", ["ipv4"], indirect=True)
async def test_one_error_names_all_edits(driver):
    both = await driver.request_pool("11.0.0.0/24"), await driver.request_pool("fd4d::/64", v6=True)
    error = await driver.create("a", *both, options={MTU: "5", "encrypted": ""})
    assert error.startswith("the network needs 4 changes: (1) 11.0.0.0/24")
    assert all(each in error for each in ("enable_ipv6", MTU, "encrypted"))


async def test_endpoints_that_start_together_get_their_own_mapped_addresses(driver):
    pairs = set()

    async def start(given):
        ipv4 = await address(driver, POOL, given)
        await anyio.lowlevel.checkpoint()
        pairs.add((IPv4Interface(ipv4), await address(driver, POOL6)))

    async with anyio.create_task_group() as tasks:
        for given in ("", "", "10.40.3.77", ""):
            tasks.start_soon(start, given)
    assert len(pairs) == 4
    assert all(str(driver.addresses.plan.mapped(number)) == mapped for number, mapped in pairs)
    assert len(driver.addresses.held) == 3


async def test_an_endpoint_that_docker_gives_up_delays_others_only_briefly(driver, monkeypatch):
    monkeypatch.setattr(pools, "HOLD_S", 0.01)
    await address(driver, POOL)
    assert await address(driver, POOL) == "10.40.3.2/24"
    assert await address(driver, POOL6) == "fd00:32::a28:302/120"


async def test_a_network_without_ipv4_has_leases_of_its_own(driver):
    gateway = {"RequestAddressType": "com.docker.network.gateway"}
    assert await address(driver, POOL, "10.40.3.254", Options=gateway) == "10.40.3.254/24"
    mapped = [await address(driver, POOL6) for _ in range(2)]
    assert mapped == ["fd00:32::a28:301/120", "fd00:32::a28:302/120"]


@pytest.mark.parametrize("driver", ["ipv6"], indirect=True)
async def test_without_ipv4_docker_gets_the_ring_address_as_a_slash_32(driver):
    assert await address(driver, POOL) == "10.40.3.1/32"
    assert str(driver.pools.ring_address_of(IPv4Interface("10.40.3.1/32"))) == "10.40.3.1/24"


@pytest.mark.parametrize(
    ("mapped", "mtu", "remedy"),
    [("fd00:32::a28:400/120", "1300", f"give {SUBNET6}"), (SUBNET6, "1279", "at least 1280")],
)
async def test_mistakes_in_a_network_are_named(driver, mapped, mtu, remedy):
    request = {
        "NetworkID": ID,
        "Options": {"com.docker.network.generic": {MTU: mtu}},
        "IPv4Data": [{"AddressSpace": "weavelocal", "Pool": SUBNET}],
        "IPv6Data": [{"AddressSpace": "weavelocal", "Pool": mapped}],
    }
    assert remedy in (await driver.call("NetworkDriver.CreateNetwork", request))["Err"]


@pytest.mark.parametrize(
    ("families", "needs_ipv4", "subnets"),
    [
        ("ipv4", False, [RANGE]),
        ("both", False, [RANGE, RANGE6]),
        ("ipv6", True, [RANGE, RANGE6]),
        ("ipv6", False, [RANGE6]),
    ],
)
def test_the_default_network(families, needs_ipv4, subnets):
    spec = default_spec(allocator(families), needs_ipv4=needs_ipv4)
    assert [each.subnet for each in spec.ipam.config] == subnets
    assert (spec.ipv4, spec.ipv6) == (RANGE in subnets, RANGE6 in subnets)


def network(*subnets):
    ipv4, ipv6 = (any(mark in each for each in subnets) for mark in ".:")
    # Docker shows a gateway with the subnets that it has chosen, which are given with a star here
    config = [
        Subnet(each[1:], gateway=str(ip_network(each[1:])[1])) if "*" in each else Subnet(each)
        for each in subnets
    ]
    return NetworkInfo("a", "weave", Ipam("", config), ipv4=ipv4, ipv6=ipv6)


@pytest.mark.parametrize(
    ("given", "subnets"),
    [
        ((SUBNET, "*fd5e:1:2::/64"), {SUBNET, SUBNET6}),
        (("*172.18.0.0/16", SUBNET6), {SUBNET, SUBNET6}),
        (("*172.18.0.0/16", "*fd5e:1:2::/64"), set()),
        (("*fd5e:1:2::/64",), set()),
        (("172.18.0.0/16", "fd5e:1:2::/64"), {"172.18.0.0/16", "fd5e:1:2::/64"}),
        (("*172.20.0.0/24", "*fd5e:1:2::/64"), {"172.20.0.0/24", "fd00:32::ac14:0/120"}),
    ],
)
def test_subnets_that_docker_has_chosen_are_replaced(given, subnets):
    spec = with_our_ipam(network(*given), Network(subnet="172.20.0.0/24"), allocator())
    assert ({each.subnet for each in spec.ipam.config}, spec.ipv6) == (subnets, True)


def test_the_default_network_after_a_change_of_the_options():
    assert defect(network(RANGE), allocator()) == ""
    assert defect(network(RANGE6), allocator("ipv6")) == ""
    assert defect(network(RANGE6), allocator()) == "has no IPv4"
    for changed in (allocator("ipv4", ""), allocator("both", "fd00:33::/56")):
        assert RANGE6 in defect(network(RANGE, RANGE6), changed)
