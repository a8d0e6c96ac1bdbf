"""Sends the requests of commands to a node's HTTP API.

The addresses of ``--http-addr`` are tried in order. An address is skipped if nothing listens there,
or if the user may not open it. The first response is used, even if it is an error.

While control restarts or is replaced, nothing responds, but the node's lock stays held. A request
is then repeated for up to ``TIMEOUT_S``, also if control has ended in the middle of it. That is
safe, because the same request twice has the effect of one.
"""

from __future__ import annotations

import json
import math
import os
import time
from collections.abc import Callable, Sequence
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlencode

from weftnet.api.http_addr import OPTION, HttpAddr, UnixAddr, parse_http_addrs
from weftnet.base.errors import ConfigError, WeftError
from weftnet.base.http_request import (
    TARGET_LEN_MAX,
    ConnectionLostError,
    HttpResponse,
    OnLine,
    RequestError,
    RequestTimeoutError,
    ServerDownError,
    request,
)
from weftnet.base.node_container import in_container
from weftnet.linux.lock_holder import holder_of, is_locked
from weftnet.options.common import DEFAULT_BRIDGE, DEFAULT_PREFIX

JSON: Final = "application/json"
EXIT_NOT_LAUNCHED: Final = 1
EXIT_NOT_RUNNING: Final = 2
EXIT_REFUSED: Final = 1
EXIT_NOT_FOUND: Final = 4
TIMEOUT_S: Final = 10.0
#: Timeout of a request that changes the node, which may have to resolve many host names.
_CALL_TIMEOUT_S: Final = 60.0
_RETRY_S: Final = 0.5
#: Interval between the attempts to reach a node whose control is restarting.
_RECONNECT_S: Final = 0.05
#: The beginnings of the paths that exist only while the node serves DNS.
_DNS_PATHS: Final = ("/dns-", "/domain", "/name", "/status/dns")

#: The fields of a query string or a form.
Fields = Sequence[tuple[str, str]]


class NodeUnreachableError(WeftError):
    """The node does not respond. ``exit_code`` is 1 if it was never launched, 2 if stopped."""

    def __init__(self, message: str, exit_code: int, *, denied: bool = False) -> None:
        super().__init__(message)
        self.denied = denied
        self.exit_code = exit_code


class NodeTimeoutError(NodeUnreachableError):
    """The node listens, but has not responded in time."""


class ApiError(WeftError):
    """The node has responded with an error. ``exit_code`` is 4 for status 404, and otherwise 1."""

    def __init__(self, message: str, status: int) -> None:
        super().__init__(message)
        self.status = status
        self.exit_code = EXIT_NOT_FOUND if status == HTTPStatus.NOT_FOUND else EXIT_REFUSED


def get(
    http_addr: str,
    path: str,
    accept: str = "text/plain",
    query: Fields = (),
    timeout_s: float | None = None,
) -> HttpResponse:
    """Send a GET request and return the response, whatever its status.

    Raises:
        NodeUnreachableError: no address responds; the message has the remedy.
        ConfigError: one of the addresses is invalid.
    """
    return _request(
        http_addr, "GET", path, query, {"Accept": accept}, timeout_s=timeout_s or TIMEOUT_S
    )


def call(
    http_addr: str,
    method: str,
    path: str,
    form: Fields = (),
    *,
    query: Fields = (),
    timeout_s: float | None = _CALL_TIMEOUT_S,
) -> str:
    """Send a request with a form, and return the response's text.

    If ``timeout_s`` is None, the call waits indefinitely.

    Raises:
        ApiError: the node refuses the request.
        NodeUnreachableError, ConfigError: as for :func:`get`.
    """
    headers = {"Accept": "text/plain", "Content-Type": "application/x-www-form-urlencoded"}
    content = urlencode(form)
    return check(
        _request(http_addr, method, path, query, headers, content, timeout_s=timeout_s)
    ).text


def call_json(
    http_addr: str,
    method: str,
    path: str,
    body: object = None,
    *,
    query: Fields = (),
    timeout_s: float | None = _CALL_TIMEOUT_S,
) -> Any:
    """Send a request with ``body`` as JSON, and return the decoded response.

    Raises the same errors as :func:`call`.
    """
    headers = {"Accept": JSON, "Content-Type": JSON}
    content = "" if body is None else json.dumps(body)
    return _decode(_request(http_addr, method, path, query, headers, content, timeout_s=timeout_s))


def stream_json(
    http_addr: str, path: str, query: Fields, handle: Callable[[Any], None], timeout_s: float
) -> None:
    """Send a POST request, and call ``handle`` for each line of JSON as it arrives.

    Raises the same errors as :func:`call`.
    """

    def take(line: bytes) -> None:
        handle(_decode(HttpResponse(HTTPStatus.OK, line, path)))

    check(_request(http_addr, "POST", path, query, {}, timeout_s=timeout_s, on_line=take))


def report(http_addr: str) -> tuple[str, dict[str, Any]]:
    """Return the JSON report, as text and decoded. Raises the same errors as :func:`call`."""
    response = get(http_addr, "/report", JSON)
    return response.text, _decode(response)


def unix_sockets(http_addr: str) -> str:
    """Return the Unix sockets among the addresses; "" if there is none."""
    return ",".join(str(each) for each in parse_http_addrs(http_addr) if isinstance(each, UnixAddr))


def sockets_of(http_addr: str) -> str:
    """Return only the Unix sockets among the addresses, for a request that contains a secret.

    TCP is not safe for a secret, because any local user may listen on the port while it is free.

    Raises:
        ConfigError: no address is a Unix socket.
    """
    if not (sockets := unix_sockets(http_addr)):
        raise ConfigError(f"{OPTION}: this command needs the node's Unix socket; give its path")
    return sockets


def check_access(http_addr: str) -> None:
    """Raise NodeUnreachableError if a node runs whose socket this user may not open."""
    try:
        get(http_addr, "/attach")
    except NodeUnreachableError as err:
        if err.denied:
            raise


def is_weftnet(http_addr: str) -> bool | None:
    """Return whether the server at ``http_addr`` is a Weftnet node; None if nothing responds.

    Weave Net has the same port and many of the same endpoints, but its status is never JSON.
    """
    try:
        response = get(http_addr, "/status", JSON)
    except WeftError:
        return None
    if response.is_success:
        return response.text.startswith("{")
    return response.status != HTTPStatus.NOT_FOUND


def refuse_other_api(command: str, http_addr: str) -> None:
    """Raise ConfigError if requests would reach the API of Weave Net, or of another program."""
    if is_weftnet(http_addr) is False:
        raise ConfigError(
            f"{command}: the API at {http_addr} is not that of a Weftnet node, so nothing was "
            "changed; for Weave Net, use its script weave"
        )


def check(response: HttpResponse) -> HttpResponse:
    """Return a successful response; raise ApiError with the node's message for any other."""
    if response.is_success:
        return response
    message = "; ".join(line for line in response.text.splitlines() if line.strip())
    if response.status == HTTPStatus.NOT_FOUND:
        message = f"the node has no endpoint {response.path}: {message}".removesuffix(": ")
        if response.path.startswith(_DNS_PATHS):
            message += "; a node serves no DNS if it runs with --no-dns or in a pod"
    raise ApiError(message or f"the node returned HTTP status {response.status}", response.status)


def _decode(response: HttpResponse) -> Any:
    try:
        return check(response).json()
    except ValueError as err:
        raise ApiError(f"{OPTION}: the response is not JSON; is this a weft node?", 200) from err


def _request(
    http_addr: str,
    method: str,
    path: str,
    query: Fields,
    headers: dict[str, str],
    content: str = "",
    *,
    timeout_s: float | None,
    on_line: OnLine = None,
) -> HttpResponse:
    addresses = parse_http_addrs(http_addr)
    if not addresses:
        raise ConfigError(f"{OPTION}: no address; give that of the node's HTTP API")
    target = f"{path}?{urlencode(query)}" if query else path
    if len(target) > TARGET_LEN_MAX:
        raise ConfigError(f"{path[:64]}: this request is too long")
    send = partial(
        request,
        method=method,
        target=target,
        headers=headers,
        content=content,
        timeout_s=timeout_s,
        on_line=on_line,
    )
    retries = round(min(timeout_s or TIMEOUT_S, TIMEOUT_S) / _RECONNECT_S)
    is_lost = False
    while True:
        response, failures = _try_each(addresses, send, timeout_s, is_stream=on_line is not None)
        # After a failure, 403 means that the request needs the Unix socket that has failed.
        if response and not (failures and response.status == HTTPStatus.FORBIDDEN):
            return response
        denied = [address for address, err in failures.items() if err.denied]
        if method != "GET":
            is_lost |= any(isinstance(err, ConnectionLostError) for err in failures.values())
        is_broken_stream = is_lost and on_line is not None  # A repeat would print lines twice.
        if len(denied) == len(failures) or is_broken_stream or not retries or not _runs(addresses):
            break
        retries -= 1
        time.sleep(_RECONNECT_S)
    if is_lost:
        raise NodeUnreachableError(
            "the node has stopped before it responded; the command may have taken effect, so "
            "repeat it once 'weft status' responds",
            _not_running(addresses).exit_code,
        )
    if denied:
        text = f"permission denied for {denied[0]}; run as root"
        raise NodeUnreachableError(text, EXIT_NOT_LAUNCHED, denied=True)
    if response:
        return response
    raise _not_running(addresses)


def _try_each(
    addresses: Sequence[HttpAddr],
    send: Callable[[Path | str], HttpResponse],
    timeout_s: float | None,
    *,
    is_stream: bool,
) -> tuple[HttpResponse | None, dict[HttpAddr, ServerDownError]]:
    """Return the first response of any address, and why the addresses before it have failed."""
    failures: dict[HttpAddr, ServerDownError] = {}
    for address in addresses:
        server = address.path if isinstance(address, UnixAddr) else str(address)
        try:
            return _when_admitted(partial(send, server), 0 if is_stream else timeout_s), failures
        except ServerDownError as err:
            failures[address] = err
        except RequestTimeoutError as err:
            raise NodeTimeoutError(
                f"the node at {address} has not responded within {timeout_s:g} s: it hangs, or its "
                "host is overloaded; run 'weft doctor'",
                EXIT_NOT_RUNNING,
            ) from err
        except RequestError as err:
            raise NodeUnreachableError(
                f"{OPTION}: no valid response from {address} ({err}); is this a weft node?",
                EXIT_NOT_LAUNCHED,
            ) from err
    return None, failures


def _runs(addresses: Sequence[HttpAddr]) -> bool:
    """Return whether a node or its standby holds its lock next to one of the Unix sockets."""
    from weftnet.control.run_lock import LOCK_NAME, STANDBY_NAME

    # A standby releases its own lock only after it has taken the node's lock, so in this order one
    # of the two checks sees it.
    return any(
        is_locked(each.path.with_name(name))
        for each in addresses
        if isinstance(each, UnixAddr)
        for name in (STANDBY_NAME, LOCK_NAME)
    )


def _when_admitted(send: Callable[[], HttpResponse], wait_s: float | None) -> HttpResponse:
    """Send a request, and retry for up to ``wait_s`` while the response is 429.

    The node responds with 429 while this user has too many connections to it.
    """
    deadline = time.monotonic() + (math.inf if wait_s is None else wait_s)
    while (response := send()).status == HTTPStatus.TOO_MANY_REQUESTS:
        if time.monotonic() + _RETRY_S > deadline:
            break
        time.sleep(_RETRY_S)
    return response


def _not_running(addresses: Sequence[HttpAddr]) -> NodeUnreachableError:
    """Return the error for a node that listens on none of its addresses."""
    from weftnet.cli import pod
    from weftnet.control.run_lock import RunLock
    from weftnet.options.pod_refusals import RESTART

    where = " and ".join(map(str, addresses))
    if pod.in_pod():
        text = f"the node does not respond at {where}; see 'kubectl logs' of this pod"
        return NodeUnreachableError(f"{text}; {RESTART}", EXIT_NOT_RUNNING)
    if in_container():
        text = f"the node does not respond at {where}; wait for its start, or see 'docker logs'"
        return NodeUnreachableError(text, EXIT_NOT_RUNNING)
    locks = {each.path: RunLock(each.path) for each in addresses if isinstance(each, UnixAddr)}
    # weft launch puts a lock file next to the socket, which stays until weft reset or the next
    # boot. If neither the socket nor that file exists, no node has been launched since the last
    # reset or boot.
    if not all(os.path.lexists(path) or os.path.lexists(lock.path) for path, lock in locks.items()):
        return NodeUnreachableError(
            f"no node is running on this host (nothing at {where}); start one with "
            "'weft launch --detach'",
            EXIT_NOT_LAUNCHED,
        )
    for lock in locks.values():
        if (pid := holder_of(lock.path)) is not None:  # The caller may be the supervisor itself.
            launcher = f"process {pid}" if pid > 0 else "in another pid namespace"
            return NodeUnreachableError(
                f"the node ({launcher}) does not respond at {where}: it is starting, "
                "or its socket was removed; wait, or run 'weft stop' and 'weft launch --detach'",
                EXIT_NOT_RUNNING,
            )
    text = f"the node at {where} is not running; run 'weft launch --detach'"
    return NodeUnreachableError(text, EXIT_NOT_RUNNING)


def own_bridge(given: str | None, http_addr: str, db_prefix: str = DEFAULT_PREFIX) -> str:
    """Return ``given``, else the bridge of the node that runs or ran last here, else ``weave``."""
    from weftnet.state.own_bridge import last_bridge

    return given or running_bridge(http_addr) or last_bridge(db_prefix) or DEFAULT_BRIDGE


def running_bridge(http_addr: str) -> str:
    """Return the bridge that the node at this address reports; "" if it reports none."""
    try:
        found = get(http_addr, "/status", JSON).json()
        return str(found["Router"]["Bridge"] or "")
    except WeftError, ValueError, KeyError, TypeError:
        return ""
