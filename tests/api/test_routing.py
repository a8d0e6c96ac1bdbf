"""Tests of the HTTP status code that each endpoint returns for each error."""

from __future__ import annotations

import errno

import pytest
from starlette.requests import Request

from weftnet.api.guard import RefusedError
from weftnet.api.routing import error_response
from weftnet.base.errors import (
    AllocationError,
    ClaimConflictError,
    ConfigError,
    NetlinkError,
    NoAddressError,
    NotHeldError,
    NotStoredError,
    OutOfBoundsError,
    RequestCancelledError,
)
from weftnet.linux.errors import InterfaceExistsError, NetnsGoneError
from weftnet.state.store import StateWriteError

PAGES = ("/ip/c1", "/attach/c1", "/expose")


@pytest.mark.anyio
@pytest.mark.parametrize(
    ("error", "statuses"),
    [
        (ConfigError("no\nsuch"), (400, 400, 400)),
        (StateWriteError("disk full"), (503, 503, 503)),
        (NetlinkError("enter", "/x", "no thread", errno.EAGAIN), (503, 503, 503)),
        (NetlinkError("configure", "veth0", "bridge is full", errno.EXFULL), (503, 503, 503)),
        (AllocationError("no"), (400, 400, 503)),
        (NotHeldError("no"), (400, 400, 503)),
        (RequestCancelledError("no"), (400, 400, 503)),
        (ClaimConflictError("no"), (400, 400, 400)),
        (OutOfBoundsError("no"), (400, 400, 400)),
        (NoAddressError("no"), (503, 503, 503)),
        (NotStoredError("no"), (503, 503, 503)),
        (NetlinkError("set", "eth0", "no"), (None, 500, 503)),
        (NetnsGoneError("open", "/x", "no"), (None, 500, 503)),
        (InterfaceExistsError("create", "eth0", "no"), (None, 409, 503)),
        (RefusedError(413, "too long"), (413, 413, 413)),
    ],
    ids=lambda value: type(value).__name__,
)
async def test_each_error_has_one_status_for_an_endpoint(
    error: Exception, statuses: tuple[int | None, ...]
) -> None:
    for path, status in zip(PAGES, statuses, strict=True):
        request = Request({"type": "http", "method": "POST", "path": path, "headers": []})
        if status is None:  # nothing there asks the kernel: a bug, which the server logs
            with pytest.raises(type(error)):
                await error_response(request, error)
            continue
        answer = await error_response(request, error)
        assert answer.status_code == status
        assert bytes(answer.body).endswith(b"\n")
        assert bytes(answer.body).count(b"\n") == 1
