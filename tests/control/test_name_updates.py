"""Tests that updating one container's names and endpoints equals a full update."""

from __future__ import annotations

import random
import time
from ipaddress import IPv4Interface, IPv4Network
from unittest import mock

import anyio
import pytest

from tests.networks.test_service import running
from tests.sim.mesh.net import SimulatedMesh
from weftnet.base.address_plan import IPV4_ONLY
from weftnet.containers.records import Attachment, has_link
from weftnet.contract.networks import NetworkRequest
from weftnet.control.names import Containers
from weftnet.host.files import HostFiles
from weftnet.mesh.newcomers import never_recursive
from weftnet.mesh.node import MeshNode
from weftnet.mesh.options import MeshOptions
from weftnet.nameserver.channel import NameChannel
from weftnet.nameserver.directory import Directory
from weftnet.nameserver.domain import Domain
from weftnet.nameserver.holders import Holders
from weftnet.nameserver.hosts import Hosts
from weftnet.nameserver.local import EndpointNames, LocalNames
from weftnet.nameserver.scopes import Scopes
from weftnet.nameserver.service import NameService, NameSettings
from weftnet.nameserver.store import NameStore
from weftnet.options.node import NameOptions
from weftnet.state.store import StateStore

pytestmark = pytest.mark.anyio

#: The keys of their endpoints' records collide, since these have only the beginning of an id.
IDENTS = [f"0123456789ab-{letter}" for letter in "abcd"]
NAMES = ("web", "Web", "db", "cache")
#: Two addresses on the default network, and two on an isolated one.
ADDRESSES = ("10.32.0.100/24", "10.32.0.101/24", "10.32.0.2/28", "10.32.0.3/28")


@pytest.mark.parametrize("seed", range(3))
async def test_a_full_comparison_changes_nothing(tmp_path, seed):
    rng, records = random.Random(seed), {}

    def records_of(idents):
        return [one for one in records.values() if idents is None or one.container in idents]

    with StateStore.open(f"{tmp_path}/") as state:
        async with running(state) as (networks, _):
            await networks.acquire(NetworkRequest("front", IPv4Network("10.32.0.0/28")), "attach")
            mesh = SimulatedMesh().add(1).mesh
            channel = NameChannel(mesh.peers, time.time, lambda: None)
            host = Containers(Scopes(networks, IPV4_ONLY, records_of), "weave", (), has_link)
            directory, seen = Directory([channel.table], Domain()), set()
            holders = Holders({}, directory, Hosts(mesh, networks, None), time.time)
            names = LocalNames([channel], Domain(), NameStore(state), host, holders)
            networks.endpoints_changed.connect(
                lambda change: directory.change_endpoints(1, change.gone, change.new)
            )

            def snapshot():
                endpoints = set(networks.endpoints().get(networks.name, ()))
                return channel.table.entries(), endpoints

            for _ in range(150):
                ident, name = rng.choice(IDENTS), rng.choice(NAMES)
                address, ifname = IPv4Interface(rng.choice(ADDRESSES)), rng.choice(("a", "b"))
                match rng.randrange(7):
                    case 0 | 1:  # a container without its link has ended
                        link = rng.choice(("lo", "lo", "lo", "missing"))
                        if all(one.addresses != (address,) for one in records_of([ident])):
                            records[ident, ifname] = Attachment(
                                ident,
                                ifname,
                                ident,
                                "weave",
                                link,
                                mac="02:00:00:00:00:01",
                                addresses=(address,),
                            )
                    case 2:
                        records.pop((ident, ifname), None)
                    case 3:
                        await names.name_endpoints(ident, [EndpointNames((address,), (name,))])
                    case 4:
                        await names.add(ident, f"{name}.weave.local", int(address))
                    case 5:
                        await names.remove(None, f"{name}.weave.local", None)
                    case 6:
                        await names.forget(ident)
                async with anyio.create_task_group() as naming:
                    await names.sync([ident], (), naming)
                entries, endpoints = snapshot()
                async with anyio.create_task_group() as naming:
                    await names.sync(None, (), naming)
                seen |= {one.network for one in endpoints if one.names}
                assert snapshot() == (entries, endpoints)
                for each in map(int, map(IPv4Interface, ADDRESSES)):
                    having = {one.container for one in endpoints if each in map(int, one.addresses)}
                    found = {one.container for one in directory.container_at(each)}
                    assert found <= having
                    assert found or not having
            assert seen == {"weave", "front"}


async def test_a_network_that_comes_or_goes_rereads_only_its_own_containers(tmp_path):
    def attached(ident, address, network=""):
        addresses = (IPv4Interface(address),)
        return Attachment(ident, "ethwe", ident, "weave", "lo", network, addresses=addresses)

    records = [
        attached("default", "10.32.0.100/24"),
        attached("by-subnet", "10.32.0.2/28"),
        attached("by-name", "10.32.0.200/28", "back"),
    ]
    with StateStore.open(f"{tmp_path}/") as state:
        async with running(state) as (networks, _):
            scopes = Scopes(networks, IPV4_ONLY, lambda _: records)
            names = NameService(
                NameSettings(NameOptions(), Domain(), (), ("weave",), 4.0),
                MeshNode(MeshOptions(networks.name, "host1", 1), is_recursive=never_recursive),
                NameStore(state),
                Containers(scopes, "weave", (), has_link),
                scopes,
                HostFiles(),
            )
            names.namespaces = mock.Mock()  # only a running service has it
            names._follow_networks()
            with mock.patch.object(names, "containers_changed") as reread:
                for name, subnet in (("front", "10.32.0.0/28"), ("empty", "10.32.0.16/28")):
                    await networks.acquire(NetworkRequest(name, IPv4Network(subnet)), "attach")
                await networks.acquire(NetworkRequest("back", isolated=False), "cni")
                await networks.drop("front", "attach")
            wanted = [{"by-subnet"}, {"by-name", "default"}, {"by-subnet"}]
            assert [call.args[0] for call in reread.call_args_list] == wanted
