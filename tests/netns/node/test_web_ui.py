"""Tests of the web UI of a real cluster of five hosts.

One host was killed, one host is slow, and the cluster has few addresses.

With WEFT_PICTURE=docs/ui.png the test also makes the picture of docs/operate/monitoring.md#web-ui.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import AsyncIterator
from pathlib import Path
from xml.etree import ElementTree as ET

import anyio
import anyio.abc
import httpx
import pytest
from anyio.abc import ByteReceiveStream, ByteSendStream, ByteStream

from tests.http_clients import async_unix_transport
from tests.netns.support import netns
from tests.ui.browser import HOST_ROWS, browser, missing
from tests.waiting import until
from weftnet.base.version import VERSION
from weftnet.contract.members import KEY_SHOWN_LEN
from weftnet.lab.demo.addresses import seed_ring
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab

pytestmark = [
    *netns(),
    pytest.mark.skipif(bool(missing()), reason=f"needs the Debian packages {missing()}"),
]

_SLOW_MBITS = 5
_LEFT = 2


async def fill(hosts: list[Host]) -> None:
    """Take addresses on each host in turn until all but a few are in use."""
    owned = {each["NickName"]: each["NumIPs"] for each in (await hosts[0].addresses())["Peers"]}
    # the first and the last address of the range are never given out
    left = sum(owned.get(host.name, 0) for host in hosts) - 2
    for host in hosts:
        left -= (await host.addresses())["ActiveIPs"]
    for number in range(left - _LEFT):
        socket = str(hosts[number % len(hosts)].run_path / "weave.sock")
        transport = async_unix_transport(socket)
        async with httpx.AsyncClient(transport=transport, base_url="http://weft") as client:
            answer = await client.post(f"/ip/job{number}?timeout=20", timeout=30)
            assert answer.is_success, answer.text


@contextlib.asynccontextmanager
async def on_loopback(host: Host) -> AsyncIterator[str]:
    """Pass connections to a port of loopback on to the host's API; yield the port's address."""

    async def pump(source: ByteReceiveStream, sink: ByteSendStream) -> None:
        with contextlib.suppress(anyio.BrokenResourceError, anyio.ClosedResourceError):
            async for data in source:
                await sink.send(data)
            await sink.aclose()

    async def serve(browser_end: ByteStream) -> None:
        async with (
            browser_end,
            await anyio.connect_unix(host.run_path / "weave.sock") as node_end,
            anyio.create_task_group() as tasks,
        ):
            tasks.start_soon(pump, browser_end, node_end)
            tasks.start_soon(pump, node_end, browser_end)

    listener = await anyio.create_tcp_listener(local_host="127.0.0.1", local_port=0)
    async with listener, anyio.create_task_group() as tasks:
        tasks.start_soon(listener.serve, serve)
        yield f"127.0.0.1:{listener.extra(anyio.abc.SocketAttribute.local_port)}"
        tasks.cancel_scope.cancel()


@pytest.mark.daily
async def test_a_browser_shows_the_containers_of_a_running_node(tmp_path: Path) -> None:
    def find_container(address: str) -> None:
        with browser(tmp_path) as chromium:
            chromium.open(f"http://{address}/ui")
            chromium.until_text("#containers", guest.ipv4)
            assert chromium.complaints() == []

    async with Lab(1, containers=0) as lab:
        await lab.start_weft()
        guest = lab.new_guest(lab.hosts[0], "web")
        await guest.attach()
        async with on_loopback(lab.hosts[0]) as address:
            await anyio.to_thread.run_sync(find_container, address)


@pytest.mark.daily
async def test_each_host_has_one_row_with_its_relay_release_and_role(tmp_path: Path) -> None:
    def read(address: str) -> None:
        with browser(tmp_path) as chromium:
            for width in (1360, 390):
                chromium.resize(width, 900)
                chromium.open(f"http://{address}/ui")
                # After a minute, the silent connection is replaced by one that stays pending.
                warned = "/stopped answering by UDP: h3|datagrams do not get through to h3/"
                chromium.until(f"return {warned}.test(document.body.textContent)")
                chromium.until_text("#list", "relayed by ")
                chromium.until_text(".facts", "1 unreachable")
                rows = {cells[0]: [cells[1], *cells[3:7]] for cells in chromium.run(HOST_ROWS)}
                assert list(rows) == ["h4", "h3", "db (joined as h2)", "h1", "h6"]
                assert rows["h1"][:3] == ["this host", VERSION, "admin"]
                assert rows["h3"][0].startswith("relayed by ")
                (cells,) = (each for each in chromium.run(HOST_ROWS) if each[0] == "h3")
                assert cells[7:10] == ["–"] * 3, "a relayed host has no latency and no rates"
                assert rows["h4"][:3] == ["unreachable", "–", "member"]
                assert rows["h6"] == ["connected", VERSION, "member", key, cipher]
                assert "connecting" not in chromium.text("body")
            chromium.click("#list > p a")
            chromium.until_text("#list tbody", "h5revoked")
            assert chromium.complaints() == []

    async with Lab(6, containers=0) as lab:
        first, renamed, relayed, down, revoked, plain = lab.hosts
        await first.start_weft(peers=[])
        for host in lab.hosts[1:]:
            await host.start_weft("--join", await first.invite(), peers=[])
        await first.wait_established(5)
        await first.ask_weft("revoke", revoked.name)
        for host in (revoked, down, renamed):
            await host.stop_weft()
        await renamed.start_weft("--nickname=db", peers=[first.address])
        await first.wait_established(3)
        (own,) = (one for one in await first.connections() if one["Name"] == plain.peer_name)
        key, cipher = own["HostKey"][:KEY_SHOWN_LEN], own["Cipher"]
        rule = f"type filter hook input priority -10; ip saddr {first.address} ip protocol udp drop"
        await relayed.run("nft", f"table ip block {{ chain input {{ {rule}; }}; }}")
        async with on_loopback(first) as address:
            await anyio.to_thread.run_sync(read, address)


@pytest.mark.daily
async def test_faults_are_seen_at_a_glance(tmp_path: Path) -> None:
    async with Lab(5, containers=0) as lab:
        first, second, slow, _, victim = lab.hosts
        slow.set_rate(_SLOW_MBITS)
        server = slow.spawn("iperf3", "-s", "-1", "-p", "5999")
        await anyio.sleep(0.5)
        load = ["-u", "-b", f"{_SLOW_MBITS * 1.03:g}M", "-l", "1200", "-t", "200"]
        second.spawn("iperf3", "-c", slow.address, "-p", "5999", *load)
        await lab.start_weft(
            *("--ipalloc-init=consensus=5", "--ipalloc-range=10.32.0.0/27"),
            connect_timeout_s=None,
        )
        for host in lab.hosts:
            await host.wait_established(4)
        await seed_ring(lab)
        guests = [lab.new_guest(host, name) for host, name in ((first, "web1"), (second, "db"))]
        # the first division may leave a host out; with a container the victim surely owns a range
        for guest in (*guests, lab.new_guest(victim, "web2")):
            await guest.attach()

        async def is_owner() -> bool:
            return victim.name in {each["NickName"] for each in (await first.addresses())["Peers"]}

        await until(is_owner, "the victim's range is known", poll_s=0.5)
        await victim.kill_weft()
        await fill(lab.hosts[:4])
        receiver = await guests[1].serve_iperf()
        guests[0].spawn("iperf3", "-c", guests[1].ipv4, "-b", "200M", "-t", "200")

        async def is_drawn() -> bool:
            words = ["status", "--svg", "--http-addr", first.http_socket]
            text = await first.weft_command(*words)
            found = {each.get("id"): each for each in ET.fromstring(text).iter()}
            here = found[f"line-{second.peer_name}"]
            return (
                "slow" in "".join(found[f"host-{slow.peer_name}"].itertext())
                and found[f"host-{victim.peer_name}"].get("class") == "host bad unreachable"
                and float(here.get("stroke-width", 0)) > 5
                and 'class="used warn"' in text
            )

        await until(is_drawn, "all faults in the picture", timeout_s=90, poll_s=1)
        async with on_loopback(first) as address:
            await anyio.to_thread.run_sync(browse, address, tmp_path)
        assert server.returncode is receiver.returncode is None


def browse(address: str, directory: Path) -> None:
    """Open the page as a user does, and find each fault on it."""
    with browser(directory) as chromium:
        chromium.resize(1280, 630)
        chromium.open(f"http://{address}/ui")
        chromium.until_text(".facts", "1 unreachable")
        chromium.until_text(".facts", "1 slow")
        chromium.until_text(".facts", "free addresses")
        chromium.until_text("#containers", "Mbit/s")
        assert chromium.complaints() == []
        if target := os.environ.get("WEFT_PICTURE"):
            chromium.picture(Path(target))
