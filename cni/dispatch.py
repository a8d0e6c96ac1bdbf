"""This module serves a CNI call: it validates the request, runs the plugin and encodes the result.

Calls for one container run one after the other. While an ADD waits for its address, it holds
nothing that another container's DEL would need. A DEL that fails becomes a *pending release*: the
request is written to disk and retried later, and the runtime gets a success.

The *stub* is the executable that the runtime calls. It passes each call to the node.

Ref: docs/protocol/cni.md#stub-and-node, #errors, #pending-releases, #other-commands.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AsyncExitStack
from typing import Any, Final

import anyio
import msgspec

from weftnet.base.attempts import attempt_together
from weftnet.base.errors import (
    AllocationError,
    ClaimConflictError,
    CniError,
    ConfigError,
    NftError,
    OutOfBoundsError,
    PoolExhaustedError,
    WeftError,
    WriteError,
)
from weftnet.base.keyed_locks import KeyedLocks
from weftnet.base.log import kv
from weftnet.cni.call_order import CallTimer
from weftnet.cni.codes import EXIT_FAILED, CniCode, error_object
from weftnet.cni.config import (
    DEFAULT_TIMEOUT_S,
    decode_object,
    parse_base,
    status_grace_of,
    timeout_of,
)
from weftnet.cni.environment import parse_environment
from weftnet.cni.ipams import DelegateError
from weftnet.cni.orphans import Orphans
from weftnet.cni.pending_releases import PendingRelease, PendingReleases, file_name
from weftnet.cni.plugin import Call, Plugin
from weftnet.cni.readiness import LastReady, Readiness
from weftnet.cni.request import (
    CniRequest,
    CniResponse,
)
from weftnet.cni.result import NEWEST, SUPPORTED, Result, encode, require, version_result
from weftnet.linux.errors import (
    BridgeMissingError,
    InterfaceExistsError,
    NetnsError,
    NetnsGoneError,
    lacks_resources,
)

log = logging.getLogger(__name__)

#: Commands that concern a single attachment.
_PER_ATTACHMENT: Final = ("ADD", "DEL", "CHECK")
#: Time for a DEL that has timed out to be stored as a pending release. The stub waits three seconds
#: beyond the call's timeout.
_GRACE_S: Final = 1.0
#: Errors that a retry of the same request cannot resolve.
_PERMANENT: Final = (
    CniCode.UNDECODABLE,
    CniCode.INVALID_CONFIG,
    CniCode.BAD_ENVIRONMENT,
    CniCode.INCOMPATIBLE_VERSION,
)


#: Raises CniError if a container may not start yet; its runtime then tries again.
Admission = Callable[[CniRequest], Awaitable[None]]
#: Raises CniError if the node cannot add this container yet.
Precondition = Callable[[Call], Awaitable[None]]


class Dispatcher:
    """Runs CNI calls on their plugins.

    ``plugins`` maps the name by which a runtime calls the stub to the plugin. ``readiness`` returns
    the node's problem, if it has one. Each call holds its container's lock from ``locks``.

    ``precondition`` is awaited before an ADD changes anything. ``admission`` is awaited before the
    response to a successful ADD is sent, because the container's programs start on that response.
    """

    def __init__(
        self,
        plugins: Mapping[str, Plugin],
        pending: PendingReleases,
        served: LastReady,
        readiness: Readiness | None,
        orphans: Orphans,
        locks: KeyedLocks,
        admission: Admission | None = None,
        precondition: Precondition | None = None,
    ) -> None:
        self._precondition = precondition
        self._admission = admission
        self._plugins = plugins
        self._pending = pending
        self._served = served
        self._readiness = readiness
        self._orphans = orphans
        self._locks = locks

    async def handle(
        self, request: CniRequest, netns_fd: int | None, timer: CallTimer | None = None
    ) -> CniResponse:
        """Serve one call, and return its result or error as a response.

        This method has no timeout. To enforce one, the caller runs :meth:`overdue` concurrently.
        """
        begin = time.monotonic()
        command = request.variables.get("CNI_COMMAND", "")[:16]
        try:
            response = await self._serve(request, netns_fd, timer)
        except CniError as err:
            response = _failed(err, request)
            _log_failure(request, err)
        except Exception as err:
            # a bug of ours: the runtime gets an error, and the node keeps running
            log.exception("CNI call failed by an internal error", extra=kv(command=command))
            internal = CniError(CniCode.INTERNAL, "internal error", f"{type(err).__name__}: {err}")
            response = _failed(internal, request)
        log.debug(
            "CNI call",
            extra=kv(command=command, status=response.status, took_s=time.monotonic() - begin),
        )
        return response

    async def overdue(self, request: CniRequest, timer: CallTimer) -> CniResponse:
        """Wait until the call times out; return an error response that names the cause."""
        command = request.variables.get("CNI_COMMAND", "")[:16]
        try:
            timeout_s = timeout_of(decode_object(request.config))
        except CniError:
            timeout_s = DEFAULT_TIMEOUT_S
        await timer.await_timeout(timeout_s)
        problem = None if self._readiness is None else self._readiness()
        container = request.variables.get("CNI_CONTAINERID", "")
        cause = timer.cause(container) if problem is None else problem.reason
        if command == "DEL":  # give the DEL time to be stored as pending, which counts as success
            timer.limit.cancel()
            await anyio.sleep(_GRACE_S)
        error = _not_done(command, timeout_s, cause)
        _log_failure(request, error)
        return _failed(error, request)

    async def _serve(
        self, request: CniRequest, netns_fd: int | None, timer: CallTimer | None
    ) -> CniResponse:
        environment = parse_environment(request.variables)
        if environment.command == "VERSION":
            given = decode_object(request.config).get("cniVersion") if request.config else None
            return CniResponse(0, _json(version_result(given)))
        plugin = self._plugins.get(request.personality)
        if plugin is None:
            raise CniError(
                CniCode.GENERAL,
                f"this node has no plugin {request.personality[:64]}",
                f"it serves {', '.join(self._plugins)}",
            )
        try:
            base = parse_base(request.config)
            require(environment.command, base.version)
        except CniError as err:
            if environment.command != "DEL":
                raise
            # A DEL with an unreadable configuration identifies nothing to release. If we returned
            # an error, the runtime would repeat the DEL for ever.
            log.warning("DEL ignored, its configuration cannot be read", extra=kv(err=err))
            return CniResponse(0)
        call = Call(environment, base, netns_fd)
        limit = anyio.CancelScope() if timer is None else timer.limit
        result = await self._in_order(plugin, call, request, limit)
        if environment.command == "ADD":
            self._orphans.begin(request, netns_fd)
        elif environment.command == "DEL":
            self._orphans.end(request)
        stdout = b"" if result is None else _json(encode(result, base.version))
        return CniResponse(0, stdout, "".join(f"{note}\n" for note in call.notes).encode())

    async def _in_order(
        self, plugin: Plugin, call: Call, request: CniRequest, limit: anyio.CancelScope
    ) -> Result | None:
        command = call.environment.command
        timeout_s = timeout_of(call.base.raw)
        try:
            with limit:
                async with AsyncExitStack() as held:
                    if command == "ADD" and self._precondition is not None:
                        await self._precondition(call)
                    if command in _PER_ATTACHMENT:
                        await held.enter_async_context(self._locks.hold(call.container_id))
                        if command != "DEL":
                            await self._release_first(call.container_id, request)
                    if command == "STATUS":
                        self._require_ready(call)
                    result = await _run(plugin, call)
                    if command == "ADD" and self._admission is not None:
                        await self._admission(request)
                    return result
            error = _not_done(command, timeout_s)
        except TimeoutError as err:
            error = _not_done(command, timeout_s)
            if command != "DEL":
                raise error from err
        except CniError as err:
            if command != "DEL":
                raise
            error = err
        await self._defer(call, request, error)
        return None

    def _require_ready(self, call: Call) -> None:
        """Fail STATUS while the node has a problem; :class:`LastReady` explains the grace period.

        Raises:
            CniError: the node has a problem. If ``statusGrace`` is above 0, only a problem that
                harms running containers counts, and only after the grace period.
        """
        problem = None if self._readiness is None else self._readiness()
        grace_s = status_grace_of(call.base.raw)
        if problem is None or (grace_s and not problem.is_grave):
            self._served.note()
        elif not self._served.is_within(grace_s):
            raise CniError(problem.code, problem.reason)

    async def _defer(self, call: Call, request: CniRequest, error: CniError) -> None:
        """Write a failed DEL to the disk, so that neither an address leaks nor a pod hangs.

        Raises:
            CniError: the request is invalid, another plugin failed, or the write failed.
        """
        if isinstance(error, DelegateError) or error.code in (
            CniCode.BAD_ENVIRONMENT,
            CniCode.INVALID_CONFIG,
        ):
            raise error
        try:
            await self._pending.write(request)
        except OSError as err:
            raise CniError(
                CniCode.TRY_AGAIN,
                error.message,
                f"{error.details}; and the release cannot be stored: {err}".lstrip("; "),
            ) from err
        call.notes.append(f"the release is pending and will be retried: {error}")
        log.warning(
            "release failed, will retry",
            extra=kv(container=call.container_id, ifname=call.ifname, err=error),
        )

    async def _release_first(self, container_id: str, request: CniRequest) -> None:
        """Run the pending releases of a container, before it gets a new address.

        Raises:
            CniError: a pending release of this ADD's interface has failed again. If the ADD went
                on, a later retry of that release would undo it.
        """
        is_add = request.variables["CNI_COMMAND"] == "ADD"
        for entry in await self._pending.of_container(container_id):
            if not await self._release(entry) and is_add and entry.path.name == file_name(request):
                raise CniError(
                    CniCode.TRY_AGAIN, "an earlier DEL of this interface is still pending"
                )

    async def drain(self) -> int:
        """Run the pending releases, and return how many remain pending."""
        left: list[PendingRelease] = []

        async def run(entry: PendingRelease) -> None:
            async with self._locks.hold(entry.request.variables.get("CNI_CONTAINERID", "")):
                # if the file is gone, another call for the container has run the release
                if entry.path.exists() and not await self._release(entry):
                    left.append(entry)

        await attempt_together(map(run, await self._pending.entries()))
        return len(left)

    async def _release(self, entry: PendingRelease) -> bool:
        plugin = self._plugins.get(entry.request.personality)
        try:
            if plugin is not None:
                base = parse_base(entry.request.config)
                call = Call(parse_environment(entry.request.variables), base)
                with anyio.fail_after(timeout_of(call.base.raw)):
                    await _run(plugin, call)
        except (CniError, TimeoutError) as err:
            details = kv(file=entry.path.name, err=err)
            if not isinstance(err, CniError) or err.code not in _PERMANENT:
                log.warning("release failed, will retry", extra=details)
                return False
            log.warning("release dropped, its request is invalid", extra=details)
        try:
            await self._pending.done(entry)
        except OSError as err:
            log.warning("release stays pending", extra=kv(file=entry.path.name, err=err))
            return False
        return True


def _not_done(command: str, timeout_s: float, reason: str = "") -> CniError:
    return CniError(CniCode.TRY_AGAIN, f"{command} was not done within {timeout_s:g} s", reason)


def _log_failure(request: CniRequest, err: CniError) -> None:
    log.warning(
        "CNI call failed",
        extra=kv(
            command=request.variables.get("CNI_COMMAND", "")[:16],
            container=request.variables.get("CNI_CONTAINERID", "")[:64],
            ifname=request.variables.get("CNI_IFNAME", "")[:15],
            code=int(err.code),
            err=err,
        ),
    )


async def _run(plugin: Plugin, call: Call) -> Result | None:
    """Run the command of a call.

    Raises:
        CniError: the command failed; any other error of ours is translated.
    """
    try:
        match call.environment.command:
            case "ADD":
                return await plugin.add(call)
            case "DEL":
                await plugin.delete(call)
            case "CHECK":
                await plugin.check(call)
            case "GC":
                await plugin.collect(call)
            case "STATUS":
                await plugin.status(call)
    except CniError:
        raise
    except WeftError as err:
        raise translate(err) from err
    return None


def translate(error: WeftError) -> CniError:
    """Return the CNI error for any error of ours."""
    code = CniCode.GENERAL
    match error:
        case NetnsError():
            code = CniCode.INVALID_NETNS
        case NetnsGoneError():
            code = CniCode.UNKNOWN_CONTAINER
        case InterfaceExistsError():
            code = CniCode.INTERFACE_EXISTS
        case BridgeMissingError():
            code = CniCode.BRIDGE_MISSING
        case WriteError():
            code = CniCode.IO_FAILURE
        case OutOfBoundsError() | ConfigError():
            code = CniCode.INVALID_CONFIG
        case PoolExhaustedError():
            code = CniCode.POOL_EXHAUSTED
        case ClaimConflictError():
            code = CniCode.ADDRESS_IN_USE
        case AllocationError() | NftError():
            code = CniCode.TRY_AGAIN
        case _ if lacks_resources(error):
            code = CniCode.TRY_AGAIN
    return CniError(code, str(error))


def _failed(error: CniError, request: CniRequest) -> CniResponse:
    return CniResponse(EXIT_FAILED, _json(error_object(error, _version(request.config))))


def _version(config: bytes) -> str:
    """Return the CNI version to name in an error, even if the configuration cannot be read."""
    try:
        given = decode_object(config).get("cniVersion", SUPPORTED[0])
    except CniError:
        return NEWEST
    return given if given in SUPPORTED else NEWEST


def _json(shape: Mapping[str, Any]) -> bytes:
    return msgspec.json.format(msgspec.json.encode(shape), indent=4) + b"\n"
