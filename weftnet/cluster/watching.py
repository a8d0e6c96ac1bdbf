"""The I/O shell of a reflector: sends its requests and reports changes of the cache.

A collection that is not found may be of a custom resource that the cluster does not define. The
server responds with 404 both if there is no such resource and if it is not served in the requested
version. Discovery, which every account may read, lists the versions that are served. The definition
itself (CRD) may only be watched, and a watch proves its absence only by timing out.

Source of truth: Kubernetes, "The Kubernetes API" (Discovery API) and "Versions in
CustomResourceDefinitions".
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from typing import Final, TypeVar
from urllib.parse import quote

import anyio
import msgspec

from weftnet.base.log import kv
from weftnet.cluster.api import TIMEOUT_S, Api
from weftnet.cluster.errors import NOT_FOUND, ApiError
from weftnet.cluster.reflector import ApiRequest, Reflector

log = logging.getLogger(__name__)

T = TypeVar("T")

#: Time that the API server needs to serve a collection after its definition has changed.
_SERVED_S: Final = 0.3

_DEFINITIONS: Final = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
_WATCH_S: Final = 2
#: Statuses that another attempt would get too, so they must not keep a node from starting.
_NO_EVIDENCE: Final = (403, NOT_FOUND)


async def reflect(
    api: Api, path: str, reflector: Reflector[T], on_change: Callable[[], None]
) -> None:
    """Cache the collection at ``path`` until cancelled; call ``on_change`` after each change."""
    async with api.session() as session:
        await _reflect(session, path, reflector, on_change)


async def _reflect(
    api: Api, path: str, reflector: Reflector[T], on_change: Callable[[], None]
) -> None:
    logged, definition = "", b""
    while True:
        if reflector.is_missing(now := anyio.current_time()):
            with anyio.move_on_after(reflector.wait_s(now)), suppress(ApiError):
                definition = await new_definition(api, path, definition)
                await anyio.sleep(_SERVED_S)
                reflector.retry_now()
        await anyio.sleep(reflector.wait_s(anyio.current_time()))
        try:
            await _update(api, path, reflector, on_change)
        except ApiError as err:
            reflector.failed(str(err), err.status, anyio.current_time(), err.retry_after_s)
        if reflector.problem != logged:
            logged = reflector.problem
            if logged:
                log.warning("API watch failed", extra=kv(path=path, reason=logged))
            else:
                log.info("API watch restored", extra=kv(path=path))


async def _update(
    api: Api, path: str, reflector: Reflector[T], on_change: Callable[[], None]
) -> None:
    """Send the next request; if an optional collection is not found, find out why."""
    try:
        await _request(api, path, reflector, on_change)
    except ApiError as err:
        if err.status != NOT_FOUND or not reflector.optional:
            raise
        defined = await is_defined(api, path, thorough=bool(reflector.items))
        if reflector.missing(anyio.current_time(), is_defined=defined):
            on_change()


async def _request(
    api: Api, path: str, reflector: Reflector[T], on_change: Callable[[], None]
) -> None:
    """Send the reflector's next request and pass the response to it."""
    request = reflector.next_request()
    if not request.watch:
        body = await api.request("GET", path, query=request.query, timeout_s=request.timeout_s)
        if reflector.page(body, anyio.current_time()):
            on_change()
        return
    try:
        with anyio.fail_after(request.timeout_s):
            await _watch(api, path, request, reflector, on_change)
    except TimeoutError:
        raise ApiError("the API server did not end a watch in time") from None


async def _watch(
    api: Api, path: str, request: ApiRequest, reflector: Reflector[T], on_change: Callable[[], None]
) -> None:
    async with api.watch(path, request.query) as lines:
        reflector.watching(anyio.current_time())
        async for line in lines:
            if reflector.line(line, anyio.current_time()):
                on_change()
            if not reflector.is_watching:
                return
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

    With ``thorough`` a definition that serves no version counts too, which takes some seconds.

    Raises:
        ApiError: the server gives no usable response.
    """
    group, _, plural = path.split("/")[-3:]
    for each in (await _discover(api, f"/apis/{group}", _Group)).versions or ():
        found = await _discover(api, f"/apis/{group}/{quote(each.version, safe='')}", _Resources)
        if any(resource.name == plural for resource in found.resources or ()):
            return True
    return thorough and await _has_definition(api, path)


async def new_definition(api: Api, path: str, known: bytes) -> bytes:
    """Wait for an event other than ``known`` about the definition of a custom resource.

    Raises:
        ApiError: the watch fails or ends.
    """
    async with api.watch(_DEFINITIONS, _watch_query(path)) as lines:
        async for line in lines:
            if line != known:
                return line
    raise ApiError("the API server ended the watch")


async def _discover(api: Api, path: str, kind: type[T]) -> T:
    try:
        return _decode(await api.request("GET", path), kind)
    except ApiError as err:
        if err.status not in _NO_EVIDENCE:
            raise
        return kind()


async def _has_definition(api: Api, path: str) -> bool:
    query = {**_watch_query(path), "timeoutSeconds": str(_WATCH_S)}
    try:
        with anyio.fail_after(TIMEOUT_S):
            async with api.watch(_DEFINITIONS, query) as lines:
                kinds = [_decode(line, _Event).type async for line in lines]
    except TimeoutError:
        raise ApiError("the API server did not end a watch in time") from None
    except ApiError as err:
        if err.status not in _NO_EVIDENCE:
            raise
        return False
    if "ERROR" in kinds:
        raise ApiError("the API server ended the watch")
    return bool(kinds) and kinds[-1] != "DELETED"


def _watch_query(path: str) -> dict[str, str]:
    group, _, plural = path.split("/")[-3:]
    return {"watch": "true", "fieldSelector": f"metadata.name={plural}.{group}"}


def _decode(body: bytes, kind: type[T]) -> T:
    try:
        return msgspec.json.decode(body, type=kind)
    except (msgspec.DecodeError, RecursionError, UnicodeDecodeError) as err:
        raise ApiError(f"the API server's response cannot be parsed: {err}") from err
