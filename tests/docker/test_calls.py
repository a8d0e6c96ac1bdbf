"""Tests of the Docker driver's calls for address pools and networks, including malformed bodies."""

from __future__ import annotations

from ipaddress import IPv4Interface

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from tests.containers.fake_addresses import FakeAddresses
from tests.docker.driver import ID, Driver
from weftnet.docker.settings import MTU, MULTICAST, PREFIX, Network
from weftnet.state.store import StateStore

pytestmark = pytest.mark.anyio
POOL = "weave-10.40.0.0/16-10.40.3.0/24"


@pytest.fixture
def driver(tmp_path):
    with StateStore.open(f"{tmp_path}/") as state:
        yield Driver(state, FakeAddresses())


async def test_a_pool_is_named_as_weave_net_names_it(driver):
    request = {"Pool": "10.40.0.0/16", "SubPool": "10.40.3.0/24"}
    assert (await driver.call("IpamDriver.RequestPool", request))["PoolID"] == POOL
    given = await driver.call("IpamDriver.RequestAddress", {"PoolID": POOL})
    assert given == {"Address": "10.40.3.1/16"}


async def test_a_late_release_does_not_take_the_address_of_another_container(driver):
    await driver.call("IpamDriver.RequestAddress", {"PoolID": POOL})
    await driver.call("IpamDriver.ReleaseAddress", {"PoolID": POOL, "Address": "10.40.3.1"})
    given = await driver.call("IpamDriver.RequestAddress", {"PoolID": POOL})
    assert given == {"Address": "10.40.3.2/16"}


async def test_a_lease_outlasts_a_restart(driver):
    given = await driver.call("IpamDriver.RequestAddress", {"PoolID": POOL})
    (ident,) = driver.addresses.held
    again = Driver(driver.state, driver.addresses).pools
    again.restore_leases(lambda _: False)
    assert again.ident_for(IPv4Interface(given["Address"])) == ident
    assert again.ident_for(IPv4Interface("10.40.3.9/16")) != ident


async def test_the_settings_of_a_network_are_stored(driver):
    pool = {"AddressSpace": "weavelocal", "Pool": "10.40.0.0/16", "Gateway": "10.40.0.9/16"}
    options = {"com.docker.network.generic": {MULTICAST: "False", MTU: "1300"}}
    request = {"NetworkID": ID, "Options": options, "IPv4Data": [pool], "IPv6Data": None}
    assert await driver.call("NetworkDriver.CreateNetwork", request) == {}
    stored = Driver(driver.state, driver.addresses).networks.get(ID)
    assert stored == Network(
        multicast=False,
        mtu=1300,
        gateways=("10.40.0.9/16",),
        subnet="10.40.0.0/16",
        inherited=False,
        prefix="",
    )
    await driver.call("NetworkDriver.DeleteNetwork", {"NetworkID": ID})
    assert Driver(driver.state, driver.addresses).networks.get(ID) == Network()


@pytest.mark.parametrize("prefix", ["a" * 14, "../all", "eth%d", "my net"])
async def test_an_invalid_interface_prefix_is_refused(driver, prefix):
    pool = await driver.request_pool()
    assert PREFIX in await driver.create("a", pool, options={PREFIX: prefix})
    assert not await driver.create("a", pool, options={PREFIX: "net"})
    assert driver.networks.get("a" * 9).prefix == "net"


TEXT = st.text(max_size=12) | st.sampled_from(
    ["10.40.0.0/16", "::/0", "0.0.0.0/0", "named-0.0.0.1", "weavelocal", "10.40.0.1", POOL, ID]
)
POOL_DATA = st.dictionaries(st.sampled_from(["Pool", "Gateway", "AddressSpace"]), TEXT)
GENERIC = st.dictionaries(st.sampled_from([MTU, MULTICAST, PREFIX]), TEXT | st.integers())
BODIES = st.binary(max_size=40) | st.fixed_dictionaries(
    {"NetworkID": TEXT, "PoolID": TEXT},
    optional={
        **dict.fromkeys(("Pool", "SubPool", "Address"), TEXT),
        "IPv4Data": st.lists(POOL_DATA, max_size=2),
        "Options": st.fixed_dictionaries({"com.docker.network.generic": GENERIC | TEXT}),
    },
)
CALLS = ["IpamDriver.RequestPool", "IpamDriver.RequestAddress", "NetworkDriver.CreateNetwork"]


@pytest.mark.slow
@settings(suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(st.sampled_from(CALLS), BODIES)
async def test_any_body_gets_a_result_or_an_error(driver, name, body):
    driver.addresses.held.clear()
    response = await driver.call(name, body)
    assert set(response) in ({"Err"}, {"PoolID", "Pool", "Data"}, {"Address"}, set())
