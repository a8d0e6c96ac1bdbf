"""Tests of which network a CNI configuration gets, and how long a host keeps podman's networks."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, closing
from ipaddress import IPv4Network, ip_interface
from pathlib import Path
from typing import Any
from unittest import mock

import anyio
import pytest

from tests.cni.calls.runtime import Outcome
from tests.containers.attached_node import (
    DEFAULT_SUBNET,
    NAME,
    RealAttachments,
    hosted,
    on_a_host,
    running,
)
from tests.containers.wires import new_netns
from tests.waiting import until
from weftnet.base.errors import ConfigError
from weftnet.cni.cni_networks import CniNetworks
from weftnet.cni.netavark.podman_networks import PodmanNetworks
from weftnet.cni.request import CniRequest
from weftnet.cni.service import CniService, CniSettings, NamedNetworks
from weftnet.containers.local_networks import ATTACH, CNI, NetworkReferences
from weftnet.contract.networks import NetworkRequest
from weftnet.host.files import HostFiles
from weftnet.networks.service import NetworkService
from weftnet.state.store import StateWriteError

ONE, TWO = "10.32.8.0/24", "10.32.9.0/24"


class PluginCaller:
    """The caller of a node's plugins."""

    def __init__(self, node: RealAttachments, directory: Path, held: ExitStack) -> None:
        allocator, on_bridge = node.attachments.allocations.allocator, node.host.addresses
        assert allocator is not None
        self.node, self._held, self._directory = node, held, directory
        self.service = NetworkService(NAME, allocator)
        self.service.changed.connect(lambda: on_bridge.set_networks(self.service.networks()))
        self.references = NetworkReferences(self.service, node.attachments, on_bridge)
        settings = CniSettings(directory / "cni.sock", directory, directory / "net.d")
        named = NamedNetworks(
            CniNetworks(
                self.references, node.state, settings.networks, is_upgrade=not node.state.is_new
            ),
            PodmanNetworks(self.references, node.state, HostFiles(str(directory))),
            node.containers.stored,
        )
        parts = (node.attachments, node.containers.liveness, node.records, node.host)
        self.cni = held.enter_context(closing(CniService(settings, *parts, named=named)))

    async def _call(self, plugin: str, config: dict[str, Any], **variables: str) -> Outcome:
        request = CniRequest(plugin, variables, json.dumps(config).encode())
        response = await self.cni._front.handle(request, None)
        return Outcome(response.status, response.stdout, response.stderr.decode())

    async def add(self, container: str, name: str, args: str = "", **keys: Any) -> Outcome:
        netns = self._held.enter_context(new_netns())
        return await self._call(
            "weave-net",
            {"cniVersion": "1.0.0", "name": name, **keys},
            CNI_COMMAND="ADD",
            CNI_CONTAINERID=container,
            CNI_IFNAME="ethwe",
            CNI_NETNS=f"/proc/self/fd/{netns.fileno()}",
            CNI_ARGS=args,
        )

    async def create(self, name: str, subnet: str, into: str = "networks") -> Path:
        """Create a network as podman does, and return its file."""
        (self._directory / "my.conf").write_text('[network]\nnetwork_config_dir = "/networks"')
        shape = {"name": name, "driver": "weave", "subnets": [{"subnet": subnet}]}
        done = await self._call("weave", shape, CNI_COMMAND="CREATE", CONTAINERS_CONF="/my.conf")
        path = self._directory / into / f"{name}.json"
        path.parent.mkdir(exist_ok=True)
        path.write_text(json.dumps(done.result))
        if into == "networks":
            await until(lambda: self.node.state.setting(f"podman-network:{name}"))
        return path

    def isolation(self) -> dict[str, bool]:
        return {one.name: one.isolated for one in self.service.networks()}


@asynccontextmanager
async def serving(directory: Path) -> AsyncIterator[PluginCaller]:
    async with running(directory) as node, hosted(node):
        with ExitStack() as held:
            runtime = PluginCaller(node, directory, held)
            async with anyio.create_task_group() as tasks:
                await tasks.start(runtime.cni.run)
                yield runtime
                tasks.cancel_scope.cancel()


def subnet(done: Outcome) -> str:
    return str(ip_interface(done.result["ips"][0]["address"]).network)


@on_a_host
async def test_the_name_is_the_network(tmp_path: Path) -> None:
    async with serving(tmp_path) as cni:
        shop = subnet(await cni.add("a", "shop"))
        closed = await cni.add("b", "vault", internal=True)
        assert len({shop, subnet(closed), DEFAULT_SUBNET}) == 3
        assert not closed.result.get("routes")
        assert subnet(await cni.add("c", "alias", network="shop")) == shop
        assert subnet(await cni.add("d", "out", network="weave")) == DEFAULT_SUBNET
        assert subnet(await cni.add("e", "pods", "K8S_POD_NAMESPACE=web")) == DEFAULT_SUBNET
        assert cni.isolation() == {"shop": True, "vault": True}
        for keys in ({"network": "weave"}, {"bridge": "other"}):
            assert "internal" in (await cni.add("f", "x", internal=True, **keys)).error["msg"]


@on_a_host
async def test_a_failed_write_is_no_reason_to_go_without_isolation(tmp_path: Path) -> None:
    async with serving(tmp_path) as cni:
        acquire = cni.references.acquire

        async def fails_once(*_: object) -> None:
            cni.references.acquire = acquire
            raise StateWriteError("the disk is full")

        cni.references.acquire = fails_once
        assert "the disk is full" in (await cni.add("a", "shop")).error["msg"]
        assert subnet(await cni.add("a", "shop")) != DEFAULT_SUBNET
        assert cni.isolation() == {"shop": True}


@on_a_host
async def test_what_cannot_be_isolated_is_refused(tmp_path: Path) -> None:
    async with serving(tmp_path) as cni:
        assert not (await cni.add("a", "shop", "IP=10.32.8.7", ipam={"subnet": ONE})).stderr
        for done, reason in (
            (await cni.add("b", "shop", ipam={"subnet": TWO}), f"but the network has {ONE}"),
            (await cni.add("c", "fixed", "IP=10.32.1.7"), "needs ipam.subnet"),
            (await cni.add("d", "routed", ipam={"gateway": "10.32.1.254"}), "needs ipam.subnet"),
            (await cni.add("d", "wide", ipam={"subnet": "10.32.8.0/22"}), '"shop"'),
        ):
            assert reason in str(done.error)
        for refused in (
            await cni.add("e", "other", ipam={"subnet": ONE}),
            await cni.add("e", "weave", "IP=10.32.8.9/24"),
            await cni.add("e", "other", network="shop", ipam={"subnet": TWO}),
        ):
            assert '"shop"' in refused.error["msg"]
        assert cni.isolation() == {"shop": True}


@on_a_host
async def test_an_unused_configuration_can_change(tmp_path: Path) -> None:
    async with serving(tmp_path) as cni:
        for name, given in (("shop", ONE), ("shop", TWO), ("renamed", TWO)):
            done = await cni.add("a", name, ipam={"subnet": given})
            assert (subnet(done), done.stderr) == (given, "")
            with pytest.raises(ConfigError, match="has containers on this host: a;"):
                await cni.references.remove(name)
            await cni.node.detach("a", everything=True)
            assert cni.isolation() == {name: True}
        await cni.references.remove("renamed")
        assert cni.isolation() == {}


@pytest.mark.parametrize("is_upgrade", [True, False])
@on_a_host
async def test_configurations_from_before_the_upgrade(tmp_path: Path, is_upgrade: bool) -> None:
    def configure(name: str) -> None:
        shape = {"name": name, "plugins": [{"type": "weave-net"}]}
        (tmp_path / "net.d" / f"{name}.conflist").write_text(json.dumps(shape))

    (tmp_path / "net.d").mkdir()
    (tmp_path / "net.d" / "broken.conf").write_text("{")
    configure("old")
    if is_upgrade:
        async with running(tmp_path):
            pass
    async with serving(tmp_path):
        configure("new")
    async with serving(tmp_path) as cni:
        assert (subnet(await cni.add("a", "old")) == DEFAULT_SUBNET) == is_upgrade
        assert subnet(await cni.add("b", "new")) != DEFAULT_SUBNET
        await cni.node.detach("a", everything=True)
        await cni.references.remove("old")
        assert subnet(await cni.add("a", "old")) != DEFAULT_SUBNET


@on_a_host
async def test_podmans_networks_are_released_only_when_certainly_removed(tmp_path: Path) -> None:
    async with serving(tmp_path) as podman:
        await podman.create("unseen", "10.32.10.0/24", into="elsewhere")
        damaged, removed = await podman.create("damaged", ONE), await podman.create("removed", TWO)
        with pytest.raises(ConfigError, match="podman network rm removed"):
            await podman.references.remove("removed")
        damaged.write_text("")
        removed.unlink()
        await until(lambda: "removed" not in podman.isolation())
        damaged.parent.rename(tmp_path / "unmounted")
        await podman.create("unseen", TWO, into="elsewhere")
        assert podman.isolation() == {"unseen": True, "damaged": True}
        await podman.references.remove("unseen")
        assert podman.isolation() == {"damaged": True}


@on_a_host
async def test_a_network_that_podman_removes_before_the_node_reads_it(tmp_path: Path) -> None:
    (tmp_path / "networks").mkdir()
    async with serving(tmp_path) as podman:
        for name in ("job", "job", "next"):
            path = await podman.create(name, ONE, into="elsewhere")
            path.rename(tmp_path / "networks" / path.name).unlink()
        await podman.create("next", ONE, into="elsewhere")
        await podman.create("other", TWO)
        assert podman.isolation() == {"next": True, "other": True}


@on_a_host
async def test_an_open_name_with_several_subnets(tmp_path: Path) -> None:
    async with serving(tmp_path) as cni:
        for each in (ONE, DEFAULT_SUBNET):
            request = NetworkRequest("shop", IPv4Network(each), isolated=False)
            await cni.service.acquire(request, f"docker:{each}")
            await anyio.sleep(0.002)  # the earlier network ranks first
        assert subnet(await cni.add("a", "shop")) == DEFAULT_SUBNET


@on_a_host
async def test_an_inherited_name_outlasts_its_containers(tmp_path: Path) -> None:
    """Its configuration is where the node does not look, and new hosts need the record."""
    async with serving(tmp_path) as cni:
        assert subnet(await cni.add("a", "nomad", network="weave")) == DEFAULT_SUBNET
        cni.node.state.forget_setting("cni-inherited-networks")
    async with serving(tmp_path) as cni:
        await until(cni.isolation)
        await cni.node.detach("a", everything=True)
        await cni.references.drop_unused()
        assert cni.isolation() == {"nomad": False}


@on_a_host
async def test_a_round_acquires_only_the_networks_that_lack_a_reference(tmp_path: Path) -> None:
    async with serving(tmp_path) as cni:
        names = [f"net{number}" for number in range(5)]
        for name in names:
            await cni.add(name, name)
            await cni.references.drop(name, CNI)  # its container keeps the network
        await cni.service.acquire(NetworkRequest("net3"), CNI)
        await cni.service.drop("net3", ATTACH)
        with (
            new_netns() as netns,
            mock.patch.object(cni.service, "acquire", wraps=cni.service.acquire) as acquire,
        ):
            await cni.node.attach("by-hand", netns, f"net:{cni.service.get('net3').subnet}")
            await cni.references._keep_used()
        assert [call.args[0].name for call in acquire.call_args_list] == ["net3"]
