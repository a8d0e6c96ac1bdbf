"""Tests that containers attached by any of Weave Net's programs are found, named and managed."""

from __future__ import annotations

import subprocess
from ipaddress import IPv4Address
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.containers import attached_node
from tests.containers.attached_node import RealAttachments, on_a_host, running
from tests.containers.wires import addresses_in, ip_json, links_here, links_in, new_netns
from tests.waiting import until
from weftnet.containers.interfaces import Attacher
from weftnet.containers.liveness.sources import ports
from weftnet.containers.records import AttachmentStore
from weftnet.containers.recovery import Recovered, prepare
from weftnet.linux.netns import Netns

CONTAINER = "0123abc" + "d" * 57
#: Names by id, by random digits for a short id, and by process; whose addresses they have.
LINKS = (
    ("vethwepl0123abc", CONTAINER),
    ("vethwepl9f3c01e", "c1"),
    ("vethwepl1", "f" * 64),
    ("vethwepl12345", "a" * 64),
    ("vethwepl1234567", "b" * 64),
)


def ip(*words: str, fds: tuple[int, ...] = ()) -> None:
    subprocess.run(["ip", *words], check=True, pass_fds=fds)


def attached_by_weave(name: str, address: str, ifname: str = "ethwe") -> Netns:
    """Make a container as Weave Net leaves it."""
    netns = new_netns()
    fd = netns.fileno()
    far = ("peer", "name", ifname, "netns", f"/proc/self/fd/{fd}")
    ip("link", "add", name, "type", "veth", *far, fds=(fd,))
    ip("link", "set", name, "master", "weave", "up")
    netns.run(lambda: ip("addr", "add", address, "dev", ifname))
    netns.run(lambda: ip("link", "set", ifname, "up"))
    return netns


@pytest.fixture
def stored(monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """Address → for whom Weave's state file has it."""
    found: dict[str, str] = {}

    def prepared(store: AttachmentStore, attacher: Attacher, bridge: str) -> Recovered:
        return prepare(store, attacher, bridge, lambda addr: found.get(str(IPv4Address(addr))))

    monkeypatch.setattr(attached_node, "prepare", prepared)
    return found


def lose(directory: Path) -> None:
    for file in directory.glob("weft-data.db*"):
        file.unlink()


def names(node: RealAttachments) -> dict[str, str]:
    """Link → container."""
    return {record.host_ifname: record.container for record in node.attachments.registry.records}


@on_a_host
async def test_every_link_of_weave_net_is_a_container(tmp_path: Path) -> None:
    containers = [
        attached_by_weave(name, f"10.32.1.{number}/24") for number, (name, _) in enumerate(LINKS, 1)
    ]
    for _ in range(2):  # and so it is after a restart
        async with running(tmp_path) as node:
            assert names(node) == {name: name for name, _ in LINKS}
            await node.clean()
            with new_netns() as other:
                made = await node.attach("new", other)
                assert [str(each) for each in made.addresses] == ["10.32.1.6/24"]
                await node.detach("new", everything=True)
    for netns in containers:
        netns.close()


@on_a_host
async def test_the_state_file_identifies_the_containers(
    tmp_path: Path, stored: dict[str, str]
) -> None:
    containers = []
    for number, (name, container) in enumerate(LINKS, 1):
        stored[f"10.32.1.{number}"] = container
        containers.append(attached_by_weave(name, f"10.32.1.{number}/24"))
    # what was held for no particular owner, or for the bridge, is no container's name
    for number, ident in ((8, "10.32.1.8"), (9, "weave:expose"), (10, "e" * 64)):
        stored[f"10.32.1.{number}"] = ident
        containers.append(attached_by_weave(f"vethwepl77{number}a", f"10.32.1.{number}/24"))
    async with running(tmp_path) as node:
        found = names(node)
        assert [found[name] for name, _ in LINKS] == [container for _, container in LINKS]
        assert [found[f"vethwepl77{n}a"] for n in (8, 9, 10)] == [
            f"vethwepl77{n}a" for n in (8, 9, 10)
        ]
        await node.clean()
        for link in found:
            (shown,) = ip_json("link", "show", link)
            assert shown["ifalias"] == f"{found[link]} ethwe"
    stored.clear()
    lose(tmp_path)
    async with running(tmp_path) as node:  # the aliases identify them
        assert names(node) == found
        await node.clean()
    for netns in containers:
        netns.close()


@on_a_host
async def test_an_adopted_container_is_like_any_other(
    tmp_path: Path, stored: dict[str, str]
) -> None:
    stored["10.32.1.1"] = CONTAINER
    with attached_by_weave("vethwepl4711", "10.32.1.1/24") as one, new_netns() as other:
        async with running(tmp_path) as node:
            # attached again it keeps its address and has one more
            made = await node.attach(CONTAINER, one, "net:10.32.2.0/24")
            assert made.host_ifname == "vethwepl4711"
            assert addresses_in(one) == ["10.32.1.1/24", "10.32.2.1/24"]
            assert set(node.owned()[CONTAINER]) == set(addresses_in(one))
            await node.clean()
            # its port is looked after
            ip("link", "set", "vethwepl4711", "nomaster")
            await until(node.is_clean)
            # detached it loses the interface, and only then others get the address
            assert len(await node.detach(CONTAINER, everything=True)) == 2
            assert links_in(one) == {"lo"}
            made = await node.attach("new", other, "10.32.1.1/24")
            await node.clean()


@on_a_host
async def test_an_adopted_container_that_is_started_again(
    tmp_path: Path, stored: dict[str, str]
) -> None:
    """It has its address back, and the old namespace does not keep it."""
    stored["10.32.1.1"] = CONTAINER
    with attached_by_weave("vethwepl4711", "10.32.1.1/24") as one, new_netns() as other:
        async with running(tmp_path) as node:
            await node.attach(CONTAINER, other)
            assert addresses_in(other) == ["10.32.1.1/24"]
            assert links_in(one) == {"lo"}
            assert len(links_here()) == 3
            await node.clean()


@on_a_host
async def test_a_liveness_query_does_not_rename_a_port_that_was_replaced_meanwhile(
    tmp_path: Path, stored: dict[str, str]
) -> None:
    stored["10.32.1.1"] = CONTAINER
    with attached_by_weave("vethwepl4711", "10.32.1.1/24"), new_netns() as other:
        async with running(tmp_path) as node:
            registry, host = node.attachments.registry, node.attachments.host
            (adopted,) = registry.records

            async def run_after_the_attach(function, *args):
                if registry.get(*adopted.key) is adopted:
                    await node.attach(CONTAINER, other)
                return await host.run(function, *args)

            slow_host = SimpleNamespace(run=run_after_the_attach, netlink=host.netlink)
            await ports(registry, slow_host, (), lambda _: False).query([adopted.key])
            assert "vethwepl4711" not in {*names(node), *links_here()}
            await node.clean()


@on_a_host
async def test_an_adopted_container_is_detached_whatever_its_alias(tmp_path: Path) -> None:
    """The address is free only when the interface is gone."""
    async with running(tmp_path) as node:
        changes: tuple[tuple[str, str], ...] = (
            ("alias", ""),
            ("alias", "uplink two"),
            ("name", "renamed"),
        )
        for change in changes:
            with new_netns() as one:
                path = f"/proc/self/fd/{one.fileno()}"
                with Netns.open(path) as named:
                    made = await node.attach("c1", named)
                    if change[0] == "name":
                        ip("link", "set", made.host_ifname, "down")
                    ip("link", "set", made.host_ifname, *change)
                    assert len(await node.detach("c1", everything=True)) == 1
                    assert links_in(one) == {"lo"}, change
                    assert node.owned() == {}
