"""The list and watch that keep all stores of one source up to date. Sans-IO.

A list is paginated and has a resourceVersion; a watch from that version delivers events, each with
its own version. The shell calls :meth:`Reflector.next_request`, sends the request, and passes the
response back:

    list ──page──▶ list ──last page──▶ watch ──line──▶ watch … ends: watch again from there
      ▲                                  │
      └── 410 (version too old), versions that go back, a watch without any events ──◀┘

- Only a complete list replaces the records, which thus stay usable while the server is down.
- A server that was restored from a backup continues from an earlier version. The reflector detects
  this by a version lower than the last one, or by watches without a single line. In both cases the
  next request is a list.
- If the continue token expires or is refused, the list restarts, again in pages.
- A later list comes from the server's cache, but is not older than the last version.
- While the server cannot serve, the shell waits for the back-off of the whole client. The reflector
  pauses by itself only after a refusal or a useless response, which no other success repairs.

Source of truth: Kubernetes API concepts, "Efficient detection of changes"; KEP-956 (bookmarks).
"""

from __future__ import annotations

import math
import random
import re
from collections.abc import Iterable, Mapping
from typing import Any, Final

import msgspec

from weftnet.base.backoff import Backoff
from weftnet.kube_api.errors import BACKOFF_S, ApiError, is_outage
from weftnet.kube_api.store import Source, Store

#: The stores whose records have changed, or that have got their first list.
Changed = list[Store[Any]]

PAGE_ITEMS: Final = 500
_LIST_S: Final = 60.0
#: A watch that lasted this long counts as a success, even without changes.
_GOOD_S: Final = 10.0
#: A server sends no bookmarks while its cache of a quiet collection stays at the watch's version.
#: So only this many silent watches in a row cause a list.
_SILENT_MAX: Final = 5
#: Time that the API server needs to serve a collection after its definition has changed.
_SERVED_S: Final = 0.3
_GONE: Final = 410
#: Statuses that a resourceVersion or continue token may cause; all others are the server's fault.
_OF_VERSION: Final = (400, _GONE, 422, 504)
_MALFORMED: Final = (msgspec.DecodeError, RecursionError, UnicodeDecodeError)
#: etcd stores objects of up to 1.5 MiB, which may be several times as long in JSON.
OBJECT_LEN_MAX: Final = 64 << 20
_FIRST_ITEM: Final = re.compile(rb'"items"\s*:\s*\[\s*(\{\s*"\w+")')
_HEAD_LEN_MAX: Final = 16 << 10


class ListMeta(msgspec.Struct, rename="camel"):
    """The metadata of a list; ``token`` requests its next page."""

    resource_version: str = ""
    token: str = msgspec.field(name="continue", default="")


class _List(msgspec.Struct):
    metadata: ListMeta
    items: list[msgspec.Raw] | None = None


_items: Final = msgspec.json.Decoder(list[msgspec.Raw])
_list: Final = msgspec.json.Decoder(_List)


class ListParser:
    """The parser of one response.

    The API server ignores ``limit`` when it responds from its cache, and 5,000 Nodes are over 50 MB
    of JSON. So items are taken out as they arrive. A tokeniser in Python would be too slow. Instead
    the parser looks for the key with which all items begin, and lets the decoder confirm that the
    bytes before it are whole items.
    """

    def __init__(self) -> None:
        self._head = b""
        self._boundary = b""
        self._rest = bytearray()
        #: The length from which to try again; it doubles, so that the work stays linear.
        self._wanted = 0

    def feed(self, data: bytes) -> list[msgspec.Raw]:
        """Return some of the items that are complete with these bytes.

        Raises:
            msgspec.DecodeError: an item is too long.
        """
        rest = self._rest
        rest += data
        if len(rest) > OBJECT_LEN_MAX:
            raise msgspec.DecodeError(f"an object exceeds {OBJECT_LEN_MAX} bytes")
        if not self._head and (first := _FIRST_ITEM.search(bytes(rest[:_HEAD_LEN_MAX]))):
            self._head, self._boundary = bytes(rest[: first.start(1)]), b"," + first[1]
            del rest[: first.start(1)]
        if not self._head or len(rest) < self._wanted:
            return []
        self._wanted = 2 * len(rest)
        if (end := rest.rfind(self._boundary)) < 0:
            return []
        try:
            items = _items.decode(b"[" + rest[:end] + b"]")
        except msgspec.DecodeError:  # the key was within an item
            return []
        del rest[: end + 1]
        self._wanted = 0
        return items

    def finish(self) -> tuple[list[msgspec.Raw], ListMeta]:
        """Return the other items, and the metadata.

        Raises:
            msgspec.DecodeError: the response is not a whole list.
        """
        found = _list.decode(self._head + self._rest)
        return found.items or [], found.metadata


class ApiRequest(msgspec.Struct, frozen=True):
    """A request to send; the whole response may take ``timeout_s`` seconds."""

    watch: bool
    query: Mapping[str, str]
    timeout_s: float


class _Event(msgspec.Struct):
    type: str
    object: msgspec.Raw


class _Meta(msgspec.Struct, rename="camel"):
    name: str = ""
    namespace: str = ""
    resource_version: str = ""


class _Object(msgspec.Struct):
    metadata: _Meta = msgspec.field(default_factory=_Meta)


class _Status(msgspec.Struct):
    code: int = 0
    message: str = ""


class Reflector:
    """The reader of one source, for any number of stores."""

    def __init__(self, source: Source, rng: random.Random) -> None:
        self.source = source
        selectors = {"fieldSelector": source.fields, "labelSelector": source.labels}
        self._selectors = {key: text for key, text in selectors.items() if text}
        self._pauses = Backoff(*BACKOFF_S, rng)
        #: The stores, each with its records of the list that is being read.
        self._stores: dict[Store[Any], dict[str, Any]] = {}
        #: The last failure; "" while the stores are kept up to date.
        self.problem = ""
        self._status = 0
        #: When the watch's last line arrived, and since when the stores are, or last were, stale.
        self._line_at = self._stale_at = 0.0
        #: The first failure of that period; later ones may be those of a server that is starting.
        self._cause = ""
        #: True if the next request has to wait for the client's back-off.
        self.is_unavailable = False
        #: True if the last response said that the cluster lacks the collection.
        self.is_missing = False
        #: Version to watch from; "": list first.
        self._version = ""
        #: The oldest version that the next list may have; "0": any, "": the current one.
        self._oldest = "0" if source.cached else ""
        self._token = ""
        self._parser = ListParser()
        self._not_before = self._retry_at = 0.0
        self._relisted = False
        self._watch_began: float | None = None
        self._has_response = False
        self._lines = self._bookmarks = self._silent = 0

    def add(self, store: Store[Any]) -> None:
        """Update a store from now on. A new one needs a list, so no request may be under way."""
        if store in self._stores:
            return
        self._stores[store] = {}
        store.problem, store.failure_status = self.problem, self._status
        store.stale_at = self._stale_at
        self.refresh()

    def refresh(self) -> None:
        """List next; no request may be under way. Only a Retry-After still delays that."""
        self._relist(self._version or self._oldest)
        self._watch_began, self.is_unavailable, self.is_missing = None, False, False
        self._not_before = self._retry_at

    def remove(self, store: Store[Any]) -> None:
        """Stop updating a store."""
        self._stores.pop(store, None)

    @property
    def has_items(self) -> bool:
        """True if any store has a record."""
        return any(each.items for each in self._stores)

    # --- requests --------------------------------------------------------------------------------

    def wait_s(self, now: float) -> float:
        """Return the seconds to wait before the next request."""
        return max(0.0, self._not_before - now)

    def next_request(self) -> ApiRequest:
        """Return the request to send now."""
        self._has_response = self.is_unavailable = self.is_missing = False
        if not self._version:
            if not self._token:
                self._relist(self._oldest)  # an aborted response may have left records
            self._parser = ListParser()
            query = {"limit": str(PAGE_ITEMS)}
            if self._token:
                query["continue"] = self._token
            elif self._oldest:
                if self._oldest != "0":
                    query = {}  # with a limit, older servers would read etcd
                query |= {"resourceVersion": self._oldest, "resourceVersionMatch": "NotOlderThan"}
            return ApiRequest(False, self._selectors | query, _LIST_S)
        return ApiRequest(True, self._selectors | {"resourceVersion": self._version}, math.inf)

    # --- responses -------------------------------------------------------------------------------

    def data(self, part: bytes) -> None:
        """Process the next bytes of a page of the list.

        Raises:
            ApiError: they cannot be parsed.
        """
        self._has_response = True
        self._oldest = ""  # if the response is too long to arrive whole, pages are next
        try:
            self._collect(self._parser.feed(part))
        except _MALFORMED as err:
            raise _malformed_list(err) from err

    def page_ended(self, now: float) -> Changed:
        """Process the end of a page. Raises as :meth:`data`."""
        parser, self._parser = self._parser, ListParser()
        try:
            items, meta = parser.finish()
            self._collect(items)
        except _MALFORMED as err:
            raise _malformed_list(err) from err
        if not meta.resource_version:
            raise ApiError("the API server's list has no version")
        self._token = meta.token
        if self._token:
            return []
        changed = self._complete(now, is_unserved=False)
        self._version = meta.resource_version
        return changed

    def _collect(self, items: Iterable[msgspec.Raw]) -> None:
        for raw in items:
            key = _key(msgspec.json.decode(raw, type=_Object).metadata)
            for store, listed in self._stores.items():
                if (record := store.read(raw)) is not None:
                    known = store.items.get(key)  # so that a new list does not double the memory
                    listed[key] = known if known == record else record

    def _complete(self, now: float, *, is_unserved: bool) -> Changed:
        changed = []
        for store, listed in self._stores.items():
            if (not is_unserved and store.replace_items(listed)) or not store.synced:
                changed.append(store)
            store.synced, store.is_unserved = True, is_unserved
        self._relist()
        self._report("", now)
        return changed

    def watching(self, now: float) -> None:
        """Record that the server has accepted the watch."""
        self._watch_began, self._has_response = now, True
        self._lines = self._bookmarks = 0
        self._report("", now)

    def line(self, line: bytes, now: float) -> Changed:
        """Process one watch event.

        :attr:`is_watching` is false afterwards if this line has ended the watch.
        """
        try:
            event = msgspec.json.decode(line, type=_Event)
            if event.type == "ERROR":
                status = msgspec.json.decode(event.object, type=_Status)
                self.failed(status.message or "the API server ended the watch", status.code, now)
                return []
            meta = msgspec.json.decode(event.object, type=_Object).metadata
            exists = event.type not in ("BOOKMARK", "DELETED")
            records = {each: each.read(event.object) if exists else None for each in self._stores}
        except _MALFORMED as err:
            self.failed(f"a watch event from the API server cannot be parsed: {err}", 0, now)
            self._relist()
            return []
        if _is_before(meta.resource_version, self._version):
            self.failed("the API server went back to an earlier state", 0, now)
            self._relist()
            return []
        self._lines += 1
        self._pauses.reset()
        self._relisted, self._silent, self._line_at = False, 0, now
        self._version = meta.resource_version or self._version
        if event.type == "BOOKMARK":
            self._bookmarks += 1
            return []
        return [each for each, record in records.items() if each.put(_key(meta), record)]

    def ended(self, now: float) -> None:
        """Record that the watch has ended without an error."""
        began, self._watch_began = self._watch_began, None
        if self._lines:
            return
        self._relist(self._version)
        if began is None or now - began < _GOOD_S:
            self._not_before = now + self._pauses.next_delay()

    def fell_silent(self, reason: str) -> None:
        """Record that the watch was closed for its silence; the next request follows at once."""
        self._watch_began = None
        if self.is_missing:  # it was the watch of the definition
            return
        self._silent += 1
        if self._bookmarks:
            self._report(reason, self._line_at)
        if self._silent >= _SILENT_MAX:
            self._silent = 0
            self._relist(self._version)

    def failed(self, reason: str, status: int, now: float, retry_after_s: float = 0.0) -> None:
        """Record a failed request or an interrupted watch.

        ``status`` is the HTTP status, 0 without a response.
        """
        began, self._watch_began, self.is_missing = self._watch_began, None, False
        if status == _GONE:
            self._relist(self._version)
            if not self._relisted:  # normal after a long interruption, so no failure at first
                self._relisted = True
                return
        elif status in _OF_VERSION:
            self._relist()  # the server may not have reached the version yet
        if began is not None and now - began >= _GOOD_S:
            self._pauses.reset()
        self._report(reason, now, status)
        self.is_unavailable = is_outage(status) and not (
            self._has_response or status in _OF_VERSION
        )
        self._retry_at = now + retry_after_s
        pause_s = 0.0 if self.is_unavailable else self._pauses.next_delay()
        self._not_before = max(now + pause_s, self._retry_at)

    def missing(self, now: float, *, is_defined: bool) -> Changed:
        """Record that an optional collection is not served.

        If it ``is_defined`` all the same, its objects exist in another API version, and stay.
        """
        self.is_missing = True
        self._not_before = now + self._pauses.next_delay()
        return self._complete(now, is_unserved=is_defined)

    def definition_changed(self, now: float) -> None:
        """Request a missing collection soon, and again if it is not served yet."""
        self._pauses.reset()
        self._not_before = now + _SERVED_S

    @property
    def is_watching(self) -> bool:
        """True while the watch is valid; the caller closes it when this becomes false."""
        return self._watch_began is not None

    def _relist(self, oldest: str = "") -> None:
        self._version, self._token, self._oldest = "", "", "" if self.source.paged else oldest
        self._stores = {each: {} for each in self._stores}

    def _report(self, problem: str, at: float, status: int = 0) -> None:
        if not self.problem:
            self._stale_at, self._cause = at, problem
        for each in self._stores:
            if self.problem and not problem:
                each.past_problem = at - self._stale_at, self._cause
            each.problem, each.failure_status, each.stale_at = problem, status, self._stale_at
        self.problem, self._status = problem, status


def _malformed_list(err: Exception) -> ApiError:
    return ApiError(f"the API server's list cannot be parsed: {err}")


def _key(meta: _Meta) -> str:
    return f"{meta.namespace}/{meta.name}" if meta.namespace else meta.name


def _is_before(version: str, last: str) -> bool:
    """Return whether a version is lower than the last one; false unless both are numbers."""
    return version.isdecimal() and last.isdecimal() and int(version) < int(last)
