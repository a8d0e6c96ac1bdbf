"""Tests of watching a cluster's denials across a relay, by HTTP, by command and in the web UI."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import anyio
import anyio.to_thread
import httpx
import pytest
from anyio.abc import Process
from anyio.streams.buffered import BufferedByteReceiveStream

from tests.api.served import ask
from tests.http_clients import async_unix_transport
from tests.policy.watch.nodes import Nodes, three_nodes
from tests.policy.watch.samples import CLOSED, DB, SCANNER, WEB, denial, packet
from tests.ui.browser import browser, missing
from tests.waiting import until
from weftnet.api import policy as routes
from weftnet.kube_api.nodes import DENIALS_KEY
from weftnet.kube_pod.uninstall import remove_annotations
from weftnet.lab.host import weft_argv
from weftnet.policy.watch import service
from weftnet.policy.watch.collector import Collector

pytestmark = [pytest.mark.anyio, pytest.mark.slow]

CLUSTER, TOKEN = "/policy/denied/cluster", "/policy/denied/token"
OLD = "no denials from n2: Weave Net or no network policy runs there"


@pytest.fixture
def anyio_backend() -> str:
    """Run on one event loop; these tests wait for real timers and processes."""
    return "asyncio"


def _client(nodes: Nodes, address: str = "") -> httpx.AsyncClient:
    if address:
        return httpx.AsyncClient(base_url=f"http://{address}", trust_env=False, verify=False)
    transport = async_unix_transport(Path(nodes.unix))
    return httpx.AsyncClient(transport=transport, base_url="http://weft")


@asynccontextmanager
async def _watch(address: str, *options: str) -> AsyncIterator[Process]:
    argv = [*weft_argv(), "policy", "watch", "--http-addr", address, *options]
    async with await anyio.open_process(argv) as process:
        try:
            yield process
        finally:
            process.kill()


async def _line(process: Process, *, errors: bool = False) -> str:
    stream = process.stderr if errors else process.stdout
    assert stream is not None
    with anyio.fail_after(30):
        return (await BufferedByteReceiveStream(stream).receive_until(b"\n", 9999)).decode()


async def test_denials_travel_only_while_somebody_watches(monkeypatch: pytest.MonkeyPatch) -> None:
    received: list[bytes] = []
    receive = Collector.receive
    monkeypatch.setattr(service, "_LINGER_S", 0.5)
    monkeypatch.setattr(
        Collector, "receive", lambda self, data: (received.append(data), receive(self, data))[1]
    )
    async with three_nodes() as nodes:
        nodes.third.own.add([packet()])
        await anyio.sleep(0.3)
        assert not received
        await until(lambda: nodes.first.cluster.recent().denials)
        found = await nodes.first.cluster.after("of-another-process")
        assert [(each.node, each.source) for each in found.denials] == [("n3", "shop/web")]
        assert (found.nodes, found.gaps()) == (3, [OLD])
        await anyio.sleep(0.7)
        received.clear()
        await anyio.sleep(1.2)
        assert not received


async def test_the_key_is_restored_and_uninstall_removes_it() -> None:
    async with three_nodes() as nodes:

        def key() -> str | None:
            found: dict[str, str] = nodes.api.nodes["n1"]["metadata"]["annotations"]
            return found.get(DENIALS_KEY)

        before = key()
        patches = nodes.api.requests.count(("PATCH", "/api/v1/nodes/n1/status"))
        await remove_annotations(nodes.first.cluster._nodes._api, "n1")
        await until(lambda: key() == before)
        assert nodes.api.requests.count(("PATCH", "/api/v1/nodes/n1/status")) == patches + 2


async def test_the_command_shows_other_nodes_and_filters() -> None:
    async with three_nodes() as nodes:
        nodes.first.own.add([packet(port=1)])
        nodes.third.own.add([packet(SCANNER, 2, "audit ingress x")])
        async with _watch(nodes.unix, "-n", "lab") as process:
            assert (await _line(process)).partition(" ")[2] == (
                f"TCP 2 lab/scan ({SCANNER}) → shop/db ({DB}): "
                f"ingress would be denied; {CLOSED} [n3]"
            )
            assert await _line(process, errors=True) == f"weft: {OLD}"
        async with _watch(nodes.unix, "--json", "--pod", "lab/s*") as process:
            found = json.loads(await _line(process))
            assert (found["Node"], found["Audited"], found["Port"]) == ("n3", True, 2)
        released = f"TCP 1 shop/web ({WEB}) → shop/db ({DB}): ingress denied; {CLOSED}"
        async with _watch(nodes.unix, "--local") as process:
            assert (await _line(process)).partition(" ")[2] == released
        async with _watch(nodes.tcp) as process:
            assert "needs the node's Unix socket" in await _line(process, errors=True)


@pytest.mark.parametrize(
    ("namespace", "pod", "expected"),
    [("", "", True), ("shop", "", True), ("", "scan", True), ("l*", "sc?n", True),
     ("sho", "", False), ("shop", "scan", False)],
)  # fmt: skip
def test_a_filter_matches_either_end(namespace: str, pod: str, expected: bool) -> None:
    assert denial("lab/scan").involves(namespace, pod) is expected


async def test_over_tcp_even_root_needs_a_token(monkeypatch: pytest.MonkeyPatch) -> None:
    async with three_nodes() as nodes, _client(nodes) as unix, _client(nodes, nodes.tcp) as tcp:
        nodes.first.own.add([packet()])
        token = (await unix.post(TOKEN)).json()["Token"]
        monkeypatch.setattr(routes, "TOKEN_S", -1)
        expired, foreign = nodes.first.token(), nodes.third.token()
        extended = f"9{token}"
        for bad in (b"", b"\xff.", *(each.encode() for each in (expired, foreign, extended))):
            headers = {b"Authorization": (b"Bearer " + bad).strip()}
            for path in ("/policy/denied", CLUSTER):
                assert (await tcp.get(path, headers=headers)).status_code == 403
            page = (await tcp.get("/ui", headers=headers)).text
            assert "weft ui --denials" in page
            assert "shop/" not in page
        good = {"Authorization": f"Bearer {token}"}
        assert (await tcp.get(CLUSTER, headers=good)).json()["Denials"][0]["Node"] == "n1"
        shown = await tcp.get("/ui", headers=good)
        assert "shop/web" in shown.text
        assert shown.headers["cache-control"] == "no-store"
        assert "shop/" not in (await tcp.get("/ui/picture.svg")).text
        assert (await tcp.post(TOKEN, headers=good)).status_code == 403
        for address in (nodes.status, nodes.metrics):
            async with _client(nodes, address) as other:
                for path in ("/policy/denied", CLUSTER, "/ui"):
                    assert (await other.get(path, headers=good)).status_code == 404


@pytest.mark.root
async def test_other_users_of_the_host_see_no_denials() -> None:
    requests = ["GET /policy/denied", f"GET {CLUSTER}", f"POST {TOKEN}"]
    async with three_nodes() as nodes:
        nodes.first.own.add([packet()])
        await anyio.Path(nodes.unix).parent.chmod(0o755)
        await anyio.Path(nodes.unix).chmod(0o666)
        for where in (nodes.tcp, nodes.unix):
            assert await anyio.to_thread.run_sync(ask, where, 65534, 65534, requests) == {"403"}


@pytest.mark.skipif(bool(missing()), reason=f"needs the Debian packages {missing()}")
@pytest.mark.timeout(240)
async def test_the_link_opens_the_denials_in_a_browser(tmp_path: Path) -> None:
    too_wide = """return [...document.querySelectorAll("html, #denials .table")].filter(
      (each) => each.scrollWidth > each.clientWidth).map((each) => each.tagName)"""

    def browse(link: str) -> None:
        with browser(tmp_path) as window:
            window.resize(1360, 1100)
            window.open(link.partition("#")[0])
            window.until_text("#denials", "weft ui --denials")
            window.open(link)
            window.until_text("#denials", "would be denied")
            assert "token" not in window.run("return location.href")
            assert OLD[1:] in window.text("#denials")
            assert "<b>bold</b>" in window.text("#denials")
            for width in (1280, 390):
                window.resize(width, 600)
                assert window.run(too_wide) == []
            window.type("/", *"lab/ ", "Enter")
            window.until_text("#denials h2", "on 2 nodes (1 of 4)")
            assert window.text("#matches") == "1 match"
            window.until("return location.hash === '#denials' && scrollY > 0")
            window.type("Escape")
            window.until_text("#denials h2", "on 2 nodes (4)")
            assert not window.complaints()

    async with three_nodes() as nodes:
        nodes.first.own.add([packet(), packet(prefix="egress <b>bold</b>"), packet("192.0.2.9")])
        nodes.third.own.add([packet(SCANNER, 5432, "audit ingress x")])
        argv = [*weft_argv(), "ui", "--denials", "--http-addr", f"{nodes.unix},{nodes.tcp}"]
        link = (await anyio.run_process(argv)).stdout.decode().strip()
        await anyio.to_thread.run_sync(browse, link)
