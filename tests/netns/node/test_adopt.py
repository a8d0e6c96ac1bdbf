"""Tests of a node that replaces a Weave Net router, whose links and rules are still there.

The node refuses to start at first, and takes the links and rules over with ``--adopt``. Ref:
docs/protocol/packet-filter.md#layout; docs/protocol/addresses.md#start.
"""

from __future__ import annotations

import json
import socket
import sys
from pathlib import Path
from typing import Any

import pytest

from tests import weave_host
from tests.migration.bolt_file import CONTAINER, VALUES, bolt_file
from tests.netns.node.successors import EXPOSED, LINK, RANGE, USED, start, weave_net_was_here
from tests.netns.support import has_interface, netns
from tests.waiting import until
from weftnet.lab.host import BRIDGE, Host, weft_argv, weft_environment
from weftnet.lab.lab import Lab
from weftnet.lab.process import CommandError

pytestmark = netns()


async def api(host: Host, method: str, path: str) -> str:
    command = ("curl", "-sS", "-m", "20", "-X", method, "--unix-socket", host.http_socket)
    return (await host.run(*command, f"http://weft{path}", timeout_s=25.0)).stdout


async def ipam(host: Host) -> dict[str, Any]:
    found: dict[str, Any] = (await host.report())["IPAM"]
    return found


async def until_no_rules_of_weave_net(host: Host) -> str:
    async def are_gone() -> bool:
        return "WEAVE" not in (await host.run("iptables-save")).stdout

    await until(are_gone, "the rules are removed")
    return (await host.run("iptables-save")).stdout


@pytest.mark.smoke
async def test_a_weave_net_node_is_replaced_in_place() -> None:
    async with Lab(2) as lab:
        first, second = lab.hosts
        await second.start_weft("--ipalloc-range", RANGE, peers=[])
        # that the second owns what the first uses is the harder case: it has to be asked for
        assert await api(second, "POST", "/ip/other/10.40.128.0/17") == "10.40.128.1/17"
        await weave_net_was_here(first)
        container = first.containers[0]

        doctor = await first.weft_command("doctor", "--json", check=False)
        (reported,) = (each for each in json.loads(doctor) if each["Name"] == "predecessor")
        assert reported["State"] == "warn"
        assert "weft launch --adopt" in reported["Remedy"]
        with pytest.raises(CommandError, match=r"vethwe-bridge is here and is not a TAP.* --adopt"):
            await start(first, second.address)
        assert has_interface(first, "vethwe-pcap")

        await start(first, second.address, adopt=True)
        assert not has_interface(first, "vethwe-pcap")
        assert "-A FORWARD -i eth0 -j ACCEPT" in await until_no_rules_of_weave_net(first)
        await first.wait_established(1)

        async def settled() -> bool:
            return (await ipam(first))["PendingClaims"] is None

        await until(settled, "its addresses are its own")
        owned = {
            address
            for each in json.loads(await api(first, "GET", "/ip"))["owned"]
            for address in each["addrs"]
        }
        assert {f"{USED}/16", f"{EXPOSED}/16"} <= owned
        for host in lab.hosts:
            given = {await api(host, "POST", f"/ip/{host.name}-{n}") for n in range(20)}
            assert len(given) == 20
            assert not given & owned
        other = second.containers[0]
        assert (await container.ping(other)).ok
        seeds = {entry["Peer"] for entry in (await ipam(first))["Entries"]}
        assert seeds == {first.peer_name, second.peer_name}
        # again, as after a reboot of the router: nothing is left to take over
        await first.stop_weft()
        await start(first, second.address, adopt=True)
        await first.wait_established(1)
        assert not [line for line in first.alarms(9) if "taken over" in line]


async def test_nothing_is_allocated_before_a_peer_was_reached() -> None:
    async with Lab(2) as lab:
        first, second = lab.hosts
        await weave_net_was_here(first)
        await start(first, second.address, adopt=True)
        command = ("curl", "-sS", "-m", "1", "-X", "POST", "--unix-socket", first.http_socket)
        waits = await first.run(*command, "http://weft/ip/early", check=False)
        assert waits.returncode == 28
        assert (await ipam(first))["Entries"] is None
        await second.start_weft("--ipalloc-range", RANGE, peers=[])
        await first.wait_established(1)
        assert await api(first, "POST", "/ip/early") not in (f"{USED}/16", f"{EXPOSED}/16", "")


async def test_the_state_file_of_weave_net_is_adopted() -> None:
    """The node keeps Weave Net's ring, its addresses in use and its name."""
    async with Lab(1) as lab:
        (first,) = lab.hosts
        await weave_net_was_here(first)
        # as with a command line that is kept: in our own file's place
        path = f"{first.state_prefix}data.db"
        store = f"mkdir -p {Path(path).parent} && cat > {path}"
        await first.run("sh", "-c", store, stdin=bolt_file(VALUES))
        await start(first, adopt=True)
        assert [
            (entry["Token"], entry["Peer"][:5], entry["Version"])
            for entry in (await ipam(first))["Entries"]
        ] == [
            ("10.40.0.0", "ce:01", 5),
            ("10.40.192.0", "ce:02", 3),
            ("10.40.200.9", "ce:01", 1),
            ("10.40.200.10", "ce:02", 0),
        ]
        assert await api(first, "GET", f"/ip/{CONTAINER}") == f"{USED}/16"
        assert await api(first, "GET", "/ip/foo/10.40.200.0/24") == "10.40.200.9/24"
        assert await api(first, "POST", "/ip/weave:expose") == f"{EXPOSED}/16"
        assert await api(first, "POST", "/ip/early") == "10.40.0.4/16"
        (shown,) = (
            line.split()
            for line in (await first.ask_weft("ps")).splitlines()
            if line.startswith(CONTAINER[:12])
        )
        assert f"{USED}/16" in shown
        await first.stop_weft()
        await start(first)
        assert await api(first, "GET", "/ip/early") == "10.40.0.4/16"


async def test_there_and_back_with_one_mtu_for_all() -> None:
    async with Lab(1, containers=0) as lab:
        (host,) = lab.hosts
        host.ip(f"link add {BRIDGE} address {host.peer_name} type bridge")
        old, new, narrow = (lab.new_guest(host, name) for name in ("old", "new", "narrow"))
        pair = f"mtu {weave_host.MTU} type veth peer ethwe mtu {weave_host.MTU}"
        host.ip(f"link add {LINK} {pair} netns {old.namespace.net_path}")
        host.ip(f"link set {LINK} master {BRIDGE} up")
        old.ip(f"addr add {USED}/16 dev ethwe", "link set ethwe up")
        await host.start_weft("--adopt", "--ipalloc-range", "", peers=[], attach=False)
        await new.attach("10.40.0.3/16")
        await until(lambda: old.mtu("ethwe") == 1438, "the adopted container follows")
        assert (await new.ping(USED, size=3000)).ok
        await narrow.attach("--mtu", "1300", "10.40.0.4/16")
        assert "its MTU is 1300 and that of others 1438" in await host.weft_status()

        await host.stop_weft()
        await host.start_weft("--ipalloc-range", "", mtu=1400, peers=[], attach=False)
        await until(lambda: {old.mtu("ethwe"), new.mtu("ethwe")} == {1400}, "both follow")
        assert narrow.mtu("ethwe") == 1300

        places = ("--db-prefix", host.state_prefix, "--control-socket", host.control_socket)
        nowhere = ("--plugin-dir", "/run/none", "--config-dir", "/run/none")
        said = await host.weft_command("hand-back", "--no-fastdp", *places, *nowhere)
        assert "WEAVE_NO_FASTDP=1 weave launch" in said
        assert host.call(lambda: weave_host.refusal(no_fastdp=True)) == ""
        assert "weave" not in (await host.run("nft", "list", "tables")).stdout
        assert not list(host.run_path.glob("weft-data.db*"))
        assert {each.mtu("ethwe") for each in (old, new, narrow)} == {host.mtu(BRIDGE)} == {65535}
        assert "tx-checksumming: off" in (await new.run("ethtool", "-k", "ethwe")).stdout
        assert (await new.ping(USED, size=3000)).ok


async def test_a_rollback_asks_first_and_keeps_every_address() -> None:
    async with Lab(1, containers=0) as lab:
        (host,) = lab.hosts
        await start(host)
        (address,) = await lab.new_guest(host, "database").attach()
        claimed = await api(host, "POST", "/ip/by-api")
        places = ("--db-prefix", host.state_prefix, "--control-socket", host.control_socket)
        nowhere = ("--plugin-dir", "/run/none", "--config-dir", "/run/none")
        argv = (*weft_argv(), "hand-back", "--no-fastdp", *places, *nowhere)

        terminal = (sys.executable, "-c", "import pty, sys; pty.spawn(sys.argv[1:])")
        asked = await host.run(*terminal, *argv, stdin=b"n\n", env=weft_environment())
        losses = (f"{address}/16 (database)", f"{claimed} (by-api)", "database.weave.local")
        for words in (*losses, "[y/N]", "nothing was done"):
            assert words in asked.stdout
        assert await api(host, "GET", "/ip/by-api") == claimed

        done = await host.run(*argv, env=weft_environment())
        assert all(each in done.stderr for each in losses)
        path = f"{Path(host.state_prefix).parent}/weavedata.db"
        assert f"Weave Net's state for {RANGE} is in {path}" in done.stdout
        await host.stop_weft()
        options = ("--ipalloc-range", RANGE, "--adopt", "--adopt-db", path)
        await host.start_weft(*options, peers=[], attach=False)
        assert await api(host, "GET", "/ip/database") == f"{address}/16"
        assert await api(host, "GET", "/ip/by-api") == claimed


async def test_a_start_next_to_a_running_router_changes_nothing() -> None:
    async with Lab(1) as lab:
        (host,) = lab.hosts
        await weave_net_was_here(host)
        before = (await host.run("ip", "link", "show", LINK)).stdout.splitlines()[1:]
        with (
            host.call(lambda: socket.create_server(("", 6783))),
            pytest.raises(CommandError, match="port 6783 is in use; stop Weave Net first"),
        ):
            await start(host, adopt=True)
        assert (await host.run("ip", "link", "show", LINK)).stdout.splitlines()[1:] == before
        assert has_interface(host, "vethwe-pcap")
        assert not list(host.run_path.glob("weft-data.db*"))
