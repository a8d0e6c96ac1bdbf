"""The route ``POST /ping``, which streams a line of JSON for each probe and each result.

A ping sends frames and opens direct paths. The method is therefore POST, which restricts the route
to callers who may change the node.

Ref: docs/reference/scripting.md#weft-ping.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Annotated, Final, Literal

import anyio
import msgspec
from msgspec import Meta, field
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route
from starlette.types import Receive, Scope, Send

from weftnet.api.guard import read_body
from weftnet.api.routing import FormError, fields_of, route, text_response

RUNNING_MAX: Final = 8


class PingRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The parameters of a ping.

    Without ``target``, all peers are pinged. If ``count`` or the IP ``version`` is 0, the node
    chooses the value.
    """

    target: Annotated[str, Meta(min_length=1, max_length=512)] | None = None
    count: Annotated[int, Meta(ge=0, le=10_000)] = 0
    timeout_s: Annotated[float, Meta(ge=0.01, le=60)] = field(default=2.0, name="timeout")
    interval_s: Annotated[float, Meta(ge=0.01, le=60)] = field(default=1.0, name="interval")
    version: Literal[0, 4, 6] = field(default=0, name="ipv")


Emit = Callable[[msgspec.Struct], Awaitable[None]]
Ping = Callable[[PingRequest, Emit], Awaitable[None]]


def routes(ping: Ping | None) -> list[Route]:
    """Return the route, or no route without ``ping``."""
    if ping is None:
        return []
    running: set[Response] = set()

    async def handle(request: Request) -> Response:
        fields = dict(reversed(fields_of(await read_body(request), request.url.query)))
        try:
            return _Lines(ping, msgspec.convert(fields, PingRequest, strict=False), running)
        except msgspec.ValidationError as err:
            raise FormError(f"invalid ping request: {err}") from err

    return [route("/ping", handle, "POST")]


class _Lines(Response):
    """A response that runs the ping, and ends it when the client disconnects."""

    def __init__(self, ping: Ping, request: PingRequest, running: set[Response]) -> None:
        super().__init__()
        self._ping, self._request, self._running = ping, request, running

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if len(self._running) >= RUNNING_MAX:
            refusal = (
                f"{RUNNING_MAX} pings are running on this node; try again when one has ended\n"
            )
            await text_response(refusal, 429)(scope, receive, send)
            return

        async def emit(record: msgspec.Struct) -> None:
            line = msgspec.json.encode(record) + b"\n"
            await send({"type": "http.response.body", "body": line, "more_body": True})

        async def watch_client() -> None:
            while (await receive())["type"] != "http.disconnect":
                pass
            tasks.cancel_scope.cancel()

        self._running.add(self)
        try:
            headers = [(b"content-type", b"application/jsonl")]
            await send({"type": "http.response.start", "status": 200, "headers": headers})
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(watch_client)
                await self._ping(self._request, emit)
                tasks.cancel_scope.cancel()
        finally:
            self._running.discard(self)
        await send({"type": "http.response.body"})
