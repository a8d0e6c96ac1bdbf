"""Tests that addresses from other IPAM plugins are released when their containers are gone.

After a reboot, all containers count as gone.
"""

from __future__ import annotations

from collections.abc import Callable
from ipaddress import ip_address
from pathlib import Path

import pytest

from tests.containers.attached_node import RealAttachments, on_a_host, running
from tests.containers.wires import interface, new_netns
from tests.waiting import until
from weftnet.cni import orphans
from weftnet.cni.hostlocal.store import HostLocalStore
from weftnet.cni.records import AddressRecords, IpamRecord, LentRecord
from weftnet.containers.attaching import AttachRequest
from weftnet.ipam.idents import EXPOSE_IDENT
from weftnet.linux import boot as boots
from weftnet.linux.links import find_link

CNI_RECORD = '{"ipam_type":"host-local"}'


@pytest.fixture
def boot(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[str], object]:
    """Set the kernel's boot id."""
    path = tmp_path / "boot_id"
    path.write_text("first")
    monkeypatch.setattr(boots, "BOOT_ID", path)
    monkeypatch.setattr(orphans, "DEFAULT_DIRECTORY", str(tmp_path / "networks"))
    return path.write_text


def given(directory: Path) -> dict[str, str]:
    """Address → container, in host-local's directory."""
    with HostLocalStore.open(directory) as store:
        return {address: container for address, container, _ in store.records()}


def give(directory: Path, container: str, address: str) -> None:
    with HostLocalStore.open(directory) as store:
        assert store.reserve(container, "eth0", ip_address(address), 0)


@on_a_host
async def test_host_local_addresses_of_containers_that_are_gone(
    tmp_path: Path, boot: Callable[[str], object]
) -> None:
    directory = tmp_path / "networks" / "local"
    for number in (2, 3, 4):
        give(directory, f"c{number}", f"10.99.5.{number}")
    with new_netns() as stays:
        async with running(tmp_path) as node:
            with new_netns() as goes:
                for netns, number in ((stays, 2), (goes, 3)):
                    request = AttachRequest(
                        f"c{number}",
                        netns,
                        ifname="eth0",
                        fixed=(interface(f"10.99.5.{number}/24"),),
                        network="local",
                        memo=CNI_RECORD,
                    )
                    await node.attachments.attach(request)
                (left,) = (
                    each for each in node.attachments.registry.records if each.container == "c3"
                )
            await until(lambda: attachment_gone(node, left.host_ifname))
        async with running(tmp_path) as node:
            assert [record.container for record in node.attachments.registry.records] == ["c2"]
            # c4 is none of the node's
            assert given(directory) == {"10.99.5.2": "c2", "10.99.5.4": "c4"}
            await node.clean()


def attachment_gone(node: RealAttachments, link: str) -> bool:
    return find_link(node.attacher.host, link) is None


@on_a_host
async def test_an_unusable_directory_is_retried(
    tmp_path: Path, boot: Callable[[str], object]
) -> None:
    directory = tmp_path / "networks" / "local"
    async with running(tmp_path) as node:
        with new_netns() as one:
            address = (interface("10.99.5.2/24"),)
            request = AttachRequest("c1", one, fixed=address, network="local", memo=CNI_RECORD)
            made = await node.attachments.attach(request)
        await until(lambda: attachment_gone(node, made.host_ifname))
    give(directory, "c1", "10.99.5.2")
    broken = directory / "lock"
    broken.unlink()
    broken.mkdir()
    async with running(tmp_path) as node:
        assert node.attachments.registry.records == []
        assert len(node.store.load()) == 1
    broken.rmdir()
    (directory / "10.99.5.2").write_text("c1\r\nethwe")
    async with running(tmp_path) as node:
        assert node.store.load() == []
    assert given(directory) == {}


@on_a_host
async def test_a_reboot_ends_the_containers_of_other_plugins(
    tmp_path: Path, boot: Callable[[str], object]
) -> None:
    async with running(tmp_path) as node:
        assert node.ipam is not None
        addresses = node.ipam
        for ident in ("c1", "c1:net1", "somebody", EXPOSE_IDENT):
            await addresses.allocate(ident)
        records = AddressRecords(tmp_path).given
        for ident, ifname in (("c1", "eth0"), ("c1:net1", "net1")):
            records.put(
                IpamRecord(container="c1", ifname=ifname, network="n", ident=ident, addresses=())
            )
    async with running(tmp_path) as node:  # only the node was started again
        assert set(node.owned()) == {"c1", "c1:net1", "somebody", EXPOSE_IDENT}
    boot("second")
    async with running(tmp_path, ipam=False):
        pass  # who allocates nothing leaves it to the next
    for _ in range(2):
        async with running(tmp_path) as node:
            assert set(node.owned()) == {"somebody", EXPOSE_IDENT}
            assert AddressRecords(tmp_path).given.all() == []


@on_a_host
async def test_a_reboot_frees_host_local_addresses_of_other_plugins(
    tmp_path: Path, boot: Callable[[str], object]
) -> None:
    """Also those in a directory of the configuration's own, and where nothing is allocated."""
    directory = tmp_path / "elsewhere" / "local"
    records = AddressRecords(tmp_path).lent

    def lend(number: int, in_boot: str) -> None:
        name = f"c{number}"
        give(directory, name, f"10.99.5.{number}")
        records.put(
            LentRecord(
                container=name,
                ifname="eth0",
                network="local",
                directory=str(directory),
                boot=in_boot,
            )
        )

    lend(2, "first")
    lend(3, "first")
    async with running(tmp_path, ipam=False):
        assert set(given(directory).values()) == {"c2", "c3"}
    boot("second")
    lend(4, "second")
    for _ in range(2):  # those of this boot stay, however often the node is started
        async with running(tmp_path, ipam=False):
            assert given(directory) == {"10.99.5.4": "c4"}
    assert [one.container for one in AddressRecords(tmp_path).lent.of_network("local")] == ["c4"]


@pytest.mark.slow
@on_a_host
async def test_a_configured_data_directory(tmp_path: Path, boot: Callable[[str], object]) -> None:
    directory = tmp_path / "elsewhere" / "local"
    give(directory, "c1", "10.99.5.2")
    memo = f'{{"ipam_type":"host-local","folder":"{directory}"}}'
    async with running(tmp_path) as node:
        with new_netns() as one:
            address = (interface("10.99.5.2/24"),)
            request = AttachRequest(
                "c1", one, ifname="eth0", fixed=address, network="local", memo=memo
            )
            made = await node.attachments.attach(request)
        await until(lambda: attachment_gone(node, made.host_ifname))
    async with running(tmp_path) as node:
        assert given(directory) == {}
