"""The I/O shell of a reflector: sends its requests and reports changes of the cache."""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from typing import Final, TypeVar

import anyio

from weftnet.base.log import kv
from weftnet.cluster.api import Api
from weftnet.cluster.definitions import is_defined, new_definition
from weftnet.cluster.errors import NOT_FOUND, ApiError
from weftnet.cluster.reflector import ApiRequest, Reflector

log = logging.getLogger(__name__)

T = TypeVar("T")

#: Time that the API server needs to serve a collection after its definition has changed.
_SERVED_S: Final = 0.3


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
