"""Routes that accept one method each, as in Weave Net, and the responses to errors.

A handler raises its errors. :func:`error_response` turns each of them into one line of plain text,
and :data:`_STATUSES` has the HTTP status.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Final

from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route

from weftnet.api.forms import FormError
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
)
from weftnet.linux.errors import InterfaceExistsError

Endpoint = Callable[[Request], Awaitable[Response]]

#: The endpoints that have a column of their own in the table, by the first word of their path.
_COLUMNS: Final = {"attach": 1, "audit": 1, "expose": 2}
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
    AllocationError: (400, 400, 503),
    InterfaceExistsError: (None, 409, 503),
    PlatformError: (None, 500, 503),
}


def route(path: str, endpoint: Endpoint, method: str = "GET") -> Route:
    """Make a route that accepts ``method`` alone; GET does not bring HEAD with it."""
    made = Route(path, endpoint, methods=[method])
    made.methods = {method}
    return made


async def error_response(request: Request, error: Exception) -> Response:
    """Return the response to a request whose handler has raised an error."""
    if isinstance(error, RefusedError):
        # what is left of the body is not read
        return PlainTextResponse(f"{error}\n", error.status, headers={"Connection": "close"})
    statuses = next(_STATUSES[kind] for kind in type(error).__mro__ if kind in _STATUSES)
    status = statuses[_COLUMNS.get(request.scope["path"].split("/")[1], 0)]
    if status is None:
        raise error
    return PlainTextResponse(f"{printable(str(error))}\n", status)


#: The handlers of a Starlette application.
ERROR_HANDLERS: Final = dict.fromkeys((RefusedError, *_STATUSES), error_response)
