"""Tests of the HTTP routes for DNS names, and of the status pages that list names.

Where Weave Net has the same route, its recorded responses are the reference.
"""

from __future__ import annotations

import json
import tempfile
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import anyio
import dns.message
import dns.query
import httpx

from tests.api.views import US, decoded, node, sample, samples
from tests.containers.runtimes.fake_docker import docker_at
from tests.host.netns_host import in_netns
from tests.waiting import until
from weftnet.api import names as pages
from weftnet.api.app import Services, build_app
from weftnet.api.views import metrics, report, status
from weftnet.api.views.printable import json_text
from weftnet.api.views.report import build
from weftnet.base.address_plan import IPV4_ONLY
from weftnet.containers.liveness.service import ContainerLiveness
from weftnet.contract.networks import NetworkEndpoint
from weftnet.control.names import watch_unmanaged
from weftnet.host.files import HostFiles
from weftnet.mesh.newcomers import never_recursive
from weftnet.mesh.node import MeshNode
from weftnet.mesh.options import MeshOptions
from weftnet.nameserver.domain import Domain
from weftnet.nameserver.local import AttachedContainer, Idents
from weftnet.nameserver.registry import OwnedNames, Row
from weftnet.nameserver.scopes import Scopes
from weftnet.nameserver.server import Address
from weftnet.nameserver.service import NameService, NameSettings
from weftnet.nameserver.store import NameStore
from weftnet.options.node import NameOptions
from weftnet.state.store import StateStore

#: The rows of the vectors that are about names, in the order in which they were made at host 1.
_ROWS = [
    each
    for each in samples()
    if each["path"].startswith(("/name", "/domain", "/dns-address", "/status/dns"))
    and each["host"] == "host1"
]


class Containers:
    """A host whose containers are what a test says."""

    def __init__(self) -> None:
        self.there: dict[str, AttachedContainer] = {}
        self.running: set[str] = set()
        self.named: dict[str, tuple[str, ...]] = {}

    def attached(self, idents: Idents) -> dict[str, AttachedContainer]:
        return {key: one for key, one in self.there.items() if idents is None or key in idents}

    def names_of(self, ident: str) -> Iterable[str]:
        return self.named.get(ident, ())

    def endpoints(self, *_: object) -> list[NetworkEndpoint]:
        return []

    def announce(self, *_: object) -> dict[tuple[str, int], str]:
        return {}

    def runs(self, ident: str) -> bool | None:
        return ident in self.running


class Api:
    """A names' service that runs, and a client of the API in front of it."""

    def __init__(
        self, names: NameService, containers: Containers, client: httpx.AsyncClient
    ) -> None:
        self.names = names
        self.containers = containers
        self.client = client

    def rows(self) -> list[str]:
        """Return the page with all names, without the peer."""
        text = status.dns(build(node(names=self.names.view()))) or ""
        return [" ".join(line.split()[:-1]) for line in text.splitlines()]


@asynccontextmanager
async def served(
    directory: Path | None = None, listen: tuple[Address, ...] = (("127.0.0.1", 53),)
) -> AsyncIterator[Api]:
    """Run the service; ``directory`` is that of a former run, whose state it continues."""
    if directory is None:
        with tempfile.TemporaryDirectory() as fresh:
            async with served(Path(fresh), listen) as api:
                yield api
        return
    mesh = MeshNode(MeshOptions(US, "host1", 1), is_recursive=never_recursive)
    containers = Containers()
    resolvers = directory / "resolv.conf"
    wanted = NameSettings(
        NameOptions(resolv_conf=str(resolvers)), Domain(), listen, ("weave", "docker0"), 4.0
    )
    resolvers.write_text("nameserver 127.0.0.2\n")
    with StateStore.open(f"{directory}/") as state:
        names = NameService(
            wanted,
            mesh,
            NameStore(state),
            containers,
            Scopes(None, IPV4_ONLY, lambda _: []),
            HostFiles(),
        )

        async def observe(_: int) -> Any:
            return node(names=names.view())

        app = build_app(observe, Services(names=names))
        transport = httpx.ASGITransport(app)
        async with anyio.create_task_group() as tasks:
            await tasks.start(names.run)
            names.end_learning()
            async with httpx.AsyncClient(
                transport=transport, base_url="http://127.0.0.1"
            ) as client:
                yield Api(names, containers, client)
            tasks.cancel_scope.cancel()


@in_netns
async def test_ipv6_entries_are_listed_only_on_request() -> None:
    async with served() as api:
        for address, code in (("FD00::07", 204), ("10.32.0.7", 204), ("::1", 400)):
            response = await api.client.put(f"/name/c/{address}", data={"fqdn": "web"})
            assert response.status_code == code
        for query, found in (("", ["10.32.0.7"]), ("?family=ipv6", ["fd00::7"])):
            response = await api.client.get(f"/name{query}", headers={"Accept": "application/json"})
            assert [each["Addr"] for each in response.json()] == found
        assert api.rows() == ["web 10.32.0.7 c", "web fd00::7 c"]
        await api.client.delete("/name/c/fd00:0::7")
        assert api.rows() == ["web 10.32.0.7 c"]


@in_netns
async def test_responses_of_the_vectors() -> None:
    form = {"Content-Type": "application/x-www-form-urlencoded"}
    async with served() as api:
        api.containers.running.add("c1")
        for each in _ROWS:
            headers = dict(header.split(": ", 1) for header in each["request_headers"])
            answer = await api.client.request(
                *(each["method"], each["path"]),
                content=each["form_body"],
                headers={"Accept": "*/*"} | form | headers,
            )
            assert (answer.status_code, answer.text) == (each["status"], each["body"]), each["path"]
            assert answer.headers.get("content-type") == each["content_type"]
    assert len(_ROWS) > 15


@in_netns
async def test_status_texts_match_the_vectors() -> None:
    async with served() as api:
        view = node(names=api.names.view())
        theirs = sample("/status")["body"]
        ours = status.summary(build(view))
        assert theirs[theirs.index("        Service: dns") :] in ours
        assert ours.endswith("        Address: 127.0.0.1:53\n")
        wanted = json.loads(sample("/report", accept="application/json")["body"])["DNS"]
        assert json.loads(json_text(build(view)))["DNS"] == wanted
        await api.names.local.add("weave:extern", "web", 0x0A200001)
        view = node(names=api.names.view())
        (found,) = decoded(view)["DNS"]["Entries"]
        assert found["Origin"] == str(US)
        assert b"weave_dns_entries 1\n" in metrics.exposition(build(view))
        assert report.summary(build(view))["DNS"]["Entries"] == 1


@in_netns
async def test_a_name_beyond_the_limit_is_refused() -> None:
    with patch("weftnet.nameserver.table.ORIGIN_MAX", 2):
        async with served() as api:
            await _fill_the_table(api)


async def _fill_the_table(api: Api) -> None:
    api.containers.there["c"] = AttachedContainer(frozenset({1}), is_connected=True)
    put = partial(api.client.put, "/name/weave:extern/192.0.2.7")
    for name in ("one", "two", "two"):
        assert (await put(content=f"fqdn={name}")).status_code == 204
    for refused in (
        await put(content="fqdn=three"),
        await api.client.put("/name/c", content="fqdn=three"),
    ):
        assert refused.status_code == 400
        assert "this host has 2, and the limit is 2" in refused.text
    await api.client.delete("/name/weave:extern?fqdn=ONE")
    assert (await api.client.put("/name/c", content="fqdn=web")).status_code == 204
    assert api.rows() == ["two 192.0.2.7 weave:extern", "web 0.0.0.1 c"]
    await api.client.delete("/name/weave:extern")
    assert api.rows() == ["web 0.0.0.1 c"]


@in_netns
async def test_an_external_name_is_stored_apart_from_all_others() -> None:
    rows = {Row(f"old{number}.weave.local.", 7) for number in range(50)}
    with tempfile.TemporaryDirectory() as directory:
        with StateStore.open(f"{directory}/") as state:  # as 0.6.0 stores them
            await NameStore(state).save({"weave:extern": OwnedNames(rows)})
        async with served(Path(directory)) as api:
            with patch.object(NameStore, "save", autospec=True, side_effect=NameStore.save) as save:
                await api.client.put("/name/weave:extern/192.0.2.7", content="fqdn=new")
            written = (owned for call in save.call_args_list for owned in call.args[1].values())
            assert [len(owned.rows) for owned in written] == [1]
            await api.client.delete("/name/weave:extern?fqdn=old0")
        async with served(Path(directory)) as api:
            assert len(api.rows()) == 50
            assert "old0 0.0.0.7 weave:extern" not in api.rows()


@in_netns
async def test_the_names_of_a_container() -> None:
    with tempfile.TemporaryDirectory() as directory:
        await _name_containers(Path(directory))


async def _name_containers(directory: Path) -> None:
    async with served(directory) as api:
        api.containers.there["c"] = AttachedContainer(frozenset({1, 2}), is_connected=True)
        api.containers.named["c"] = ("web",)
        api.names.containers_changed(None)
        await until(lambda: api.rows() == ["web 0.0.0.1 c", "web 0.0.0.2 c"], "names")
        body = "fqdn=shop&fqdn=web"
        assert (await api.client.put("/name/c", content=body)).status_code == 204
        assert len(api.rows()) == 4
        api.containers.there["c"] = AttachedContainer(frozenset({1, 2}), frozenset({1, 2}))
        api.names.containers_changed(None)
        await until(lambda: api.rows() == [], "names")
        api.containers.there["c"] = AttachedContainer(
            frozenset({1}), is_connected=True
        )  # it is back
        api.names.containers_changed(None)
        await until(lambda: api.rows() == ["shop 0.0.0.1 c", "web 0.0.0.1 c"], "names")
        api.containers.there["quiet"] = AttachedContainer(frozenset({3}), is_connected=True)
        assert (await api.client.put("/name/quiet")).status_code == 204
        api.containers.named["quiet"] = ("quiet",)
        api.names.containers_changed(None)
        await anyio.sleep(0.3)
        assert len(api.rows()) == 2
    async with served(directory) as again:  # the container has ended meanwhile
        assert again.rows() == []


@in_netns
async def test_names_of_containers_that_others_attach() -> None:
    with tempfile.TemporaryDirectory() as directory:
        async with served(Path(directory)) as api:
            api.containers.running.add("docker")
            for ident in ("docker", "dead"):
                path = f"/name/{ident}/10.32.0.9?fqdn={ident}&check-alive=true"
                assert (await api.client.put(path)).status_code == 204
            assert api.rows() == ["docker 10.32.0.9 docker"]
        async with served(Path(directory)) as again:
            assert again.rows() == ["docker 10.32.0.9 docker"]


@in_netns
async def test_a_node_without_an_address_says_what_to_do() -> None:
    remedy = "none; run 'weft expose --outbound-only'\n"
    async with served(listen=()) as api:
        for path in ("/dns-address", "/dns-address-port", "/dns-args"):
            answer = await api.client.get(path)
            assert (answer.status_code, answer.text) == (503, remedy)
        assert f"Address: {remedy}" in status.summary(build(node(names=api.names.view())))


@in_netns
async def test_a_port_in_use_is_a_warning_until_it_is_free() -> None:
    async with served() as first:
        answer = await first.client.get("/dns-args")
        assert answer.text == "--dns=127.0.0.1 --dns-search=weave.local."
        assert first.names.cni_settings() == {
            "nameservers": ["127.0.0.1"],
            "search": ["weave.local."],
        }
        async with served() as second:
            (warning,) = map(str, second.names.view().warnings)
            assert warning.startswith("cannot listen for DNS on 127.0.0.1:53: address already in")
            assert "; stop the other DNS server there" in warning
            assert second.names.resolvers() == []
            for path in ("/dns-address", "/dns-address-port", "/dns-args"):
                answer = await second.client.get(path)
                assert (answer.status_code, answer.text) == (503, f"none; {warning}\n")
            assert f"Address: none; {warning}\n" in status.summary(
                build(node(names=second.names.view()))
            )


def test_a_node_without_dns_has_no_dns_endpoints() -> None:
    assert status.dns(build(node())) is None
    assert status.dns_entries(build(node())) is None
    assert "DNS" not in decoded(node())
    assert pages.routes(None) == []


@in_netns
async def test_the_reverse_name_is_the_own_name_of_a_container() -> None:
    async def reverse() -> str:
        query = dns.message.make_query("1.0.0.0.in-addr.arpa", "PTR")
        response = await anyio.to_thread.run_sync(dns.query.udp, query, "127.0.0.1", 20)
        return str(response.answer[0][0])

    with tempfile.TemporaryDirectory() as directory:
        async with served(Path(directory)) as api:
            api.containers.there["c"] = AttachedContainer(frozenset({1}), is_connected=True)
            await api.client.put("/name/c", content="fqdn=db1&fqdn=alias")
            await api.client.put("/name/c/0.0.0.1?fqdn=aaa")
            await api.client.put("/name/weave:extern/0.0.0.1?fqdn=a")
            assert len(api.rows()) == 4
            assert await reverse() == "db1.weave.local."
            await api.client.put("/name/c", content="fqdn=renamed")
            assert await reverse() == "renamed.weave.local."
        with StateStore.open(f"{directory}/") as state:
            assert NameStore(state).load()["c"].primary == "renamed.weave.local."


@in_netns
async def test_names_of_unmanaged_containers_end_with_them() -> None:
    with tempfile.TemporaryDirectory() as directory:
        await _end_unmanaged(Path(directory, "docker.sock"))


async def _end_unmanaged(socket: Path) -> None:
    runs, gone = "1" * 64, "2" * 64
    async with served() as api:
        watches = watch_unmanaged(api.names.local, ContainerLiveness(), [socket])
        for name, ident in (("runs", runs), ("gone", gone), ("other", "by-hand")):
            await api.client.put(f"/name/{ident}/10.32.0.7", data={"fqdn": name})
        await watches.check()
        assert len(api.rows()) == 3, "no runtime has responded"
        with docker_at(socket, {runs: {"State": {"Pid": 7}}}):
            await watches.check()
        assert {row.split()[0] for row in api.rows()} == {"runs", "other"}
        assert gone not in watches
