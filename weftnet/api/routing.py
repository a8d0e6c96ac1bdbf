"""Helpers that all HTTP endpoints share: form parsing, single-method routes, and error responses.

Forms are parsed as Weave Net's clients send them: ``peer=a&peer=b&replace=true`` in body or query.

A handler reports an error by raising it. :func:`error_response` turns the error into one line of
plain text, with the HTTP status from the table :data:`_STATUSES`.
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

#: The HTTP status of an error depends on the endpoint, so the table :data:`_STATUSES` below has
#: three columns. This maps the first segment of an endpoint's path to its column; the default is 0.
_COLUMNS: Final = {"attach": 1, "audit": 1, "expose": 2}


class FormError(ValueError):
    """An invalid form. The message is one sentence for the client."""


class PeersForm(msgspec.Struct, frozen=True):
    """The form of ``/connect`` and ``/forget``.

    ``peers`` keeps the given order and has no duplicates. As in Weave Net, ``replace`` is True only
    if the field's value is exactly "true".
    """

    peers: list[str]
    replace: bool


def parse_peers(body: bytes, query: str = "") -> PeersForm:
    """Parse the URL-encoded form of ``/connect`` and ``/forget``: first the body, then the query.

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
    """Return the fields of the body, then those of the query. Raises FormError for too many."""
    return _fields(body.decode("utf-8", "replace")) + _fields(query)


def _fields(text: str) -> list[tuple[str, str]]:
    try:
        return parse_qsl(text, keep_blank_values=True, max_num_fields=FIELDS_MAX)
    except ValueError as err:
        raise FormError(f"more than {FIELDS_MAX} fields") from err


#: The HTTP status for each error class. A class that is not listed has the status of its base
#: class. None means that the error is a bug: the server logs it and responds with 500.
_STATUSES: Final[Mapping[type[Exception], tuple[int | None, int, int]]] = {
    # Columns: all other endpoints; /attach and /audit; /expose.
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
    """Make a route that accepts only ``method``. Unlike in Starlette, GET does not imply HEAD."""
    made = Route(path, endpoint, methods=[method])
    made.methods = {method}
    return made


def text_response(text: str, code: int = 200) -> Response:
    """Return a response in plain text; an empty one has no content type, as in Weave Net."""
    return PlainTextResponse(text, code) if text else Response(status_code=code)


async def error_response(request: Request, error: Exception) -> Response:
    """Return the response to a request whose handler has raised an error."""
    if isinstance(error, RefusedError):
        # Close the connection, because the rest of the request's body will not be read.
        return PlainTextResponse(f"{error}\n", error.status, headers={"Connection": "close"})
    statuses = next(_STATUSES[kind] for kind in type(error).__mro__ if kind in _STATUSES)
    status = statuses[_COLUMNS.get(request.scope["path"].split("/")[1], 0)]
    if lacks_resources(error):
        status = 503
    if status is None:
        raise error
    return PlainTextResponse(f"{printable(str(error))}\n", status)


#: The exception handlers for a Starlette application.
ERROR_HANDLERS: Final = dict.fromkeys((RefusedError, *_STATUSES), error_response)
