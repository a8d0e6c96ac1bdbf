"""Tests of the IPAM service on a real state file: allocations last, failures change nothing."""

from __future__ import annotations

import random
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from ipaddress import IPv4Address, IPv4Interface, IPv4Network
from pathlib import Path

import anyio
import anyio.lowlevel
import pytest

from weftnet.base.errors import (
    AllocationError,
    ClaimConflictError,
    ConfigError,
    NoAddressError,
    NotHeldError,
    NotStoredError,
    OutOfBoundsError,
    RequestCancelledError,
)
from weftnet.base.names import PeerName
from weftnet.ipam import service as ipam_service
from weftnet.ipam.address import Cidr
from weftnet.ipam.database import IpamStore
from weftnet.ipam.service import IDENT_LEN_MAX, IpamService
from weftnet.ipam.settings import parse_ipam
from weftnet.ipam.store import Allocation, IpamChange
from weftnet.state.store import StateStore

pytestmark = pytest.mark.anyio

NAME = PeerName.parse("ce:01:00:00:00:01")


@asynccontextmanager
async def serving(
    directory: Path,
    universe: str = "10.32.0.0/16",
    init: str = f"seed={NAME}",
    name: PeerName = NAME,
    in_use: tuple[Allocation, ...] = (),
    disk_error: Callable[[], str | None] = lambda: None,
) -> AsyncIterator[tuple[IpamService, StateStore]]:
    settings = parse_ipam(universe, "", init)
    assert settings is not None
    with StateStore.open(f"{directory}/weft-") as state:
        service = IpamService(
            settings.options(name, "host1", 1),
            IpamStore(state),
            in_use,
            disk_error=disk_error,
            rng=random.Random(1),
        )
        async with anyio.create_task_group() as tasks:
            await tasks.start(service.run)
            yield service, state
            tasks.cancel_scope.cancel()


def held(service: IpamService) -> dict[str, list[str]]:
    return {ident: [str(cidr) for cidr in cidrs] for ident, cidrs in service.owned()}


async def test_allocations_survive_a_restart(tmp_path: Path) -> None:
    async with serving(tmp_path) as (service, _):
        first = await service.allocate("c1")
        assert await service.allocate("c1") == first
        second = await service.allocate("c2", IPv4Network("10.32.7.0/24"), is_container=True)
        await service.claim("c3", IPv4Interface("192.168.9.9/24"))
        before = held(service)
    assert (str(first), str(second)) == ("10.32.0.1/16", "10.32.7.1/24")
    async with serving(tmp_path) as (service, _):
        assert held(service) == before
        assert await service.allocate("c1") == first
        assert await service.lookup("c1") == [first]
        await service.delete("c1")
        with pytest.raises(NotHeldError, match="Delete: no addresses for c1"):
            await service.delete("c1")
        with pytest.raises(ClaimConflictError):
            await service.claim("c9", IPv4Interface("10.32.7.1/16"))
    async with serving(tmp_path) as (service, _):
        assert "c1" not in held(service)


async def test_concurrent_requests_share_commits(tmp_path: Path) -> None:
    async with serving(tmp_path) as (service, state):
        before = service.commits
        found: list[IPv4Interface] = []

        async def ask(number: int) -> None:
            found.append(await service.allocate(f"c{number}"))

        async with anyio.create_task_group() as tasks:
            for number in range(200):
                tasks.start_soon(ask, number)
        assert len(set(found)) == 200
        assert service.commits - before <= 20
        assert state.rows("SELECT count(*) FROM ipam_owned") == [(200,)]


async def test_a_cancelled_request_allocates_nothing(tmp_path: Path) -> None:
    async with serving(tmp_path, init="observer") as (service, _):
        for _ in range(3):
            with anyio.move_on_after(0.02):
                await service.allocate("c1")
        with anyio.move_on_after(0.02):
            await service.claim("c2", IPv4Interface("10.32.0.9/16"))
        assert service.view().status.pending_allocates == ()
        assert service.view().status.pending_claims == ()
        assert held(service) == {}


async def test_a_request_cancelled_as_it_completes_gets_its_address(tmp_path: Path) -> None:
    """Otherwise the caller could not release the address."""
    async with serving(tmp_path) as (service, _):
        scopes: list[anyio.CancelScope] = []
        publish = service._publish

        def leave_and_publish() -> None:
            for scope in scopes:
                scope.cancel()
            publish()

        service._publish = leave_and_publish  # type: ignore[method-assign]
        got: list[IPv4Interface] = []
        went_on = False
        with anyio.CancelScope() as scope:
            scopes.append(scope)
            got.append(await service.allocate("c1"))
            await anyio.lowlevel.checkpoint()
            went_on = True
        assert not went_on, "it is cancelled all the same"
        assert held(service) == {"c1": [str(each) for each in got]}


async def test_requests_time_out(tmp_path: Path) -> None:
    async with serving(tmp_path, init="observer") as (service, _):
        with pytest.raises(NoAddressError):
            await service.allocate("c1", timeout_s=0.02)
        with pytest.raises(NoAddressError):
            await service.prime(0.02)
        assert held(service) == {}


async def test_a_full_disk_is_reported_and_the_service_continues(tmp_path: Path) -> None:
    async with serving(tmp_path) as (service, state):
        first = await service.allocate("c1")
        with state.change() as connection:
            (pages,) = connection.execute("PRAGMA page_count").fetchone()
            connection.execute(f"PRAGMA max_page_count = {pages}")
        long = "x" * (IDENT_LEN_MAX - 4)
        reasons = []
        for number in range(40):
            try:
                await service.allocate(f"{long}{number}")
            except NotStoredError as err:
                reasons.append(str(err))
        failed = len(reasons)
        assert failed
        assert all("disk is full" in reason for reason in reasons)
        assert "disk is full" in (state.problem() or "")
        assert service.failures == failed
        assert await service.lookup("c1") == [first]
        assert await service.allocate("c1") == first
        given = held(service)
        assert len(given) == 1 + 40 - failed
        assert {row[0] for row in state.rows("SELECT ident FROM ipam_owned")} == set(given)
        with state.change() as connection:
            connection.execute("PRAGMA max_page_count = 100000")
        await service.allocate(f"{long}z")
        assert state.problem() is None
        promised = held(service)
    async with serving(tmp_path) as (service, _):
        assert held(service) == promised


async def test_requests_fail_when_the_disk_hangs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ipam_service, "EXPLAIN_AFTER_S", 0.02)
    answers, commit = threading.Event(), IpamStore.commit

    def hang(store: IpamStore, change: IpamChange) -> None:
        answers.wait(30)
        commit(store, change)

    def trouble() -> str | None:
        return None if answers.is_set() else "the disk does not answer"

    async with serving(tmp_path, disk_error=trouble) as (service, state):
        monkeypatch.setattr(IpamStore, "commit", hang)
        try:
            for _ in range(2):
                with pytest.raises(NotStoredError, match="the disk does not answer"):
                    await service.allocate("c1")
        finally:
            answers.set()
        # what the disk took after all is given back
        await service.allocate("c2")
        assert list(held(service)) == ["c2"]
        assert state.rows("SELECT ident FROM ipam_owned") == [("c2",)]


@pytest.mark.parametrize(
    ("universe", "name"), [("10.40.0.0/16", NAME), ("10.32.0.0/16", PeerName(b"\xce" * 6))]
)
async def test_another_range_or_name_begins_afresh(
    tmp_path: Path, universe: str, name: PeerName, caplog: pytest.LogCaptureFixture
) -> None:
    async with serving(tmp_path) as (service, _):
        await service.allocate("c1")
    caplog.clear()
    caplog.set_level("INFO", "weftnet.ipam.service")
    async with serving(tmp_path, universe, f"seed={name}", name) as (service, state):
        assert held(service) == {}
        assert state.rows("SELECT * FROM ipam_owned") == []
        found = await service.allocate("c2")
        assert found.ip == service.universe[1]
    assert [record for record in caplog.records if record.name == "weftnet.ipam.service"]
    async with serving(tmp_path, universe, "observer", name) as (service, _):
        assert held(service) == {"c2": [str(found)]}


async def test_what_is_in_use_is_claimed_at_the_start(tmp_path: Path) -> None:
    found = (Allocation(Cidr.parse("10.32.0.1/16").addr, 16, "weave:expose", False),)
    async with serving(tmp_path, in_use=found) as (service, _):
        assert str(await service.allocate("c1")) == "10.32.0.2/16"
        assert held(service)["weave:expose"] == ["10.32.0.1/16"]


async def test_owned_ranges_are_reported_when_they_change(tmp_path: Path) -> None:
    reported: list[list[str]] = []
    settings = parse_ipam("10.32.0.0/16", "", "consensus=1")
    assert settings is not None
    with StateStore.open(f"{tmp_path}/weft-") as state:
        service = IpamService(settings.options(NAME, "host1", 1), IpamStore(state))
        service.ranges_changed.connect(
            lambda ranges: reported.append([str(each) for each in ranges])
        )
        service._allocator.set_targets(0, 0.0)
        async with anyio.create_task_group() as tasks:
            await tasks.start(service.run)
            await service.prime()
            await service.allocate("c1")
            await service.allocate("c2")
            tasks.cancel_scope.cancel()
    assert reported == [[], ["10.32.0.0-10.32.255.255"]]


async def test_shut_down(tmp_path: Path) -> None:
    async with serving(tmp_path, init="observer") as (service, _):

        async def wait() -> None:
            with pytest.raises(RequestCancelledError):
                await service.allocate("c1")

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(wait)
            await anyio.lowlevel.checkpoint()
            await service.shutdown()
        with pytest.raises(RequestCancelledError):
            await service.allocate("c2")


@pytest.mark.parametrize("ident", ["", "a\nb", "x" * (IDENT_LEN_MAX + 1), "\udc80", "a\0"])
async def test_identifiers_that_cannot_be_recorded(tmp_path: Path, ident: str) -> None:
    async with serving(tmp_path) as (service, _):
        for ask in (
            lambda: service.allocate(ident),
            lambda: service.claim(ident, IPv4Interface("10.32.0.9/16")),
        ):
            with pytest.raises(AllocationError, match="not a valid identifier"):
                await ask()
        assert held(service) == {}


async def test_requests_in_the_types_of_ipaddress(tmp_path: Path) -> None:
    async with serving(tmp_path) as (addresses, _):
        assert addresses.universe == addresses.default_subnet == IPv4Network("10.32.0.0/16")
        subnet = IPv4Network("10.32.8.0/24")
        found = await addresses.allocate("c1", subnet, is_container=True, timeout_s=5)
        assert found == IPv4Interface("10.32.8.1/24")
        await addresses.claim("c1", IPv4Interface("10.32.9.5/16"))
        assert await addresses.lookup("c1") == [found, IPv4Interface("10.32.9.5/16")]
        assert await addresses.lookup("c1", subnet) == [found]
        await addresses.free("c1", IPv4Address("10.32.9.5"))
        with pytest.raises(NotHeldError):
            await addresses.free("c1", IPv4Address("10.32.9.5"))
        with pytest.raises(OutOfBoundsError):
            await addresses.allocate("c1", IPv4Network("10.99.0.0/24"))
        await addresses.delete("c1")
        assert await addresses.lookup("c1") == []


async def test_a_ring_that_contradicts_itself_ends_the_start(tmp_path: Path) -> None:
    async with serving(tmp_path) as (service, state):
        await service.allocate("c1")
    with StateStore.open(f"{tmp_path}/weft-") as state:
        with state.change() as connection:
            connection.execute("UPDATE ipam_ring SET free = 1 << 17")
        settings = parse_ipam("10.32.0.0/16", "", f"seed={NAME}")
        assert settings is not None
        with pytest.raises(ConfigError, match=r"--db-prefix: .* is damaged: .*move it away"):
            IpamService(settings.options(NAME, "host1", 1), IpamStore(state))
