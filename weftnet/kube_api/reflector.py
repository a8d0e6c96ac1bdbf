"""This module is the state machine that lists and then watches a collection of the Kubernetes API.

As in client-go it is called a *reflector*. It updates all local caches (*stores*) of one collection
(a *source*); see :mod:`weftnet.kube_api.store`. It is Sans-IO: the shell,
:mod:`weftnet.kube_api.watching`, calls :meth:`Reflector.next_request`, sends the request, and
passes the response back.

A list is paginated and has a resourceVersion. A watch from that version delivers events, each with
its own version:

    list ──last page──▶ watch ──ends──▶ version check ──▶ watch again from there
      ▲                   │                  │
      └──── any failure ◀─┘     the server is behind

- Only a complete list replaces the records, so they stay usable while the server is down.
- A server whose etcd was restored accepts a watch from a version that it has not reached, and later
  sends events of a different history. Therefore every failure is followed by a new list. A watch
  that has merely ended is resumed only after a check that the server has reached its version.
- If a load balancer closes an idle watch, the watch is resumed at once. The new watch asks the
  server to end it before the balancer would, because the server then sends a final bookmark.
- If the continue token expires or is refused, the list restarts, again in pages.
- A list after the first normally comes from the server's cache, but is not older than the last
  version that the reflector has seen.
- During an outage of the server, the shell waits for the back-off that the whole client shares. The
  reflector has its own pause only after a refusal or an unusable response, because the success of
  another request does not show that such a problem is over.

Ref: Kubernetes API concepts, "Efficient detection of changes"; KEP-956 (bookmarks).
"""

from __future__ import annotations

import math
import random
import re
from collections.abc import Iterable, Mapping
from typing import Any, Final

import msgspec

from weftnet.base.backoff import Backoff
from weftnet.kube_api.errors import BACKOFF_S, MALFORMED, ApiError, is_outage
from weftnet.kube_api.store import ApiSource, ApiStore, revision_of

#: The stores whose records have changed, or that have got their first list.
Changed = list[ApiStore[Any]]

PAGE_ITEMS: Final = 500
_LIST_S: Final = 60.0
#: A watch that ends sooner, and without any event, has failed.
_SHORT_S: Final = 1.0
#: The shortest idle time-out that we expect of a load balancer.
_IDLE_MIN_S: Final = 10.0
#: The margin by which a watch asks to end before the balancer's idle time-out.
_IDLE_MARGIN_S: Final = 2
#: Time that the API server needs to serve a collection after its definition has changed.
_SERVED_S: Final = 0.3
_GONE: Final = 410
#: The response to a list if the server, or only its cache, has not reached the requested version.
_TOO_LARGE: Final = 504
#: Statuses that a resourceVersion or continue token may cause; all others are the server's fault.
_OF_VERSION: Final = (400, _GONE, 422, _TOO_LARGE)
#: Statuses by which a server that is up refuses a request.
_REFUSALS: Final = (401, 403, 429)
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
    """The incremental parser of one list response.

    The API server ignores ``limit`` when it responds from its cache, and 5,000 Nodes are over 50 MB
    of JSON. Therefore items are decoded as they arrive. A tokeniser in Python would be too slow.
    Instead the parser searches for the key with which every item begins, and lets the JSON decoder
    confirm that the bytes before that key are whole items.
    """

    def __init__(self) -> None:
        self._head = b""
        self._boundary = b""
        self._buffer = bytearray()
        #: The buffer length at which to try decoding again. It doubles, to keep the work linear.
        self._wanted = 0

    def feed(self, data: bytes) -> list[msgspec.Raw]:
        """Add bytes, and return complete items. Some complete items may be left for a later call.

        Raises:
            msgspec.DecodeError: an item is too long.
        """
        buffer = self._buffer
        buffer += data
        if len(buffer) > OBJECT_LEN_MAX:
            raise msgspec.DecodeError(f"an object exceeds {OBJECT_LEN_MAX} bytes")
        if not self._head and (first := _FIRST_ITEM.search(bytes(buffer[:_HEAD_LEN_MAX]))):
            self._head, self._boundary = bytes(buffer[: first.start(1)]), b"," + first[1]
            del buffer[: first.start(1)]
        if not self._head or len(buffer) < self._wanted:
            return []
        self._wanted = 2 * len(buffer)
        if (end := buffer.rfind(self._boundary)) < 0:
            return []
        try:
            items = _items.decode(b"[" + buffer[:end] + b"]")
        except msgspec.DecodeError:  # the key was within an item
            return []
        del buffer[: end + 1]
        self._wanted = 0
        return items

    def finish(self) -> tuple[list[msgspec.Raw], ListMeta]:
        """Return the remaining items, and the list's metadata.

        Raises:
            msgspec.DecodeError: the response is not a whole list.
        """
        found = _list.decode(self._head + self._buffer)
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

    def __init__(self, source: ApiSource, rng: random.Random) -> None:
        self.source = source
        selectors = {"fieldSelector": source.fields, "labelSelector": source.labels}
        self._selectors = {key: text for key, text in selectors.items() if text}
        self._pauses = Backoff(*BACKOFF_S, rng)
        #: Maps each store to its records from the list that is being read.
        self._stores: dict[ApiStore[Any], dict[str, Any]] = {}
        #: The last failure; "" while the stores are kept up to date.
        self.problem = ""
        self._status = 0
        #: When the watch last delivered a line, and when the stores last became stale.
        self._line_at = self._stale_at = 0.0
        #: The failure that made them stale. Later failures may only show that the server restarts.
        self._cause = ""
        #: True if the next request has to wait for the client's back-off.
        self.is_unavailable = False
        #: True if the last response said that the cluster lacks the collection.
        self.is_missing = False
        #: True if a response was older than an earlier one; the shell then calls :meth:`reset`.
        self.has_gone_back = False
        #: The revision that the stores have reached; 0 if it is not known.
        self.revision = 0
        #: The version to watch from; "" if a list is needed first.
        self._version = ""
        #: True if the version is to be checked before the next watch.
        self._needs_check = False
        #: False after the watch was resumed without a version check, until the server sends data.
        self._is_confirmed = True
        #: True if another request has got no response since this watch last delivered data.
        self.has_missed_outage = False
        #: True once a watch has been accepted since the last list.
        self._has_watched = False
        #: The ``timeoutSeconds`` of the watch; with 0 the server chooses.
        self._timeout_s = 0
        #: The oldest version that the next list may have: "0" for any, "" for the current version.
        self._oldest = "0" if source.cached else ""
        self._token = ""
        self._parser = ListParser()
        self._not_before = self._retry_at = 0.0
        self._relisted = False
        self._watch_began: float | None = None
        self._has_response = self._asks_version = False
        self._lines = self._bookmarks = 0

    def add(self, store: ApiStore[Any]) -> None:
        """Start updating a store. A new store needs a list, so no request may be in progress."""
        if store in self._stores:
            return
        self._stores[store] = {}
        store.problem, store.failure_status = self.problem, self._status
        store.stale_at = self._stale_at
        self.refresh()

    def refresh(self) -> None:
        """Make the next request a list, which only a Retry-After can delay.

        No request may be in progress.
        """
        self._relist(self._version or self._oldest)
        self._watch_began, self.is_unavailable, self.is_missing = None, False, False
        self._not_before = self._retry_at

    def reset(self) -> None:
        """Forget all versions and list again, because the server has lost the history we saw."""
        self._version, self._oldest = "", "0" if self.source.cached else ""
        self.revision, self.has_gone_back = 0, False
        self.refresh()

    def remove(self, store: ApiStore[Any]) -> None:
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
        if self._version and not self._needs_check:
            query = self._selectors | {"resourceVersion": self._version}
            query |= {"timeoutSeconds": str(self._timeout_s)} if self._timeout_s else {}
            self._asks_version = False
            return ApiRequest(True, query, math.inf)
        self._parser = ListParser()
        query = self._check_query() if self._version else self._selectors | self._list_query()
        self._asks_version = query.get("resourceVersion", "0") != "0"
        return ApiRequest(False, query, _LIST_S)

    def _list_query(self) -> dict[str, str]:
        pages = {"limit": str(PAGE_ITEMS)}
        if self._token:
            return pages | {"continue": self._token}
        self._relist(self._oldest)  # an aborted response may have left records
        if self._oldest in ("", "0"):
            return pages | (_not_older_than("0") if self._oldest else {})
        return _not_older_than(self._oldest)  # no limit, or older servers would read from etcd

    def _check_query(self) -> dict[str, str]:
        """Return the query for a list of one object, whose metadata shows the server's version.

        The query normally has no selector, because the server would have to search for a matching
        object. A selector by name is kept, because the account's rights may be limited to that
        name.
        """
        query = {"limit": "1"}
        if self.source.fields.startswith("metadata.name="):
            query["fieldSelector"] = self.source.fields
        return query | (_not_older_than(self._version) if self.source.cached else {})

    # --- responses -------------------------------------------------------------------------------

    def data(self, part: bytes) -> None:
        """Process the next bytes of a page of the list.

        Raises:
            ApiError: they cannot be parsed.
        """
        self._has_response = True
        self._oldest = ""  # if this response breaks off, the next list is requested in pages
        try:
            self._collect(self._parser.feed(part))
        except MALFORMED as err:
            raise _malformed_list(err) from err

    def page_ended(self, now: float) -> Changed:
        """Process the end of a page; return the changed stores. Raises ApiError if malformed."""
        parser, self._parser = self._parser, ListParser()
        try:
            items, meta = parser.finish()
            self._collect(items)
        except MALFORMED as err:
            raise _malformed_list(err) from err
        if not meta.resource_version:
            raise ApiError("the API server's list has no version")
        self.has_gone_back |= revision_of(meta.resource_version) < self.revision
        self._is_confirmed, self.has_missed_outage = True, False
        if self._needs_check:
            self._needs_check = False
            return []
        self._token = meta.token
        if self._token:
            return []
        changed = self._complete(now, is_unserved=False)
        self._advance(meta.resource_version)
        return changed

    def _advance(self, version: str) -> None:
        self._version, self.revision = version, revision_of(version)

    def _collect(self, items: Iterable[msgspec.Raw]) -> None:
        for raw in () if self._needs_check else items:
            key = _key(msgspec.json.decode(raw, type=_Object).metadata)
            for store, listed in self._stores.items():
                if (record := store.read(raw)) is not None:
                    known = store.items.get(key)  # reuse equal records, to save memory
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
        self._watch_began, self._line_at, self._has_response = now, now, True
        self._lines = self._bookmarks = 0
        self._has_watched = True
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
        except MALFORMED as err:
            self.failed(f"a watch event from the API server cannot be parsed: {err}", 0, now)
            self._relist()
            return []
        self._lines += 1
        self._pauses.reset()
        self._relisted, self._line_at = False, now
        self._is_confirmed, self.has_missed_outage = True, False
        self._advance(meta.resource_version or self._version)
        if event.type == "BOOKMARK":
            self._bookmarks += 1
            return []
        return [each for each, record in records.items() if each.put(_key(meta), record)]

    def ended(self, now: float, error: str = "") -> None:
        """Record that the watch has ended, either normally or with a connection ``error``."""
        assert self._watch_began is not None
        lasted_s, idle_s = now - self._watch_began, now - self._line_at
        if not self._lines and lasted_s < _SHORT_S:
            self.failed(error or "the API server ended the watch at once", 0, now)
            return
        is_as_asked = not error and 0 < self._timeout_s <= lasted_s + _SHORT_S
        is_idle = idle_s >= _IDLE_MIN_S and not is_as_asked
        self._timeout_s = int(idle_s) - _IDLE_MARGIN_S if is_idle else 0
        is_expected = is_as_asked or (is_idle and bool(error))
        self._resume(needs_check=not (is_expected and self._is_confirmed))
        self._is_confirmed &= is_as_asked

    def fell_silent(self, reason: str) -> None:
        """Record that we closed the watch because it was silent; the next request follows at once.

        A server sends no bookmarks while its cache of a quiet collection stays at one version.
        Therefore silence counts as a failure only if this watch has received bookmarks before.
        """
        if self.is_missing:  # the silent watch was that of the CustomResourceDefinition
            return
        self._resume(needs_check=True)
        if self._bookmarks:
            self._report(reason, self._line_at)
            self._relist(self._version)

    def _resume(self, *, needs_check: bool) -> None:
        self._watch_began, self._relisted, self._needs_check = None, False, needs_check
        self._pauses.reset()
        if self.has_missed_outage:
            self._relist(self._version)

    def failed(self, reason: str, status: int, now: float, retry_after_s: float = 0.0) -> None:
        """Record a failed request or watch. ``status`` is the HTTP status, 0 without a response."""
        self._watch_began, self.is_missing = None, False
        # if the server serves lists but refuses watches, do not repeat the list for each attempt
        follows_list = bool(self._version) and not self._has_watched
        is_refused_again = follows_list and status in _REFUSALS
        if status in _OF_VERSION and status != _GONE:
            self._relist()  # the server may not have reached the version
        elif status == _GONE or (self._version and not is_refused_again):
            self._relist(self._version)
        # The first 504 or 410 is no failure: the server's cache may lag behind etcd (504), and
        # versions expire (410).
        if status == _TOO_LARGE and self._asks_version:
            return
        if status == _GONE and not self._relisted:
            self._relisted = True
            return
        self._report(reason, now, status)
        is_served = self._has_response or (follows_list and not is_refused_again)
        self.is_unavailable = is_outage(status) and not (is_served or status in _OF_VERSION)
        self._retry_at = now + retry_after_s
        pause_s = 0.0 if self.is_unavailable else self._pauses.next_delay()
        self._not_before = max(now + pause_s, self._retry_at)

    def missing(self, now: float, *, is_defined: bool) -> Changed:
        """Record that an optional collection is not served.

        If ``is_defined`` is true, the objects exist in another API version, and their records stay.
        """
        self.is_missing, self.revision = True, 0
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
        self._needs_check, self._has_watched, self._timeout_s = False, False, 0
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


def _not_older_than(version: str) -> dict[str, str]:
    return {"resourceVersion": version, "resourceVersionMatch": "NotOlderThan"}
