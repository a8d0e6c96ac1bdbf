"""Tests that gateway addresses stay on user-made bridges while containers need them."""

from __future__ import annotations

import subprocess
from contextlib import closing
from ipaddress import IPv4Interface, IPv6Interface
from pathlib import Path

import pytest

from tests.containers.attached_node import hosted, on_a_host, running
from tests.containers.wires import ip_json, make_bridge, new_netns
from tests.waiting import until
from weftnet.base.errors import NetlinkError
from weftnet.containers.interfaces import Attacher
from weftnet.containers.records import AttachmentStore
from weftnet.containers.recovery import prepare
from weftnet.host.addresses.kernel import add_gateway
from weftnet.ipam.database import IpamStore
from weftnet.ipam.idents import EXPOSE_IDENT, expose_ident
from weftnet.ipam.mapping import AddressMapping
from weftnet.state.store import StateStore

GATEWAY = IPv4Interface("10.41.0.1/16")


def ip(*words: str) -> None:
    subprocess.run(["ip", *words], check=True)


def has(bridge: str, address: str = str(GATEWAY)) -> bool:
    found = ip_json("-4", "addr", "show", bridge)
    return any(
        f"{one['local']}/{one['prefixlen']}" == address
        for each in found
        for one in each["addr_info"]
    )


def master_of(link: str) -> str:
    (found,) = ip_json("link", "show", link)
    return str(found.get("master", ""))


@pytest.mark.slow
@on_a_host
async def test_a_removed_gateway_is_restored(tmp_path: Path) -> None:
    make_bridge("storage")
    with new_netns() as one:
        async with running(tmp_path) as node, hosted(node):
            made = await node.attach("c1", one, "10.41.0.2/16", bridge="storage")
            assert add_gateway("storage", GATEWAY)
            await until(lambda: node.state.setting("gateways") == f"storage={GATEWAY}")
            ip("addr", "flush", "dev", "storage")
            await until(lambda: has("storage"))
            ip("link", "del", "storage")
            make_bridge("storage")
            await until(lambda: has("storage"))
        ip("addr", "flush", "dev", "storage")  # while the node is down
        async with running(tmp_path) as node, hosted(node) as host:
            await until(lambda: has("storage"))
            await until(lambda: master_of(made.host_ifname) == "storage")
            # without containers it is the user's again
            await node.detach("c1", everything=True)
            await until(lambda: node.state.setting("gateways") == "")
            ip("addr", "flush", "dev", "storage")
            await host.addresses.reconcile()
            await node.clean()
            assert not has("storage")


@on_a_host
async def test_a_bridge_that_refuses_its_gateway_does_not_block_others(tmp_path: Path) -> None:
    make_bridge("backup")
    make_bridge("storage")
    with new_netns() as one, new_netns() as two:
        async with running(tmp_path) as node:
            addresses = node.host.addresses
            await node.attach("c1", one, "10.42.0.2/16", bridge="backup")
            await node.attach("c2", two, "10.41.0.2/16", bridge="storage")
            await addresses.add("backup", IPv6Interface("fd00:42::1/64"))
            await addresses.add("storage", GATEWAY)
            ip("link", "set", "backup", "mtu", "1200")  # too small for IPv6
            ip("addr", "flush", "dev", "storage")
            async with hosted(node):
                with pytest.raises(NetlinkError):
                    await addresses.reconcile()
            assert has("storage")
            assert node.state.setting("gateways") == f"storage={GATEWAY}"


@on_a_host
async def test_a_gateway_of_an_earlier_release(tmp_path: Path) -> None:
    """Only the allocator knows of it, and it has no mark."""
    make_bridge("storage", "10.32.9.1/24")
    with new_netns() as one:
        async with running(tmp_path) as node:
            await node.attach("c1", one, "10.32.9.2/24", bridge="storage")
            assert node.ipam is not None
            gateway = IPv4Interface("10.32.9.1/24")
            await node.ipam.claim(expose_ident("storage"), gateway)
        async with running(tmp_path) as node, hosted(node):
            await until(lambda: node.state.setting("gateways") == "storage=10.32.9.1/24")
            assert has("storage", "10.32.9.1/24")


@pytest.mark.parametrize("owner", ["weave:expose:wb7", "c1"])
@on_a_host
async def test_the_nodes_own_bridge_of_another_name(tmp_path: Path, owner: str) -> None:
    """Release a gateway that was held as for another bridge; a container keeps its address."""
    make_bridge("wb7", "10.32.0.1/12")
    with StateStore.open(str(tmp_path / "weft-")) as state:
        with state.change() as connection:
            address = int(IPv4Interface("10.32.0.1/12").ip)
            connection.execute("INSERT INTO ipam_owned VALUES (?, 12, ?, 0, 0)", (address, owner))
        with closing(Attacher()) as attacher:
            store = AttachmentStore(state)
            found = prepare(store, attacher, "wb7", IpamStore(state).ident_at)
        idents = [each.ident for each in found.addresses_in_use(AddressMapping())]
    assert idents == ([EXPOSE_IDENT] if owner != "c1" else [])
