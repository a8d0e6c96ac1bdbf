"""Tests of forwarding queries to real servers on loopback that are down, slow, or forward back."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import anyio
import dns.flags
import dns.message
import dns.rcode
import pytest

from tests.nameserver.upstream import PORT, answer, is_silent, refuse, upstream
from tests.waiting import until
from weftnet.nameserver import resolvers
from weftnet.nameserver.clients import Clients
from weftnet.nameserver.forwarder import DnsForwarder
from weftnet.nameserver.resolvers import HostResolvers, Resolvers, parse

pytestmark = pytest.mark.anyio

ONE, TWO, THREE = (f"127.0.8.{number}" for number in (1, 2, 3))
CLIENT = "10.32.0.9"
OURS = "10.32.0.1"

Write = Callable[..., None]


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "resolv.conf"


def forwarder(file: Path, *servers: str, timeout_s: float = 4.0) -> DnsForwarder:
    file.write_text("".join(f"nameserver {server}\n" for server in servers))
    return DnsForwarder(HostResolvers(lambda: str(file)), OURS.__eq__, Clients(64), timeout_s, PORT)


async def ask(
    ours: DnsForwarder, name: str = "www.example.org.", client: str = CLIENT, *, tcp: bool = False
) -> dns.message.Message:
    query = dns.message.make_query(name, "A")
    found = dns.message.from_wire(await ours.forward(query.to_wire(), client, tcp=tcp))
    assert query.is_response(found)
    assert found.question == query.question
    return found


async def test_a_query_goes_to_the_first_server(file: Path) -> None:
    ours = forwarder(file, ONE, TWO)
    async with upstream(ONE) as one, upstream(TWO) as two:
        for tcp in (False, True):
            found = await ask(ours, tcp=tcp)
            assert found.answer[0][0].address == "192.0.2.7"
        assert (len(one.queries), len(two.queries)) == (2, 0)
        assert one.queries[0][:2] != one.queries[1][:2]


@pytest.mark.fake_clock
async def test_an_unresponsive_server_delays_only_one_query(file: Path) -> None:
    ours = forwarder(file, THREE, ONE, TWO)
    async with upstream(ONE, is_silent) as one, upstream(TWO) as two:
        for _ in range(3):
            with anyio.fail_after(2):
                assert (await ask(ours)).answer
        assert (len(one.queries), len(two.queries)) == (1, 3)


async def test_an_error_response_falls_through_to_the_next_server(file: Path) -> None:
    async def refuses(query: bytes) -> bytes | None:
        return refuse(query)

    async with upstream(ONE, refuses), upstream(TWO):
        ours = forwarder(file, ONE, TWO)
        assert (await ask(ours)).answer
        assert (await ask(ours, tcp=True)).answer
        ours = forwarder(file, ONE)
        assert (await ask(ours)).rcode() == dns.rcode.SERVFAIL


@pytest.mark.fake_clock
async def test_no_response_means_servfail_in_time(file: Path) -> None:
    async with upstream(ONE, is_silent):
        for servers, tcp in (((ONE,), False), ((ONE,), True), ((TWO,), False), ((OURS,), False)):
            ours = forwarder(file, *servers, timeout_s=0.6)
            with anyio.fail_after(1.5):
                assert (await ask(ours, tcp=tcp)).rcode() == dns.rcode.SERVFAIL
            assert ours.unanswered == 1


@pytest.mark.fake_clock
@pytest.mark.parametrize("tcp", [False, True])
async def test_a_response_counts_until_the_timeout_even_after_repetitions(file, tcp):
    async def slow(query):
        await anyio.sleep(2.2)
        return answer(query)

    ours = forwarder(file, ONE, timeout_s=10)
    async with upstream(ONE, slow):
        assert (await ask(ours, tcp=tcp)).answer


@pytest.mark.fake_clock
async def test_a_client_with_many_waiting_queries_leaves_sockets_for_others(file):
    async def dead_domain(query):
        return None if b"dead" in query else answer(query)

    ours = forwarder(file, ONE, timeout_s=1.0)
    async with upstream(ONE, dead_domain):
        before = open_files()
        ended = []

        async def one(number):
            ended.append(await ask(ours, f"n{number}.dead.test."))

        async with anyio.create_task_group() as tasks:
            for number in range(100):
                tasks.start_soon(one, number)
            await anyio.wait_all_tasks_blocked()
            assert len(ended) == 92  # 64 files, a quarter for DNS, half of that for one client
            assert open_files() <= before + 8
            assert (await ask(ours, client="10.32.0.10")).answer
            (warning,) = ours._clients.warnings()
            assert (warning.code, warning.subject) == ("dns-client-limited", CLIENT)
        await until(lambda: open_files() <= before, "the sockets to be closed")
        assert (await ask(ours)).answer


async def test_a_truncated_response_is_relayed_unchanged(file: Path) -> None:
    async def long(query: bytes) -> bytes | None:
        made = dns.message.from_wire(answer(query))
        made.flags |= dns.flags.TC
        return made.to_wire()

    ours = forwarder(file, ONE)
    async with upstream(ONE, long):
        assert (await ask(ours)).flags & dns.flags.TC


async def test_a_spoofed_response_is_ignored(file: Path) -> None:
    async def forges(query: bytes) -> bytes | None:
        return bytes((query[0] ^ 1,)) + answer(query)[1:]

    ours = forwarder(file, ONE, timeout_s=0.3)
    async with upstream(ONE, forges):
        assert (await ask(ours)).rcode() == dns.rcode.SERVFAIL


async def test_a_forwarding_loop_is_detected(file: Path) -> None:
    """The host's resolver has us as its server; with another one, everything still works."""

    async def asks_us(query: bytes) -> bytes | None:
        return await ours.forward(query, OURS)

    ours = forwarder(file, ONE, TWO)
    async with upstream(ONE, asks_us) as one, upstream(TWO) as two:
        with anyio.fail_after(3):
            assert (await ask(ours)).answer
        assert ours.loops.looping() == [ONE]
        before = len(one.queries)
        assert before <= 4
        assert (await ask(ours, "other.example.org.")).answer
        assert len(one.queries) == before + 1, "the query comes back once, and ends there"
        assert len(two.queries) >= 2


@pytest.mark.parametrize("servers", [(ONE,), (ONE, TWO)], ids=["alone", "first"])
async def test_a_loop_in_one_zone_leaves_the_resolver_in_use_for_other_names(file, servers):
    async def asks_us_for_one_zone(query):
        if b"\4zone" in query:
            return await ours.forward(query, OURS)
        return answer(query, "192.0.2.1")

    async def fails(query):
        return refuse(query)

    ours = forwarder(file, *servers)
    async with upstream(ONE, asks_us_for_one_zone) as one, upstream(TWO, fails):
        assert (await ask(ours, "a.zone.test.")).rcode() == dns.rcode.SERVFAIL
        assert ours.loops.looping() == [ONE]
        assert (await ask(ours)).answer[0][0].address == "192.0.2.1"
        before = len(one.queries)
        assert (await ask(ours, "b.zone.test.")).rcode() == dns.rcode.SERVFAIL
        assert len(one.queries) == before + 1


async def test_equal_queries_of_two_programs_are_not_a_loop(file: Path) -> None:
    async def slow(query: bytes) -> bytes | None:
        await anyio.sleep(0.1)
        return answer(query)

    ours = forwarder(file, ONE)
    async with upstream(ONE, slow):
        found: list[dns.message.Message] = []

        async def one() -> None:
            found.append(await ask(ours, client=OURS))

        async with anyio.create_task_group() as tasks:
            for _ in range(5):
                tasks.start_soon(one)
        assert all(each.answer for each in found)
        assert ours.loops.looping() == []


async def test_a_changed_resolver_file_is_reloaded(
    file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(resolvers, "CHECK_INTERVAL_S", 0.0)
    ours = forwarder(file, ONE)
    for content, servers in (
        (f"nameserver {ONE}\n".encode(), [ONE]),
        (f"nameserver {TWO}\nnameserver {OURS}\n".encode(), [TWO]),
        (None, [TWO]),  # an editor may be at work
        (f"nameserver {THREE}\r\n".encode("utf-8-sig"), [THREE]),
    ):
        replace(file, content)
        assert ours.servers() == servers


def open_files():
    return len(list(Path("/proc/self/fd").iterdir()))


def replace(file: Path, content: bytes | None) -> None:
    if content is None:
        file.unlink()
    else:
        file.write_bytes(content)


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("", Resolvers(("127.0.0.1",))),
        (
            "# x\nnameserver ::1\nnameserver fe80::1%eth0\nnameserver x\nnameserver ::1\n",
            Resolvers(("::1", "fe80::1%eth0")),
        ),
        ("search a.example\tb.example", Resolvers(("127.0.0.1",), ("a.example", "b.example"))),
        ("search .", Resolvers(("127.0.0.1",))),
        ("search a.example .", Resolvers(("127.0.0.1",), ("a.example",))),
        ("domain a.example", Resolvers(("127.0.0.1",), ("a.example",))),
    ],
)
def test_resolver_files(text: str, found: Resolvers) -> None:
    assert parse(text.encode()) == found
