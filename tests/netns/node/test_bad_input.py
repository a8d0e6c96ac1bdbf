"""Tests of mistakes of users: one clear line, exit code 1, and no change on the host.

Each case runs ``weft launch`` and, if it applies, ``weft router``. There may be log records before
the line. All links and addresses of the host are compared before and after.
"""

from __future__ import annotations

import re
import socket
from collections.abc import AsyncIterator
from contextlib import ExitStack
from pathlib import PurePath
from typing import Any

import pytest

from tests.netns.mesh.test_peers_file import peers_file
from tests.netns.support import Pinging, netns, picture
from weftnet.lab.host import Host, weft_argv, weft_environment
from weftnet.lab.lab import Lab
from weftnet.lab.process import Completed

pytestmark = netns()

PORT = 6783
#: Time, level, logger, message: see weftnet/base/log.py.
_LOG_RECORD = re.compile(r"^\d{4}-\d\d-\d\dT\S+ (DEBUG|INFO|WARNING|ERROR) ")
#: Drops two privileges of root and keeps everything else.
_UNPRIVILEGED = ("setpriv", "--inh-caps", "-all", "--bounding-set", "-net_admin,-net_raw")
_BLIND = ("setpriv", "--inh-caps", "-all", "--bounding-set", "-dac_override,-dac_read_search")


@pytest.fixture
async def host() -> AsyncIterator[Host]:
    """Make a host on which no node has run."""
    async with Lab(1) as lab:
        yield lab.hosts[0]


async def _run(host: Host, *options: str, before: tuple[str, ...] = ()) -> Completed:
    argv = [*before, *host.launch_argv(), "--no-password", *options]
    return await host.run(*argv, check=False, env=weft_environment())


def _the_line(done: Completed) -> str:
    """Return the only line on standard error that is not a log record."""
    said = done.stderr.splitlines()
    lines = [line for line in said if line and not _LOG_RECORD.match(line)]
    assert len(lines) == 1, done.stderr
    assert lines[0].startswith("weft: "), done.stderr
    assert done.returncode == 1
    assert done.stdout == ""
    return lines[0]


async def _refused(host: Host, *options: str, complaint: str, before: tuple[str, ...] = ()) -> None:
    host_before: tuple[Any, Any] = await picture(host)
    line = _the_line(await _run(host, *options, before=before))
    assert re.search(complaint, line), line
    assert await picture(host) == host_before
    for name in ("router.sock", "weave.sock"):
        assert not (host.run_path / name).exists()


@pytest.mark.daily
@pytest.mark.parametrize(
    ("options", "complaint"),
    [
        pytest.param(("--bogus",), "--bogus", id="unknown-option"),
        pytest.param(("--mtu", "many"), "--mtu.*many", id="mtu-no-number"),
        pytest.param(("--mtu", "100"), "--mtu.*576", id="mtu-too-small"),
        pytest.param(("--mtu", "65536"), "--mtu.*65535", id="mtu-too-large"),
        pytest.param(("--capture", "magic"), "--capture.*tap, packet", id="capture"),
        pytest.param(("--loops", "three"), "--loops", id="loops"),
        pytest.param(("--port", "0"), "--port", id="port"),
        pytest.param(("--weave-bridge", "a-name-longer-than-15"), "--weave-bridge", id="bridge"),
        pytest.param(("--host", "fe80::1"), "--host.*one link", id="host-link-local"),
        pytest.param(("--host", "10.99.0.77"), "--host.*10.99.0.77", id="host-not-local"),
        pytest.param(("--http-addr", "nowhere"), "--http-addr", id="http-addr"),
        pytest.param(("--control-socket", "/proc/version/x"), "--control-socket", id="socket"),
        pytest.param(("--log-level", "loud"), "--log-level", id="log-level"),
    ],
)
async def test_wrong_option(host: Host, options: tuple[str, ...], complaint: str) -> None:
    await _refused(host, *options, complaint=complaint)


@pytest.mark.daily
@pytest.mark.parametrize("option", [("--name", "ce:07:00:00:00:07"), ("--nickname", "nobody")])
async def test_no_entry_in_the_peers_file(host: Host, option: tuple[str, str]) -> None:
    argv = host.launch_argv()
    del argv[argv.index("--name") : argv.index("--name") + 2]
    host.launch_argv = lambda **_: argv  # type: ignore[method-assign]
    path = host.write_peers(peers_file([host]))
    await _refused(host, "--static", path, *option, complaint=f"no peer.*{option[1]}.*{option[0]}")


@pytest.mark.parametrize("capture", ["tap", "packet"])
async def test_missing_privilege(host: Host, capture: str) -> None:
    await _refused(
        host,
        "--capture",
        capture,
        complaint="permission denied.*root",
        before=_UNPRIVILEGED,
    )


@pytest.mark.daily
@pytest.mark.parametrize(
    ("existing", "capture", "complaint"),
    [
        pytest.param(
            "link add vethwe-bridge type veth peer name other",
            "tap",
            "vethwe-bridge.*veth.*--adopt",
            id="port-is-a-veth",
        ),
        pytest.param(
            "link add vethwe-bridge type bridge", "tap", "vethwe-bridge", id="port-is-a-bridge"
        ),
        pytest.param("link add vethwe-bridge type bridge", "packet", "vethwe-bridge", id="no-veth"),
        pytest.param(
            "tuntap add vethwe-bridge mode tap", "packet", "tun.*veth", id="port-is-a-tap"
        ),
        pytest.param(
            "tuntap add vethwe-bridge mode tun", "tap", "vethwe-bridge", id="port-is-a-tun"
        ),
        pytest.param(
            "tuntap add vethwe-bridge mode tap multi_queue",
            "tap",
            "vethwe-bridge.*delete",
            id="multi-queue-tap",
        ),
        pytest.param(
            "link add weave type veth peer name other", "tap", "weave.*bridge", id="no-bridge"
        ),
        pytest.param("link add datapath type bridge", "tap", "datapath.*reset", id="datapath"),
    ],
)
async def test_foreign_device(host: Host, existing: str, capture: str, complaint: str) -> None:
    host.ip(existing)
    await _refused(host, "--capture", capture, complaint=complaint)


async def test_port_of_another_bridge(host: Host) -> None:
    host.ip(
        "link add elsewhere type bridge",
        "tuntap add vethwe-bridge mode tap",
        "link set vethwe-bridge master elsewhere",
    )
    await _refused(host, complaint="on the bridge elsewhere.*delete vethwe-bridge")


@pytest.mark.parametrize("address", ["10.99.0.1", "0.0.0.0"], ids=["same-address", "any-address"])
async def test_port_in_use(host: Host, address: str) -> None:
    with host.call(lambda: socket.socket(socket.AF_INET, socket.SOCK_DGRAM)) as taken:
        taken.bind((address, PORT))
        await _refused(host, complaint=f"--port.*{PORT}.*in use")


@pytest.mark.daily
@pytest.mark.parametrize(
    ("text", "complaint"),
    [
        pytest.param(None, "--static.*No such file", id="missing"),
        pytest.param("[[peer]\n", r"--static.*not valid TOML.*line 1", id="no-toml"),
        pytest.param(
            '[[peer]]\nname = "h1"\naddress = "10.99.0.1"\n', r"peer]] 1: .*h1", id="bad-name"
        ),
        pytest.param(
            '[[peer]]\nname = "ce:01:00:00:00:01"\naddress = "host"\n',
            r"1: .*IP address",
            id="address",
        ),
        pytest.param(
            '[[peer]]\nname = "ce:01:00:00:00:01"\naddress = "10.99.0.1"\ncolour = "red"\n',
            r"colour.*peer",
            id="unknown-key",
        ),
    ],
)
async def test_peers_file(host: Host, text: str | None, complaint: str) -> None:
    path = host.write_peers(text or "")
    if text is None:
        (host.run_path / "peers.toml").unlink()
    await _refused(host, "--static", path, complaint=complaint)


async def test_unreadable_peers_file(host: Host) -> None:
    path = host.write_peers("")
    (host.run_path / "peers.toml").chmod(0)
    await _refused(host, "--static", path, complaint="--static.*not readable", before=_BLIND)


@pytest.mark.daily
async def test_second_router_on_one_host() -> None:
    """The second router is refused, whatever its options, and does not disturb the first."""
    async with Lab(2) as lab:
        await lab.start_weft()
        host = lab.hosts[0]
        one, other = lab.containers
        host.ip(f'link set {one.port} alias "{one.port} eth0"')  # as a node labels its ports
        before = await picture(host)
        directory = PurePath(host.control_socket).parent / "second"
        elsewhere = ("--control-socket", str(directory / "router.sock"), "--http-addr", "")
        elsewhere += ("--db-prefix", str(directory / "weft-"))
        async with Pinging(one, other) as ping:
            for options, complaint in (
                ((), r"already running \(pid \d+\); stop it with weft stop"),
                (elsewhere, f"--port.*{PORT}.*in use"),
                ((*elsewhere, "--port", "7000"), "vethwe-bridge.*another router"),
                ((*elsewhere, "--port", "7000", "--capture", "packet"), "vethwe-bridge.*tun"),
                (
                    (*elsewhere, "--port", "7000", "--weave-bridge", "second"),
                    "on the bridge weave.*delete vethwe-bridge",
                ),
            ):
                line = _the_line(await _run(host, *options))
                assert re.search(complaint, line), line
                assert await picture(host) == before
        assert ping.missing == []
        assert (await host.report())["Ready"]


async def test_router_alone(host: Host) -> None:
    """``weft router`` reports the same mistakes before it waits for control."""
    host.ip("link add datapath type bridge")
    before = await picture(host)
    for options, complaint in (
        (("--mtu", "many"), "--mtu"),
        (("--host", "10.99.0.77"), "--host"),
        ((), "datapath"),
    ):
        argv = [*weft_argv(), "router", "--control-socket", host.control_socket, *options]
        done = await host.run(*argv, check=False, env=weft_environment())
        assert complaint in _the_line(done)
        assert await picture(host) == before


async def test_command_line_without_a_node(host: Host) -> None:
    for command in ("status", "report"):
        argv = [*weft_argv(), command, "--http-addr", host.http_socket]
        done = await host.run(*argv, check=False, env=weft_environment())
        assert "weft launch" in _the_line(done)


async def test_a_clean_stop_leaves_no_socket(host: Host) -> None:
    with ExitStack() as stack:
        await host.start_weft(attach=False)
        assert host.weft is not None
        stack.callback(host.weft.close)
        assert await host.weft.stop() == 0
    # The lock's file stays, unlocked: removing it would let two launches hold two files.
    left = sorted(path.name for path in host.run_path.iterdir() if not path.is_dir())
    assert left == ["launch.lock", "notify.sock", "weft-data.db"]
    host.weft = None
