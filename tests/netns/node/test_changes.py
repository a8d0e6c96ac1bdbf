"""Tests that ``weft launch --detach`` and ``weft set`` change a running node without systemd.

tests/systemd/test_changes.py has the same under the unit.
"""

from __future__ import annotations

import json
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import anyio
import pytest

from tests.netns.support import PASSWORD, Pinging, has_interface, netns
from tests.releases import PREVIOUS, built
from tests.waiting import until
from weftnet.lab.host import Host, weft_argv, weft_environment
from weftnet.lab.lab import Lab
from weftnet.lab.process import Completed

pytestmark = netns(400)

FILE = "/var/lib/weave/weft-launch.env"


async def weft(host: Host, words: str, code: int = 0, **variables: str) -> Completed:
    environ = weft_environment(host.code) | variables
    done = await host.run(*weft_argv(), *words.split(), env=environ, check=False, timeout_s=150)
    assert done.returncode == code, done.stderr
    return done


async def outcome(host: Host, words: str) -> dict:
    return json.loads((await weft(host, f"{words} --json")).stdout)


async def stored(host: Host) -> str:
    return (await host.run("cat", FILE)).stdout


@asynccontextmanager
async def hosts_of_their_own(count: int) -> AsyncIterator[Lab]:
    """Make hosts whose nodes have the default paths, and stop those at the end."""
    async with Lab(count) as lab:
        for host in lab.hosts:
            for directory in ("/var/log", "/var/lib", "/run/weave"):
                await host.run("mount", "--mkdir", "-t", "tmpfs", "tmpfs", directory)
        try:
            yield lab
        except Exception as err:
            for host in lab.hosts:
                log = await host.run("tail", "-n60", "/var/log/weft.log", check=False)
                err.add_note(f"The log of {host.name}:\n{log.stdout}")
            raise
        finally:
            with anyio.CancelScope(shield=True):
                for host in lab.hosts:
                    await weft(host, "stop")


async def launch_pair(lab: Lab, options: str = "--no-password") -> None:
    for host in lab.hosts:
        await weft(host, f"launch -d --nickname {host.name} {options} {lab.hosts[0].address}")
        host.attach()
    await until_reachable(lab)


async def until_reachable(lab: Lab) -> None:
    async with Pinging(*lab.containers) as ping:
        await ping.back()


async def is_connected(host: Host) -> bool:
    return "established" in (await weft(host, "status connections")).stdout


async def test_a_launch_converges_and_a_failed_one_changes_nothing() -> None:
    async with hosts_of_their_own(2) as lab:
        first, host = lab.hosts
        for each in lab.hosts:
            password = each.write_password(PASSWORD)
        await launch_pair(lab, f"--password-file {password} --dns-ttl 5")
        launch = f"launch -d --nickname {host.name} --password-file {password} {first.address}"
        launch += " --no-stored-options"
        async with Pinging(*lab.containers) as ping:
            await host.run("sh", "-c", f"echo WEAVE_MTU=1300 >>{FILE}")
            assert "settings-not-applied" in (await weft(host, "status")).stdout
            assert await outcome(host, launch) == {
                "Changed": True,
                "Node": "restarted",
                "Joined": False,
                "Added": ["WEAVE_MTU=1300"],
                "Removed": ["--dns-ttl=5"],
            }
            assert (await host.run("cat", "/sys/class/net/weave/mtu")).stdout == "1300\n"
            assert "settings-not-applied" not in (await weft(host, "status")).stdout
            before = host.pids("launch"), host.pids("router"), await stored(host)
            assert not (await outcome(host, launch))["Changed"]

            refused = await weft(host, "set --http-addr 0.0.0.0:6784", 1)  # control has stopped
            assert "the previous node runs" in refused.stderr
            assert (host.pids("launch"), host.pids("router"), await stored(host)) == before
            await until(lambda: is_connected(host), "the connection of the restarted control")
        assert (ping.missing, ping.duplicates) == ([], 0)


async def test_a_mistake_is_refused_before_anything_stops() -> None:
    async with hosts_of_their_own(1) as lab:
        (host,) = lab.hosts
        await weft(host, f"launch -d --password-file {host.write_password(PASSWORD)}")
        await host.run("sh", "-c", f"echo WEFT_WORKERS=1 >>{FILE}; ip netns add c9")
        await weft(host, "launch -d")
        await weft(host, "attach --netns /run/netns/c9 c9")
        before = host.pids("control"), await stored(host)
        listener = host.spawn("socat", "TCP-LISTEN:7000", "STDOUT")
        await until(lambda: "1B58" in Path(f"/proc/{listener.pid}/net/tcp").read_text(), "socat")
        for words, cause in {
            "--metrics-adr x": "No such option",
            "--unset metrics-adr": "did you mean --metrics-addr?",
            "--detach": "an option of weft launch only",
            "--mtu 7": "is not between",
            "--dns-fallback-timeout soon": "is not a duration",
            "--ipalloc-default-subnet 192.168.0.0/24": "lies outside the range",
            "--db-prefix /var/lib/other-": "this host's containers need the state",
            "--http-group nobody-has-this": "there is no group",
            "--metrics-addr 127.0.0.1:7000": "another program listens",
            "--port 7000": "another program listens",
            "--resume h2": "give none",
            "--unset workers": "WEFT_WORKERS sets it",
            "--unset password-file": "has had a password",
        }.items():
            assert cause in (await weft(host, f"set {words}", 1)).stderr.splitlines()[-1], words
        small = "/var/lib/small"
        await host.run("mount", "--mkdir", "-t", "tmpfs", "-o", "size=4k", "tmpfs", small)
        await host.run("sh", "-c", f"mv {FILE} {small}/env && ln -s {small}/env {FILE}")
        assert "No space left" in (await weft(host, "set --dns-ttl 7", 1)).stderr
        assert (host.pids("control"), await stored(host)) == before


@pytest.mark.daily
async def test_set_changes_only_the_file_of_a_stopped_node() -> None:
    async with hosts_of_their_own(1) as lab:
        (host,) = lab.hosts
        await weft(host, "set --no-dns --mtu 1300 192.0.2.7 192.0.2.8")
        changed = await weft(
            host, "set --no-dns=false --remove-peer 192.0.2.7 --json", WEAVE_PORT="9"
        )
        assert json.loads(changed.stdout)["Removed"] == ["--no-dns", "peer 192.0.2.7"]
        assert (await weft(host, "set")).stdout == "--mtu=1300\n192.0.2.8\n"
        assert not (await outcome(host, "set --mtu=1300 --unset no-dns"))["Changed"]
        assert not host.pids("launch")
        await host.run("sh", "-c", f"echo WEFT_ARGS=--dns-domain=.. >{FILE}")
        assert FILE in (await weft(host, "launch -d", 78)).stderr.splitlines()[-1]


@pytest.mark.daily
async def test_set_keeps_an_unstored_password_and_the_peers_of_connect() -> None:
    async with hosts_of_their_own(2) as lab:
        first, host = lab.hosts
        for each in lab.hosts:
            await weft(each, "launch -d --no-discovery 192.0.2.77", WEAVE_PASSWORD=PASSWORD)
            each.attach()
        await weft(host, f"connect {first.address}")
        await until_reachable(lab)
        async with Pinging(*lab.containers) as ping:
            await weft(host, "set --remove-peer 192.0.2.77")
        assert ping.missing == []
        assert (await weft(host, "status targets")).stdout.split() == [first.address]
        assert "established encrypted" in (await weft(host, "status connections")).stdout


@pytest.mark.daily
async def test_another_port_and_a_router_without_the_fast_path() -> None:
    async with hosts_of_their_own(2) as lab:
        _, host = lab.hosts
        await launch_pair(lab)
        for words, device in (("--port 7000", "vethwe-vx6784"), ("--loops none", "vethwe-vx7001")):
            assert has_interface(host, device)
            await weft(host, f"set {words} {lab.hosts[0].address}:6783")
            assert not has_interface(host, device)
            await until_reachable(lab)


@pytest.mark.daily
@pytest.mark.parametrize("own", ["", "--mtu=1300"], ids=["stored", "own"])
async def test_set_changes_a_node_in_the_foreground(own: str) -> None:
    async with hosts_of_their_own(1) as lab:
        (host,) = lab.hosts
        await weft(host, "set --nickname=kept")
        words = [own, "--nickname=kept"] if own else []
        node = host.spawn(*weft_argv(), "launch", *words, env=weft_environment())
        await until(lambda: "node ready" in node.stderr(), "the node is ready")
        supervisor, router = host.pids("launch"), host.pids("router")
        changed = await weft(host, "set --dns-ttl=7")
        assert ("lasts only until it stops" in changed.stderr) == bool(own)
        assert ("--dns-ttl=7" in await stored(host)) != bool(own)
        shown = (await weft(host, "set")).stdout.split()
        assert {*shown} == {"--nickname=kept", "--dns-ttl=7", *words}
        assert host.pids("launch") == supervisor
        assert host.pids("router") != router
        assert await node.stop(signal.SIGINT) == 0
        assert not host.pids("router")


@pytest.mark.daily
async def test_a_first_host_keeps_its_networks_options() -> None:
    async with hosts_of_their_own(1) as lab:
        (host,) = lab.hosts
        for words in ("launch -d --dns-domain example.test", "invite", "stop"):
            await weft(host, words)
        assert "--dns-domain=example.test" in (await weft(host, "launch -d --dns-ttl 7", 1)).stderr
        await weft(host, "launch -d")
        unset = await weft(host, "set --unset dns-domain --dns-ttl 7")
        assert "keeps --dns-domain=example.test" in unset.stderr
        assert (await weft(host, "set")).stdout.split() == [
            "--dns-domain=example.test",
            "--dns-ttl=7",
        ]


async def test_an_upgrade_removes_the_option_for_snooping_and_can_be_rolled_back() -> None:
    async with hosts_of_their_own(1) as lab:
        (host,) = lab.hosts
        host.code = await built(PREVIOUS)
        await weft(host, "launch -d --no-password --no-multicast-snooping --mtu 1400")
        assert "--no-multicast-snooping" in await stored(host)
        for host.code, words in ((None, "reload"), (await built(PREVIOUS), "launch -d")):
            assert "the node has restarted" in (await weft(host, words)).stderr
            assert await stored(host) == 'WEFT_ARGS="--mtu=1400"\n'
            assert "settings" not in (await weft(host, "status")).stdout
