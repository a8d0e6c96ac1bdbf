"""Tests of the list-and-watch reflector: pages, events, versions, and retries after failures."""

from __future__ import annotations

import json
import random

import msgspec
import pytest

from weftnet.kube_api.errors import ApiError
from weftnet.kube_api.nodes import read_node
from weftnet.kube_api.reflector import PAGE_ITEMS, ListParser, Reflector
from weftnet.kube_api.store import NODES, ApiSource, ApiStore, pods, pods_on


def node(name: str, version: int = 1, address: str = "192.0.2.1") -> dict[str, object]:
    return {
        "metadata": {"name": name, "uid": f"u-{name}", "resourceVersion": str(version)},
        "status": {"addresses": [{"type": "InternalIP", "address": address}]},
    }


def page(version: int, *names: str, token: str = "") -> bytes:
    meta = {"resourceVersion": str(version), "continue": token}
    return json.dumps({"metadata": meta, "items": [node(name) for name in names]}).encode()


def change(kind: str, shape: object) -> bytes:
    return json.dumps({"type": kind, "object": shape}).encode()


class Copy(Reflector):
    """A reflector with one store of Nodes."""

    def __init__(self, source: ApiSource) -> None:
        super().__init__(source, random.Random(1))
        self.store = ApiStore(source, read_node)
        self.items = self.store.items
        self.add(self.store)

    def page(self, body: bytes):
        self.data(body)
        return self.page_ended(0)


@pytest.fixture
def copy() -> Copy:
    return Copy(ApiSource(NODES.path))


@pytest.fixture
def watched(copy: Copy) -> Copy:
    assert copy.page(page(10, "a", "b"))
    copy.watching(0)
    return copy


def test_list_is_applied_after_its_last_page(copy: Copy) -> None:
    assert copy.next_request().query == {"limit": str(PAGE_ITEMS)}
    assert not copy.page(page(10, "a", token="next"))
    assert copy.items == {}
    assert copy.next_request().query["continue"] == "next"
    assert copy.page(page(10, "b"))
    assert set(copy.items) == {"a", "b"}
    request = copy.next_request()
    assert request.watch
    assert request.query["resourceVersion"] == "10"


def test_only_the_first_list_may_have_any_version() -> None:
    copy = Copy(NODES)
    assert copy.next_request().query["resourceVersion"] == "0"
    copy.page(page(10, "a"))
    copy.add(ApiStore(NODES, bytes))
    assert copy.next_request().query["resourceVersion"] == "10"
    copy.data(page(11, "x", "y")[:-5])
    copy.failed("reset", 0, 0)
    assert copy.next_request().query == {"limit": str(PAGE_ITEMS)}
    copy.page(page(12, "b"))
    assert set(copy.items) == {"b"}


@pytest.mark.parametrize("seed", range(20))
def test_items_are_taken_out_as_they_arrive(seed: int) -> None:
    rng = random.Random(seed)
    decoys = [',{"metadata":', [{"metadata": 1}, {"metadata": 2}], "x" * 300]
    items = [{"metadata": at, "spec": rng.choices(decoys, (9, 1, 9))} for at in range(300)]
    parts = [("items", items), ("metadata", {"resourceVersion": "7"})]
    body = msgspec.json.encode(dict(rng.sample(parts, 2)))
    parser, step = ListParser(), rng.randint(1, 2000)
    early = [one for at in range(0, len(body), step) for one in parser.feed(body[at : at + step])]
    late, meta = parser.finish()
    assert [msgspec.json.decode(each) for each in (*early, *late)] == items
    assert meta.resource_version == "7"
    assert len(late) < 100


@pytest.mark.parametrize("status", [400, 410])
def test_refused_continue_token_relists_in_pages(copy: Copy, status: int) -> None:
    copy.page(page(10, "a", token="next"))
    copy.failed("expired", status, 0)
    assert copy.next_request().query == {"limit": str(PAGE_ITEMS)}
    copy.page(page(11, "b"))
    assert set(copy.items) == {"b"}


def test_changes(watched: Copy) -> None:
    assert not watched.line(change("MODIFIED", node("a", 11)), 0), "a heartbeat"
    assert watched.line(change("MODIFIED", node("a", 12, "192.0.2.9")), 0)
    assert watched.line(change("DELETED", node("b", 13)), 0)
    assert watched.line(change("ADDED", node("c", 14)), 0)
    bookmark = {"kind": "Node", "metadata": {"resourceVersion": "20"}}
    assert not watched.line(change("BOOKMARK", bookmark), 0)
    watched.ended(1)
    assert watched.wait_s(1) == 0
    assert watched.next_request().query == {"limit": "1"}
    assert not watched.page(page(25, "x", token="next")), "it only checks the version"
    request = watched.next_request()
    assert (request.watch, request.query) == (True, {"resourceVersion": "20"})
    assert set(watched.items) == {"a", "c"}
    assert not watched.has_gone_back


def test_a_version_that_is_too_old_costs_one_list(watched: Copy) -> None:
    gone = {"kind": "Status", "code": 410, "message": "too old"}
    watched.line(change("ERROR", gone), 0)
    assert not watched.is_watching
    from_cache = {"resourceVersion": "10", "resourceVersionMatch": "NotOlderThan"}
    assert watched.next_request().query == from_cache
    assert watched.wait_s(0) == 0
    assert set(watched.items) == {"a", "b"}, "the copy holds meanwhile"
    watched.page(page(30, "a"))
    watched.failed("too old", 410, 0)
    assert watched.wait_s(0) > 0, "again at once: the server is failing"


def test_all_pods_are_always_listed_in_pages() -> None:
    copy = Copy(pods())
    copy.page(page(10, "a"))
    copy.failed("too old", 410, 0)
    assert copy.next_request().query == {"limit": str(PAGE_ITEMS)}


BOOKMARK = change("BOOKMARK", {"metadata": {"resourceVersion": "10"}})
FROM_CACHE = {"resourceVersion": "10", "resourceVersionMatch": "NotOlderThan"}


def test_a_quiet_collection_without_bookmarks_is_no_failure(watched: Copy) -> None:
    watched.fell_silent("silent")
    assert (watched.problem, watched.wait_s(0)) == ("", 0)
    assert watched.next_request().query == {"limit": "1"}


def test_a_watch_whose_bookmarks_stop_has_failed(watched: Copy) -> None:
    watched.line(BOOKMARK, 0)
    watched.fell_silent("silent")
    assert (watched.problem, watched.next_request().query) == ("silent", FROM_CACHE)


@pytest.mark.parametrize(
    ("source", "query"),
    [
        (pods(), {}),
        (pods_on("n1"), FROM_CACHE),
        (ApiSource("/maps", "metadata.name=keys"), {"fieldSelector": "metadata.name=keys"}),
    ],
)
def test_the_version_check_makes_the_server_search_nothing(source: ApiSource, query: dict) -> None:
    copy = Copy(source)
    copy.page(page(10, "a"))
    copy.watching(0)
    copy.ended(5)
    assert copy.next_request().query == {"limit": "1", **query}


def test_a_load_balancer_that_closes_idle_watches_costs_nothing(watched: Copy) -> None:
    for _ in range(3):
        watched.ended(35, "incomplete chunked read")
        request = watched.next_request()
        assert (request.watch, request.query["timeoutSeconds"]) == (True, "33")
        watched.watching(0)
        watched.line(BOOKMARK, 31)
        watched.ended(33)
        assert watched.next_request().query == {"resourceVersion": "10"}
        assert (watched.problem, watched.wait_s(33)) == ("", 0)
        watched.watching(0)


@pytest.mark.parametrize("error", ["", "reset"])
def test_a_resumed_watch_that_stays_silent_is_checked(watched: Copy, error: str) -> None:
    watched.ended(35, "incomplete chunked read")
    watched.watching(0)
    watched.ended(33, error)
    assert watched.next_request().query == {"limit": "1"}


def test_an_idle_watch_is_not_resumed_after_an_outage(watched: Copy) -> None:
    watched.has_missed_outage = True
    watched.ended(35, "incomplete chunked read")
    assert watched.next_request().query == FROM_CACHE


def test_a_cache_that_stays_behind_is_no_failure(watched: Copy) -> None:
    watched.refresh()
    assert watched.next_request().query == FROM_CACHE
    watched.failed("Too large resource version", 504, 0)
    assert (watched.problem, watched.wait_s(0)) == ("", 0)
    assert watched.next_request().query == {"limit": str(PAGE_ITEMS)}
    watched.failed("Gateway Timeout", 504, 0)
    assert watched.problem == "Gateway Timeout"
    watched.next_request()
    watched.page(page(10, "a"))
    assert not watched.has_gone_back


@pytest.mark.parametrize(
    ("status", "has_response", "is_shared"),
    [
        (0, False, True),
        (429, False, True),
        (503, False, True),
        (403, False, False),
        (0, True, False),
    ],
)
def test_only_an_outage_waits_for_the_clients_back_off(
    watched: Copy, status: int, has_response: bool, is_shared: bool
) -> None:
    watched.next_request()
    if has_response:
        watched.watching(0)
    watched.failed("why", status, 0)
    assert (watched.is_unavailable, watched.wait_s(0) == 0) == (is_shared, is_shared)


def test_a_refresh_ends_a_pause_but_not_a_retry_after(watched: Copy) -> None:
    for retry_after_s in (0, 7):
        watched.failed("why", 403, 0, retry_after_s)
        watched.refresh()
        assert watched.wait_s(0) == retry_after_s
        assert not watched.next_request().watch


def test_a_server_that_has_gone_back_is_listed_as_at_the_start(watched: Copy) -> None:
    watched.ended(400)
    watched.next_request()
    watched.page(page(9, "a"))
    assert watched.has_gone_back
    watched.reset()
    assert watched.next_request().query == {"limit": str(PAGE_ITEMS)}
    watched.page(page(9, "a"))
    assert (set(watched.items), watched.has_gone_back) == ({"a"}, False)


def test_watch_that_ends_at_once_backs_off(copy: Copy) -> None:
    waits = []
    for _ in range(8):
        copy.page(page(10, "a"))
        copy.watching(0)
        copy.ended(0)
        waits.append(copy.wait_s(0))
    assert waits[0] > 0
    assert 10 < waits[-1] <= 30


@pytest.mark.parametrize("status", [0, 401, 403, 429, 500])
def test_a_failure_is_followed_by_a_list_from_the_cache(watched: Copy, status: int) -> None:
    watched.failed("why", status, 0, 7.0)
    assert watched.problem == "why"
    assert watched.wait_s(0) >= 7
    assert watched.next_request().query == FROM_CACHE


@pytest.mark.parametrize("status", [0, 403, 429, 502])
def test_a_server_that_serves_no_watch_is_not_flooded_with_lists(copy: Copy, status: int) -> None:
    lists, now = 0, 0.0
    while now < 300:
        if copy.next_request().watch:
            copy.failed("why", status, now)
            now += copy.wait_s(now) + copy.is_unavailable
        else:
            copy.page(page(10, "a"))
            lists += 1
    assert lists == 1 if status in (403, 429) else lists < 25


@pytest.mark.parametrize(
    "line", [b"", b"{", b"[]", b'{"type":"ADDED"}', b'{"type":"ADDED","object":{}}', b"\xff"]
)
def test_malformed_event_forces_a_list(watched: Copy, line: bytes) -> None:
    watched.line(line, 0)
    assert "cannot be parsed" in watched.problem
    assert not watched.next_request().watch
    assert set(watched.items) == {"a", "b"}


@pytest.mark.parametrize("body", [b"", b"{}", b'{"metadata":{}}', b'{"items":3}', b"<html>"])
def test_malformed_list(copy: Copy, body: bytes) -> None:
    with pytest.raises(ApiError, match="list"):
        copy.page(body)
    assert not copy.store.synced
