"""Tests that a current node starts on the state that each release has stored.

The node starts after a reboot, or while containers are running.

tests/state/record.py has the commands that made this state.
"""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Awaitable, Callable
from contextlib import closing
from pathlib import Path

import pytest

from tests.netns.kube import Cluster
from tests.netns.support import http_get
from tests.releases import PREVIOUS, built
from tests.runtimes.docker import IMAGE, NEEDS_DOCKER, prepare_host
from tests.state.record import run_release
from tests.state.support import BOOT, PASSWORD, PREFIX, STORED, restore, restore_dump
from tests.waiting import until
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab
from weftnet.linux.boot import boot_id

pytestmark = [*NEEDS_DOCKER, pytest.mark.anyio]

ON_BRIDGES = {
    "weave 10.32.0.1/12",
    "weave fd00:32::a20:1/108",
    "weave 10.32.3.254/24",
    "weave fd00:32::a20:3fe/120",
    "weave 10.2.1.1/24",
    "weave fd00:99::1/64",
    "br1 10.32.5.1/24",
    "br1 fd00:32::a20:501/120",
    "br2 10.60.1.3/24",
}
OF_BRIDGES = {"10.32.0.1/12", "10.32.3.254/24", "10.2.1.1/24", "10.32.5.1/24"}
PERSISTENT = {"10.32.0.4/12", "10.60.1.77/24", "10.62.0.1/24"}
#: Of the other containers, and the gateway that "blue" keeps.
UNTIL_REBOOT = {
    "10.32.0.2/12",
    "10.32.3.7/24",
    "10.32.4.1/24",
    "10.32.5.2/24",
    "10.32.6.2/24",
    "10.32.6.1/24",
    "10.60.1.2/24",  # from host-local; a node claims all attached addresses when it starts
}
#: This address was hidden while "blue" routed through it, so it returns as a closed gateway.
GATEWAY_OF_BLUE = {"weave 10.32.6.1/24", "weave fd00:32::a20:601/120"}
#: Since 0.4.0, the host has an address in each of its isolated networks.
ON_NETWORKS = {
    "weave 10.32.3.36/24",
    "weave fd00:32::a20:324/120",
    "weave 10.45.156.36/22",
    "weave fd00:32::a2d:9c24/118",
}
#: These addresses, and those of the persistent attachments.
KEPT_BY_0_4 = {"10.32.3.36/24", "10.45.156.36/22", "10.32.0.3/12", "10.60.1.77/24", "10.62.0.1/24"}


async def on_bridges(host: Host) -> set[str]:
    return {
        f"{link['ifname']} {each['local']}/{each['prefixlen']}"
        for link in json.loads((await host.run("ip", "-j", "address")).stdout)
        for each in link["addr_info"]
        if link["ifname"] in ("weave", "br1", "br2") and each["scope"] == "global"
    }


async def allocated(host: Host) -> set[str]:
    owned = json.loads(await http_get(host, "/ip"))["owned"]
    return {address for each in owned for address in each["addrs"]}


async def names(host: Host) -> set[str]:
    entries = (await host.report())["DNS"]["Entries"] or ()
    return {each["Hostname"].partition(".")[0] for each in entries if not each["Tombstone"]}


async def expect(host: Host, read: Callable[[Host], Awaitable[set[str]]], wanted: set[str]) -> None:
    found: set[str] = set()

    async def matches() -> bool:
        nonlocal found
        return (found := await read(host)) == wanted

    try:
        await until(matches, read.__name__)
    finally:
        assert found == wanted


@pytest.mark.parametrize(
    ("commit", "bridges", "addresses"),
    [
        ("133686b", ON_BRIDGES, OF_BRIDGES | PERSISTENT),
        ("f00b6b06", ON_BRIDGES | ON_NETWORKS, OF_BRIDGES | KEPT_BY_0_4),
        pytest.param(
            "0ef93876", ON_BRIDGES | ON_NETWORKS, OF_BRIDGES | KEPT_BY_0_4, marks=pytest.mark.daily
        ),
        ("7cba2079", ON_BRIDGES | ON_NETWORKS, OF_BRIDGES | KEPT_BY_0_4),
    ],
    ids=["133686b", "f00b6b06", "0ef93876", "7cba2079"],
)
async def test_a_host_after_a_reboot(commit: str, bridges: set[str], addresses: set[str]) -> None:
    """Docker has not started yet, so the fate of its persistent attachments is unknown."""
    async with Lab(1, containers=0) as lab:
        (host,) = lab.hosts
        await prepare_host(host)
        restore(f"{commit}/host", host.run_path)
        for bridge in ("br1", "br2"):
            host.ip(f"link add {bridge} up type bridge")
        await host.start_weft("--ipalloc-range6", PREFIX, peers=[], password=PASSWORD)
        await expect(host, on_bridges, bridges)
        await expect(host, allocated, addresses)
        await expect(host, names, {"gate", "printer"})


async def revive(host: Host, commit: str, names: set[str], scratch: Path) -> None:
    """Restore a host within its boot, and make the containers ``names`` as they are recorded."""
    restore(f"{commit}/host", host.run_path)
    dump = (STORED / commit / "host/weft-data.sql").read_text().replace(BOOT, boot_id())
    with closing(sqlite3.connect(":memory:")) as file:
        file.executescript(dump)
        columns = "container, ifname, bridge, host_ifname, mac, mtu, addresses"
        rows = file.execute(f"SELECT {columns} FROM attachment").fetchall()
    for name, ifname, bridge, port, mac, mtu, addresses in rows:
        if name in names:
            await host.run("ip", "netns", "add", name)
            inner = f"name {ifname} address {mac} mtu {mtu} netns {name}"
            steps = [f"link add {port} mtu {mtu} master {bridge} up type veth peer {inner}"]
            await host.run("ip", "-batch", "-", stdin="\n".join(steps).encode())
            steps = [f"address add {each} dev {ifname}" for each in addresses.split()]
            steps += [f"link set {ifname} up"]
            await host.run("ip", "-n", name, "-batch", "-", stdin="\n".join(steps).encode())
            found = await host.run("stat", "--printf=%d, %i", f"/run/netns/{name}")
            dump += f"UPDATE attachment SET (netns_device, netns_inode) = ({found.stdout})"
            dump += f" WHERE container = '{name}';"
    (scratch / "dump.sql").write_text(dump)
    restore_dump(scratch / "dump.sql", host.run_path)


@pytest.mark.parametrize("commit", ["133686b", "f00b6b06", "0ef93876"])
async def test_a_host_with_the_running_containers_of_its_records(
    commit: str, tmp_path: Path
) -> None:
    async with Lab(1, containers=0) as lab:
        (host,) = lab.hosts
        await prepare_host(host)
        for bridge in ("weave", "br1", "br2"):
            host.ip(f"link add {bridge} up type bridge")
        await revive(host, commit, {"blue", "published", "side"}, tmp_path)
        await host.start_weft("--ipalloc-range6", PREFIX, peers=[], password=PASSWORD, mtu=1380)

        async def is_served() -> bool:
            link = (await host.run("ip", "-n", "blue", "link")).stdout
            has_gateway = "br1 10.32.5.1/24" in await on_bridges(host)
            return has_gateway and "mtu 1380" in link and {"published", "blue"} <= await names(host)

        await until(is_served, "the containers have a gateway, their names, and the new MTU")
        assert {"10.32.4.1/24", "10.32.5.2/24", "10.32.6.2/24"} <= await allocated(host)
        await host.run("ping", "-c1", "-W10", "10.32.5.2")
        assert "10.32.6.2" in await host.detach_guest("blue", ["--all"])


async def test_a_host_whose_containers_run_on(tmp_path: Path) -> None:
    code = await built(PREVIOUS)
    async with Lab(2, containers=0) as lab:
        host, peer = lab.hosts
        docker = await run_release(lab, code, tmp_path)
        before = await on_bridges(host)
        assert before >= ON_BRIDGES
        host.ip("address flush dev br2")
        host.code = None
        await host.start_weft(
            "--ipalloc-range6", PREFIX, peers=[peer.address], password=PASSWORD, mtu=1380
        )
        await host.wait_established(1)
        await expect(host, on_bridges, before | GATEWAY_OF_BLUE)
        await expect(host, allocated, OF_BRIDGES | KEPT_BY_0_4 | UNTIL_REBOOT)
        await expect(peer, names, {"gate", "printer", "db", "published", "blue", "shop", "web"})

        async def follows_mtu() -> bool:
            return "mtu 1380" in (await host.run("ip", "-n", "blue", "link")).stdout

        async def is_attached() -> bool:
            return "10.60.1.77/24" in await docker("exec", "job", "ip", "address")

        await until(follows_mtu, "a container with the former default MTU gets the new one")
        await docker("start", "job")
        await until(is_attached, "the stopped container has its address again")
        shown = await docker("run", "--rm", "--net=app", IMAGE, "sh", "-c", "ip link; ip route")
        assert "mtu 1300" in shown
        assert "default via 10.32.3.254" in shown


@pytest.mark.parametrize(
    ("commit", "has_keys"),
    [("133686b", False), ("f00b6b06", True), ("0ef93876", True), ("7cba2079", True)],
)
async def test_a_pod_after_a_reboot_without_the_api_server(
    commit: str, has_keys: bool, tmp_path: Path
) -> None:
    async with Lab(1, containers=0) as lab:
        (host,) = lab.hosts
        restore(f"{commit}/pod", host.run_path)
        with Cluster(lab, tmp_path) as cluster:
            pass
        cluster.start(host, IPALLOC_RANGE6=PREFIX)
        await expect(host, on_bridges, {"weave 10.32.0.1/12", "weave fd00:32::a20:1/108"})
        await expect(host, allocated, {"10.32.0.1/12"})
        # each test's API server has a new CA, which differs from the stored one
        warnings = {each["Code"] for each in (await host.report())["WarningDetails"]}
        assert "state-unconfirmed" in warnings
        assert bool((await host.report()).get("Members")) is has_keys
        for source, verdict in (
            ("shop/web", "allowed"),
            ("198.51.100.1", "allowed"),
            ("198.51.100.129", "denied"),
            ("2001:db8::1", "allowed"),
            ("fd00:99::1", "denied"),
        ):
            query = f"/policy/explain?source={source}&destination=shop/db-0&port=5432"
            assert (await http_get(host, query)).splitlines()[0].endswith(f": {verdict}")
