"""This module sends the list and watch requests that keep stores of Kubernetes objects up to date.

It is the I/O shell of :mod:`weftnet.kube_api.reflector`. All stores of one source share one list
and one watch.

A collection may be missing because the cluster does not define its custom resource. The server
responds with 404 both if there is no such resource and if the resource is not served in the
requested version. The Discovery API, which every account may read, lists the versions that are
served. Our account may watch the CustomResourceDefinition (the *definition*), but not get or list
it. A watch shows that the definition is absent only by ending without an event. While the
definition is absent, that watch is the only request for the source.

Ref: Kubernetes, "The Kubernetes API" (Discovery API) and "Versions in
CustomResourceDefinitions".
"""

from __future__ import annotations

import logging
import random
import re
from collections.abc import Callable
from typing import Any, Final, NamedTuple
from urllib.parse import quote

import anyio
import msgspec

from weftnet.base.log import kv
from weftnet.base.reconciler import keep_running
from weftnet.kube_api.api import TIMEOUT_S, Api, SharedWatch
from weftnet.kube_api.errors import NOT_FOUND, ApiError, SilentWatchError, decode
from weftnet.kube_api.reflector import ApiRequest, Changed, Reflector
from weftnet.kube_api.store import ApiSource, ApiStore

log = logging.getLogger(__name__)


#: A watch pauses for ``batch_s`` after this many events in quick succession that changed nothing,
#: once it has read all events that have already arrived.
_NEEDLESS_MIN: Final = 10
#: An event that is read within this time counts as having been buffered already.
_BUFFERED_S: Final = 0.01

_WITHIN_NAMESPACE: Final = re.compile(r"/namespaces/[^/]+(?=/)")
_DEFINITIONS: Final = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
_WATCH_S: Final = 2
#: Statuses that a retry would get too. They count as "the resource is not defined", so that the
#: node can start.
_NO_EVIDENCE: Final = (403, NOT_FOUND)


def share(api: Api, store: ApiStore[Any], on_change: Callable[[], object]) -> SharedWatch:
    """Subscribe a store to the shared watch of its source, so that one list fills all stores."""
    if store.source not in api.watches:
        api.watches[store.source] = SharedWatch(Reflector(store.source, random.SystemRandom()))
    shared = api.watches[store.source]
    if store not in shared.subscribers:
        shared.request.cancel()
    shared.subscribers[store] = on_change
    return shared


async def reflect(api: Api, store: ApiStore[Any], on_change: Callable[[], object]) -> None:
    """Keep a store up to date until cancelled; call ``on_change`` after each change."""
    shared, has_failed = share(api, store, on_change), False

    async def follow() -> None:
        nonlocal has_failed
        try:
            for each in list(shared.subscribers.values()) if has_failed else ():
                each()  # the subscriber may have missed a change during the failure
            await _reflect(api, shared)
        except Exception as err:  # the stores count as stale until they are listed again
            shared.reflector.failed(f"{type(err).__name__}: {err}", 0, anyio.current_time())
            has_failed = shared.is_behind = True
            raise

    try:
        async with shared.turn, api.session():
            await keep_running(f"watch {store.source.path}", follow)
    finally:
        shared.reflector.remove(store)
        del shared.subscribers[store]
        if not shared.subscribers:
            del api.watches[store.source]


async def refresh(api: Api, store: ApiStore[Any]) -> None:
    """Replace a store's watch, which has turned out to be behind, by a new list and watch."""
    await api.close_idle()
    if (shared := api.watches.get(store.source)) is not None and not shared.is_listing:
        shared.is_behind = True
        shared.request.cancel()


def refresh_all(api: Api, sign: str) -> None:
    """Replace all watches by new lists, since the server has gone back to an earlier state."""
    log.warning("the API server has gone back, as after a restore of etcd", extra=kv(reason=sign))
    for shared in api.watches.values():
        shared.reflector.revision, shared.is_ahead = 0, True
        shared.request.cancel()


def watched_revision(api: Api, source: ApiSource) -> int:
    """Return the highest revision that any watch of the source's resource has reached, or 0."""
    path = _WITHIN_NAMESPACE.sub("", source.path)
    watches = (shared for each, shared in api.watches.items() if each.path in (path, source.path))
    return max((each.reflector.revision for each in watches), default=0)


class ApiList[T](NamedTuple):
    """The records of a list by their objects' names, and the list's revision."""

    items: dict[str, T]
    revision: int


async def list_once[T](
    api: Api, source: ApiSource, read: Callable[[msgspec.Raw], T | None], timeout_s: float
) -> ApiList[T]:
    """Return the records of a source without watching it.

    Raises:
        ApiError: the list fails, or takes too long.
    """
    store, reflector = ApiStore(source, read), Reflector(source, random.SystemRandom())
    reflector.add(store)
    reached = 0 if source.cached else watched_revision(api, source)
    async with api.deadline(timeout_s):
        while not store.synced:
            await _list(api, reflector.next_request(), reflector)
    if reflector.revision < reached <= watched_revision(api, source):
        refresh_all(api, f"a list of {source.path} is older than its watch")
    return ApiList(store.items, reflector.revision)


async def _reflect(api: Api, shared: SharedWatch) -> None:
    reflector, path = shared.reflector, shared.reflector.source.path
    logged, definition = "", b""

    def log_problem() -> None:
        nonlocal logged
        if reflector.problem != logged:
            logged = reflector.problem
            if logged:
                log.warning("API watch failed", extra=kv(path=path, reason=logged))
            else:
                log.info("API watch restored", extra=kv(path=path))

    def notify(changed: Changed) -> None:
        log_problem()
        for each in changed:
            shared.subscribers[each]()

    while True:
        for store in shared.subscribers:
            reflector.add(store)
        if shared.is_ahead:
            reflector.reset()
        elif shared.is_behind:
            reflector.refresh()
        shared.is_ahead = shared.is_behind = False
        with anyio.CancelScope() as shared.request:
            try:
                if reflector.is_missing:
                    definition = await _await_definition(api, reflector, definition)
                await anyio.sleep(reflector.wait_s(anyio.current_time()))
                if reflector.is_unavailable:
                    await api.backoff.wait()
                await _update(api, shared, notify)
            except SilentWatchError as err:
                reflector.fell_silent(str(err))
            except ApiError as err:
                _record_failure(api, reflector, err)
        if reflector.has_gone_back and not shared.is_ahead:
            refresh_all(api, f"{path} has an earlier version than before")
        log_problem()


def _record_failure(api: Api, reflector: Reflector, err: ApiError) -> None:
    """Record a failed request.

    If there was no response, also inform the other watches, because a load balancer may keep their
    connections open during the same outage.
    """
    reflector.failed(str(err), err.status, anyio.current_time(), err.retry_after_s)
    if reflector.is_unavailable and not err.status:
        for each in api.watches.values():
            each.reflector.has_missed_outage = True


async def _update(api: Api, shared: SharedWatch, notify: Callable[[Changed], None]) -> None:
    """Send the next request; if an optional collection is not found, find out why."""
    reflector = shared.reflector
    request = reflector.next_request()
    shared.is_listing = not request.watch
    try:
        async with api.deadline(request.timeout_s):
            if request.watch:
                await _watch(api, request, reflector, notify)
            else:
                notify(await _list(api, request, reflector))
    except ApiError as err:
        if reflector.is_watching and not isinstance(err, SilentWatchError):
            reflector.ended(anyio.current_time(), str(err))
            return
        if err.status != NOT_FOUND or not reflector.source.optional:
            raise
        defined = await is_defined(api, reflector.source.path, thorough=reflector.has_items)
        notify(reflector.missing(anyio.current_time(), is_defined=defined))
    finally:
        shared.is_listing = False


async def _list(api: Api, request: ApiRequest, reflector: Reflector) -> Changed:
    async with api.stream(reflector.source.path, request.query) as body:
        async for part in body:
            reflector.data(part)
    return reflector.page_ended(anyio.current_time())


async def _watch(
    api: Api, request: ApiRequest, reflector: Reflector, notify: Callable[[Changed], None]
) -> None:
    async with api.watch(reflector.source.path, request.query) as lines:
        reflector.watching(anyio.current_time())
        notify([])
        batch_s, read_at, needless = reflector.source.batch_s, 0.0, 0
        async for line in lines:
            waited_s = (now := anyio.current_time()) - read_at
            notify(changed := reflector.line(line, now))
            if not reflector.is_watching:
                return
            needless = 0 if changed or waited_s >= batch_s / 3 else needless + 1
            if needless >= _NEEDLESS_MIN and waited_s > _BUFFERED_S:
                await anyio.sleep(batch_s)
            read_at = anyio.current_time()
        reflector.ended(anyio.current_time())


class _Version(msgspec.Struct):
    version: str


class _Group(msgspec.Struct):
    versions: list[_Version] | None = None


class _Resource(msgspec.Struct):
    name: str


class _Resources(msgspec.Struct):
    resources: list[_Resource] | None = None


class _Event(msgspec.Struct):
    type: str


async def is_defined(api: Api, path: str, *, thorough: bool) -> bool:
    """Return whether the resource of the collection at ``path`` exists in any version.

    With ``thorough``, a definition that serves no version counts too. That check takes seconds.

    Raises:
        ApiError: the server gives no usable response.
    """
    group, _, plural = path.split("/")[-3:]
    for each in (await _discover(api, f"/apis/{group}", _Group)).versions or ():
        found = await _discover(api, f"/apis/{group}/{quote(each.version, safe='')}", _Resources)
        if any(resource.name == plural for resource in found.resources or ()):
            return True
    return thorough and await _has_definition(api, path)


async def _await_definition(api: Api, reflector: Reflector, known: bytes) -> bytes:
    """Wait until a missing collection is worth another request; return its definition's last event.

    If there is no definition, only an event ends the wait. If the definition is the ``known`` one,
    the collection may be about to be served, so the wait also ends with the reflector's pause. If
    the account may not watch definitions, return at once.

    Raises:
        ApiError: the watch fails.
    """
    query = {**_watch_query(reflector.source.path), "resourceVersion": "0"}
    with anyio.CancelScope() as waiting:
        try:
            async with api.watch(_DEFINITIONS, query) as lines:
                async for line in lines:
                    if line == known:
                        waiting.deadline = (now := anyio.current_time()) + reflector.wait_s(now)
                    elif (kind := decode(line, _Event).type) == "ERROR":
                        break
                    elif kind != "BOOKMARK":
                        reflector.definition_changed(anyio.current_time())
                        return line
        except ApiError as err:
            if err.status not in _NO_EVIDENCE:
                raise
    return known


async def _discover[T](api: Api, path: str, kind: type[T]) -> T:
    try:
        return decode(await api.request("GET", path), kind)
    except ApiError as err:
        if err.status not in _NO_EVIDENCE:
            raise
        return kind()


async def _has_definition(api: Api, path: str) -> bool:
    query = {**_watch_query(path), "timeoutSeconds": str(_WATCH_S)}
    try:
        async with api.deadline(TIMEOUT_S), api.watch(_DEFINITIONS, query) as lines:
            kinds = [decode(line, _Event).type async for line in lines]
    except ApiError as err:
        if err.status not in _NO_EVIDENCE:
            raise
        return False
    if "ERROR" in kinds:
        raise ApiError("the API server ended the watch")
    return next((each for each in kinds[::-1] if each != "BOOKMARK"), "DELETED") != "DELETED"


def _watch_query(path: str) -> dict[str, str]:
    group, _, plural = path.split("/")[-3:]
    return {"fieldSelector": f"metadata.name={plural}.{group}"}
