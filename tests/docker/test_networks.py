"""Tests of how the driver identifies Docker's networks when calls arrive in unusual orders."""

from __future__ import annotations

from ipaddress import IPv4Address, IPv4Network

import pytest

from tests.containers.fake_addresses import FakeAddresses
from tests.docker.driver import ID, Driver
from weftnet.base.errors import ConfigError
from weftnet.containers.runtimes.api_client import EngineError
from weftnet.contract.networks import NetworkRequest
from weftnet.docker.engine import Ipam, Member, NetworkInfo, Subnet
from weftnet.state.store import StateStore

pytestmark = pytest.mark.anyio
SUBNET, RANGE = "10.40.1.0/24", "10.32.0.0/12"
BRIDGE = "com.docker.network.bridge."


@pytest.fixture
def driver(tmp_path):
    with StateStore.open(f"{tmp_path}/") as state:
        yield Driver(state, FakeAddresses())


async def test_networks_that_are_created_together_keep_their_own_pools(driver):
    pools = {name: await driver.request_pool() for name in "abc"}
    for name in "bca":
        await driver.create(name, pools[name])
    subnets = {name: (await driver.address(pool)).network for name, pool in pools.items()}
    assert subnets == {each.name: each.subnet for each in driver.service.enforced()}
    assert len(set(subnets.values())) == 3


async def test_at_boot_the_name_comes_from_the_state_file(driver):
    await driver.create("a", pool := await driver.request_pool())
    before = await driver.address(pool)
    driver.engine.is_up = False
    again = Driver(driver.state, driver.addresses, driver.engine)
    assert again.networks.named("a" * 9) is None, "it is not open until it is acquired"
    assert (await again.address(pool)).network == before.network


async def test_without_its_state_a_placeholder_stays_isolated_in_its_subnet(driver, tmp_path):
    await driver.create("a", pool := await driver.request_pool(), internal=True)
    driver.engine.listed["a" * 9].containers = {"db": Member(address="10.44.4.7/22")}
    with StateStore.open(f"{tmp_path}/new-") as state:
        again = Driver(state, FakeAddresses(), driver.engine)
        driver.engine.is_up = False
        assert "Err" in await again.call("IpamDriver.RequestAddress", {"PoolID": pool["PoolID"]})
        driver.engine.is_up = True
        assert str((await again.address(pool)).network) == "10.44.4.0/22"
    assert [(each.name, each.internal) for each in again.service.enforced()] == [("a", True)]


@pytest.mark.parametrize(
    ("kind", "adopts", "isolated"),
    [("weave", True, True), ("weavemesh", False, True), ("weavemesh", True, False)],
)
async def test_without_its_state_a_given_subnet_stays_isolated(driver, kind, adopts, isolated):
    driver.engine.listed[ID] = NetworkInfo("a", kind, Ipam(kind, [Subnet(SUBNET)]), id=ID)
    driver.engine.is_up = driver.state.is_new = False  # the node restarts before Docker responds
    again = Driver(driver.state, driver.addresses, driver.engine, adopts=adopts).networks
    await again.settings_for("w" * 9, IPv4Network(RANGE))
    with pytest.raises(EngineError):
        await again.settings_for(ID, IPv4Network(SUBNET))
    driver.engine.is_up = True
    assert (await again.settings_for(ID, IPv4Network(SUBNET))).inherited != isolated
    assert (await again.acquire(ID)).isolated == isolated


async def test_a_comparison_releases_what_docker_lacks_but_not_what_it_is_creating(driver):
    await driver.create("a", pool := await driver.request_pool())
    await driver.address(pool)
    await driver.create("b", await driver.request_pool(SUBNET))
    await driver.networks.compare(driver.networks.settled(), [])
    assert not driver.service.users()
    assert (await driver.networks.acquire("b" * 9)).isolated


async def test_a_late_listing_does_not_bring_a_network_back(driver):
    await driver.create("a", await driver.request_pool(SUBNET))
    await driver.call("NetworkDriver.DeleteNetwork", {"NetworkID": "a" * 9})
    await driver.networks.compare(set(), await driver.engine.networks())
    assert driver.networks.names() == []


async def test_an_inherited_network_is_open_until_it_is_created_again(driver):
    await driver.networks.compare(set(), [])
    await driver.networks.learn(NetworkInfo("a", "weave", Ipam("weave", [Subnet(SUBNET)]), id=ID))
    assert not (await driver.networks.acquire(ID)).isolated
    await driver.call("NetworkDriver.DeleteNetwork", {"NetworkID": ID})
    await driver.create("a", await driver.request_pool(SUBNET))
    assert (await driver.networks.acquire("a" * 9)).isolated


async def test_the_gateway_of_an_earlier_release_is_not_allocated(driver):
    driver.state.set_setting(f"docker-network:{ID}", '{"gateways": ["10.40.1.1/24"]}')
    driver.engine.is_up = False
    again = Driver(driver.state, driver.addresses, driver.engine)
    assert str(await again.address(await again.request_pool(SUBNET))) == "10.40.1.2/24"
    assert len(driver.addresses.held) == 1


@pytest.mark.parametrize(
    ("subnet", "more", "text"),
    [
        ("10.40.1.0/25", {}, "--subnet"),
        (SUBNET, {"gateway": "10.40.1.9/24"}, "the gateway 10.40.1.1"),
        (SUBNET, {"internal": True}, "is not internal"),
    ],
)
async def test_what_the_subnet_shows_is_refused_at_creation(driver, subnet, more, text):
    first = NetworkRequest("a", IPv4Network(SUBNET), gateway=IPv4Address("10.40.1.1"))
    await driver.service.acquire(first, "podman")
    refusal = await driver.create("a", await driver.request_pool(subnet), **more)
    assert text in refusal
    assert f'"a" has the subnet {SUBNET}' in refusal
    assert await driver.create("weave", await driver.request_pool(RANGE)) == ""


async def test_what_only_the_name_shows_is_a_warning_until_the_network_goes(driver):
    await driver.service.acquire(NetworkRequest("a", IPv4Network(SUBNET)), "podman")
    await driver.create("a", await driver.request_pool("10.40.2.0/24"))
    with pytest.raises(ConfigError, match=SUBNET):
        await driver.networks.acquire("a" * 9)
    assert SUBNET in str([*driver.networks.warnings()])
    await driver.call("NetworkDriver.DeleteNetwork", {"NetworkID": "a" * 9})
    assert not [*driver.networks.warnings()]


@pytest.mark.parametrize(
    ("key", "passes", "fails"),
    [
        (f"{BRIDGE}enable_icc", "1", "false"),
        (f"{BRIDGE}enable_ip_masquerade", "True", "0"),
        (f"{BRIDGE}gateway_mode_ipv4", "nat", "routed"),
        ("com.docker.network.enable_ipv6", "false", "true"),
        ("encrypted", None, ""),
    ],
)
async def test_an_option_passes_only_if_the_driver_does_what_it_says(driver, key, passes, fails):
    pool = await driver.request_pool()
    assert key in await driver.create("a", pool, options={key: fails})
    assert passes is None or await driver.create("a", pool, options={key: passes}) == ""


async def test_an_auxiliary_address_does_not_hide_the_other_errors(driver):
    pool = await driver.request_pool("11.0.0.0/24")
    body = {"PoolID": pool["PoolID"], "Address": "11.0.0.9"}
    assert await driver.call("IpamDriver.RequestAddress", body) == {"Address": "11.0.0.9/24"}


async def test_the_name_of_a_bridge_is_ignored(driver):
    pool = await driver.request_pool()
    assert await driver.create("a", pool, options={f"{BRIDGE}name": "br-mailcow"}) == ""


@pytest.mark.parametrize("given", ["", "0.0.0.0/0", "0.0.0.0/24"])
async def test_the_placeholder_contains_no_client(driver, given):
    assert (await driver.request_pool(given))["Pool"] == "0.0.0.0/8"


async def test_the_gateway_that_docker_shows_is_not_taken_for_the_users(driver):
    custom = IPv4Network("172.20.0.0/24")
    pool = await driver.request_pool(str(custom))
    assert [*pool["Data"].values()] == ["172.20.0.1/32"]
    await driver.service.acquire(
        NetworkRequest("a", custom, gateway=custom[9], allows_custom=True), "podman"
    )
    assert [*(await driver.request_pool(str(custom)))["Data"].values()] == ["172.20.0.9/32"]
    assert await driver.create("a", pool) == ""
    assert (await driver.networks.acquire("a" * 9)).gateway == custom[9]
