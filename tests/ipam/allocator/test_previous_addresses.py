"""Tests that a container ID that returns gets its previous address if that is still free."""

from __future__ import annotations

import pytest

from tests.ipam.cluster import alone
from weftnet.ipam.address import Range, parse_address
from weftnet.ipam.allocator import queue
from weftnet.ipam.store import Allocation


def test_ident_gets_its_last_address_again_if_free() -> None:
    host = alone("10.32.0.0/29", reuse_delay_s=60.0)
    assert host.allocate("a") == "10.32.0.1/29"
    assert host.allocate("b") == "10.32.0.2/29"
    host.ask("delete", "a")
    host.ask("free", "b", parse_address("10.32.0.2"))
    assert host.allocate("c") == "10.32.0.3/29"
    assert host.allocate("b") == "10.32.0.2/29"
    assert host.allocate("a") == "10.32.0.1/29"
    host.ask("delete", "a")
    host.ask("delete", "c")
    assert host.claim("c", "10.32.0.1/29") == "ok"
    assert host.allocate("a") == "10.32.0.4/29"


def test_oldest_of_addresses_released_together_is_preferred() -> None:
    host = alone("10.32.0.0/28")
    for last in (5, 3, 7):
        host.claim("a", f"10.32.0.{last}/28")
    host.ask("delete", "a")
    assert host.allocate("a") == "10.32.0.5/28"
    host.ask("delete", "a")
    assert host.allocate("a", "10.32.0.8/29") == "10.32.0.9/29"  # there it had none


def test_last_of_addresses_released_separately_is_preferred() -> None:
    host = alone("10.32.0.0/28")
    for last in (5, 3):
        host.claim("a", f"10.32.0.{last}/28")
        host.ask("delete", "a")
        host.cluster.pass_time(10)
    assert host.allocate("a") == "10.32.0.3/28"


def test_oldest_ident_is_evicted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queue, "IDENTS_MAX", 2)
    known = queue.PreviousAddresses()
    for addr, ident in enumerate(("a", "b", "a", "c")):
        known.record(Allocation(addr, 24, ident, is_container=False), 9.0 * addr)
    assert [known.inside(ident, Range(0, 9)) for ident in "abc"] == [[2, 0], [], [3]]
