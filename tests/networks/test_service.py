"""Tests of the service for named networks, with a real allocator and state file."""

from __future__ import annotations

from contextlib import asynccontextmanager
from ipaddress import IPv4Interface, IPv4Network

import anyio
import pytest

from tests.sim.mesh.net import SimulatedMesh, name_of
from weftnet.base.address_plan import AddressPlan
from weftnet.base.errors import ClaimConflictError, ConfigError
from weftnet.contract.networks import NetworkEndpoint, NetworkRequest
from weftnet.ipam.address import Cidr
from weftnet.ipam.claim import Claim as AddressClaim
from weftnet.ipam.database import IpamStore
from weftnet.ipam.options import AllocatorOptions
from weftnet.ipam.service import IpamService
from weftnet.mesh.gossip.replication import Message
from weftnet.mesh.gossip.table import Record
from weftnet.networks.closed import ClosedAddresses
from weftnet.networks.service import NetworkService, Node
from weftnet.networks.store import NetworkStore
from weftnet.networks.wire import Claim, Kind, Settings, Usage, encode_value
from weftnet.state.store import StateStore

pytestmark = pytest.mark.anyio

TOP = Cidr(0xFFFFFF00, 24)
FRONT = NetworkRequest("front", IPv4Network("10.32.0.0/28"))


@pytest.fixture
def state(tmp_path):
    with StateStore.open(f"{tmp_path}/") as opened:
        yield opened


def load(state, universe="10.32.0.0/24") -> tuple[NetworkService, IpamService]:
    mesh = SimulatedMesh().add(1).mesh
    name = mesh.options.name
    options = AllocatorOptions(name=name, nick="host1", uid=1, universe=Cidr.parse(universe))
    ipam = IpamService(options, IpamStore(state), plan=AddressPlan())
    node = Node(mesh, ipam, NetworkStore(state), has_path=lambda _: False)
    return NetworkService(name, ipam, node), ipam


@asynccontextmanager
async def running(state):
    networks, ipam = load(state)
    async with anyio.create_task_group() as tasks:
        await tasks.start(ipam.run)
        ipam.seed_ring()
        tasks.start_soon(networks.run)
        networks.mesh_started()
        yield networks, ipam
        tasks.cancel_scope.cancel()


async def test_a_network_is_complete_at_construction_after_a_crash(state):
    async with running(state) as (networks, ipam):
        await ipam.allocate("earlier")
        await networks.acquire(FRONT, "podman")
        made = await networks.acquire(FRONT, "cni")
    assert set(map(str, made.foreign_addresses)) == {"10.32.0.1"}
    assert load(state)[0].network_of(IPv4Interface("10.32.0.5/28")) == made
    assert not load(state, "10.99.0.0/24")[0].networks()
    async with running(state) as (networks, ipam):
        assert str(await ipam.allocate("later")) == "10.32.0.16/24"
        await ipam.delete("earlier")
        assert not networks.get("front").foreign_addresses
        await networks.drop("front", "cni")
        assert networks.users() == {"front": {"podman"}}
        await networks.drop("front", "podman")
    assert not load(state)[0].networks()


async def test_a_network_of_the_copy_stays_isolated_on_a_disk_that_takes_no_write(state, tmp_path):
    async with running(state) as (networks, _):
        await networks.acquire(FRONT, "podman")
    copy, claims = tmp_path / "copy", NetworkStore(state).own_claims()
    NetworkStore(state, copy).recover(())
    with StateStore.open(f"{tmp_path}/new-") as new:
        new.rows("PRAGMA query_only = ON")
        for _ in range(2):  # the copy outlasts the first start
            store = NetworkStore(new, copy)
            store.recover({Cidr.parse("10.32.0.0/28")})
            assert store.load().own_claims == claims != []
        new.rows("PRAGMA query_only = OFF")
        new.flush()
        assert NetworkStore(new).own_claims() == claims


def receive(networks: NetworkService, value: Claim | Usage, *, deleted: bool = False) -> None:
    kind = Kind.CLAIM if isinstance(value, Claim) else Kind.USAGE
    record = Record(
        name_of(2), kind, value.key, 1 + deleted, b"" if deleted else encode_value(value)
    )
    networks._core.replication.on_broadcast(record.origin, Message((record.encode(),)).encode(), 0)


async def test_what_is_reported_of_other_hosts_survives_a_crash(state):
    claim = Claim(Settings("theirs", Cidr.parse("10.32.0.16/28")), 1)
    async with running(state) as (networks, _):
        for count in (1, 0):
            receive(networks, claim, deleted=not count)
            await networks.until_stored()
            assert len(load(state)[0].networks()) == len(networks.networks()) == count


@pytest.mark.parametrize(
    "value",
    [Claim(Settings("top", TOP, 0xFFFFFFFF, isolated=False), 1), Usage(TOP, unnamed=True)],
)
async def test_a_record_with_the_highest_address_is_harmless(state, value):
    async with running(state) as (networks, _):
        receive(networks, value)
        assert (await networks.acquire(NetworkRequest("new"), "cni")).isolated


async def test_a_drained_host_announces_no_networks_after_a_restart(state):
    async with running(state) as (networks, ipam):
        await networks.acquire(FRONT, "cni")
        await ipam.shutdown(persistent=True)
    async with running(state) as (networks, ipam):
        assert networks.enforced()
        assert not networks._core.table.of(networks.name)
        await ipam.resume()
        assert networks._core.table.of(networks.name)


async def test_only_containers_of_an_inherited_internal_network_are_closed(state):
    inside, other = (
        NetworkEndpoint(name, name, "", (IPv4Interface(address),))
        for name, address in (("old", "10.32.0.2/28"), ("weave", "10.32.0.3/24"))
    )
    async with running(state) as (networks, _):
        closed = ClosedAddresses(networks, IPv4Network("10.32.0.0/24"))
        networks.set_endpoints([inside, other])
        request = NetworkRequest("old", FRONT.subnet, internal=True, isolated=False)
        await networks.acquire(request, "podman")
        assert set(map(str, closed.addresses)) == {"10.32.0.2"}
        networks.set_endpoints([other])
        assert not closed.addresses


async def test_concurrent_names_get_different_subnets(state):
    async with running(state) as (networks, _), anyio.create_task_group() as tasks:
        for name in "abcdefghijkl" * 2:
            tasks.start_soon(networks.acquire, NetworkRequest(name), "cni")
    assert len(networks.enforced()) == len(networks.networks()) == 12


async def test_nothing_changes_unless_it_is_stored(state):
    async with running(state) as (networks, _):
        await networks.acquire(FRONT, "cni")
        state.path.unlink()
        with pytest.raises(ConfigError, match="was removed"):
            await networks.acquire(NetworkRequest("back"), "cni")
        with pytest.raises(ConfigError, match="was removed"):
            await networks.drop("front", "cni")
        assert networks.networks() == [await networks.acquire(FRONT, "cni")]


def test_damage_ends_the_start_only_if_peers_cannot_repair_it(state):
    for key in ("record:00", "old"):
        state.set_setting(f"networks:{key}", "x")
    load(state)
    state.set_setting("networks:own:x", "{}")
    with pytest.raises(ConfigError, match="damaged"):
        load(state)


HOME = NetworkRequest("home", IPv4Network("172.20.0.0/16"), allows_custom=True)


async def test_only_the_allocator_sees_the_slot_of_a_custom_subnet(state):
    async with running(state) as (networks, ipam):
        addresses, slot = networks._addresses, (await networks.acquire(HOME, "podman")).slot
        automatic = await addresses.allocate("a", HOME.subnet)
        assert (automatic.network, automatic.ip in slot.window) == (HOME.subnet, True)
        assert ipam.held("a") == (Cidr(int(automatic) - slot.offset, 28),)
        for fixed in map(IPv4Interface, ("172.20.0.2/16", "172.20.9.9/16")):
            await addresses.claim(str(fixed), fixed)
            assert await addresses.lookup(str(fixed), HOME.subnet) == [fixed]
            with pytest.raises(ClaimConflictError, match=f"address {fixed} "):
                await addresses.claim("other", fixed)
            await addresses.free(str(fixed), fixed.ip)
        assert (await addresses.allocate("open")).ip not in slot.ring_subnet
        # Docker removes a network while its last endpoint is still being detached
        await networks.drop("home", "podman")
        await addresses.free("a", automatic.ip)
        assert [ident for ident, _ in ipam.owned()] == ["open"]
        assert not addresses.plan.custom.slots


async def test_a_custom_subnet_in_which_an_open_container_has_an_address_is_refused(state):
    async with running(state) as (networks, ipam):
        await ipam.submit(AddressClaim("attached", Cidr.parse("172.20.3.4/24")))
        with pytest.raises(ConfigError, match=r"has the address 172\.20\.3\.4"):
            await networks.acquire(HOME, "podman")
