"""What all endpoints share: forms, routes that accept one method each, and responses.

Forms are as Weave Net's clients send them: ``peer=a&peer=b&replace=true`` as body or query.

A handler raises its errors. :func:`error_response` turns each of them into one line of plain text,
and :data:`_STATUSES` has the HTTP status.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable, Mapping
from typing import Final
from urllib.parse import parse_qsl

import msgspec
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route

from weftnet.api.guard import RefusedError
from weftnet.api.views.printable import printable
from weftnet.api.views.template import RenderError, TemplateError
from weftnet.base.errors import (
    AllocationError,
    ClaimConflictError,
    ConfigError,
    NoAddressError,
    NotStoredError,
    OutOfBoundsError,
    PlatformError,
    WriteError,
)
from weftnet.linux.errors import InterfaceExistsError, lacks_resources

JSON: Final = "application/json"
#: The status of a request whose client has disconnected, as in nginx.
CLIENT_GONE: Final = 499
FIELDS_MAX: Final = 1000

Endpoint = Callable[[Request], Awaitable[Response]]

#: The endpoints that have a column of their own in the table, by the first word of their path.
_COLUMNS: Final = {"attach": 1, "audit": 1, "expose": 2}


class FormError(ValueError):
    """The refusal of a form; one sentence."""


class PeersForm(msgspec.Struct, frozen=True):
    """The form of ``/connect`` and ``/forget``.

    ``peers`` are in the order given, each once; ``replace`` is True only for "true", as in Weave
    Net.
    """

    peers: list[str]
    replace: bool


def parse_peers(body: bytes, query: str = "") -> PeersForm:
    """Parse the form of ``/connect`` and ``/forget``: URL-encoded bytes, fields of the body first.

    Raises:
        FormError: more than FIELDS_MAX fields, an unknown field, or a peer that is not plain text.
    """
    fields = fields_of(body, query)
    peers: dict[str, None] = {}
    replace: str | None = None
    for name, value in fields:
        if name == "peer":
            text = value.strip()
            if not text or not text.isprintable() or "\ufffd" in text:
                raise FormError(f"invalid peer name {json.dumps(value)}, should be host[:port]")
            peers[text] = None
        elif name == "replace":
            replace = value if replace is None else replace
        else:
            raise FormError(f"unknown field {name!r}; known here: peer, replace")
    return PeersForm(list(peers), replace == "true")


def fields_of(body: bytes, query: str) -> list[tuple[str, str]]:
    """Return names and values, those of the body first. Raises FormError for too many."""
    return _fields(body.decode("utf-8", "replace")) + _fields(query)


def _fields(text: str) -> list[tuple[str, str]]:
    try:
        return parse_qsl(text, keep_blank_values=True, max_num_fields=FIELDS_MAX)
    except ValueError as err:
        raise FormError(f"more than {FIELDS_MAX} fields") from err


#: Error → HTTP status. A class that is missing has the status of its base. With None the error is a
#: bug: the server logs it and responds with 500.
_STATUSES: Final[Mapping[type[Exception], tuple[int | None, int, int]]] = {
    # others, /attach and /audit, /expose
    FormError: (400, 400, 400),
    ConfigError: (400, 400, 400),
    TemplateError: (400, 400, 400),
    RenderError: (500, 500, 500),
    OutOfBoundsError: (400, 400, 400),
    ClaimConflictError: (400, 400, 400),
    NoAddressError: (503, 503, 503),
    NotStoredError: (503, 503, 503),
    WriteError: (503, 503, 503),
    AllocationError: (400, 400, 503),
    InterfaceExistsError: (None, 409, 503),
    PlatformError: (None, 500, 503),
}


def route(path: str, endpoint: Endpoint, method: str = "GET") -> Route:
    """Make a route that accepts ``method`` alone; GET does not bring HEAD with it."""
    made = Route(path, endpoint, methods=[method])
    made.methods = {method}
    return made


def text_response(text: str, code: int = 200) -> Response:
    """Return a response in plain text; an empty one has no content type, as in Weave Net."""
    return PlainTextResponse(text, code) if text else Response(status_code=code)


async def error_response(request: Request, error: Exception) -> Response:
    """Return the response to a request whose handler has raised an error."""
    if isinstance(error, RefusedError):
        # what is left of the body is not read
        return PlainTextResponse(f"{error}\n", error.status, headers={"Connection": "close"})
    statuses = next(_STATUSES[kind] for kind in type(error).__mro__ if kind in _STATUSES)
    status = statuses[_COLUMNS.get(request.scope["path"].split("/")[1], 0)]
    if lacks_resources(error):
        status = 503
    if status is None:
        raise error
    return PlainTextResponse(f"{printable(str(error))}\n", status)


#: The handlers of a Starlette application.
ERROR_HANDLERS: Final = dict.fromkeys((RefusedError, *_STATUSES), error_response)
