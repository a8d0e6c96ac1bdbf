"""Delegation to third-party IPAM plugins, run as a runtime runs them: in the host's root directory.

Source of truth: docs/protocol/cni.md#other-ipam-plugins.
"""

from __future__ import annotations

import errno
import os
import shutil
import subprocess
from pathlib import Path
from typing import Any, Final

import anyio
import anyio.abc

from weftnet.base.errors import CniError
from weftnet.cni.codes import Code
from weftnet.cni.config import decode_object
from weftnet.cni.plugin import Call
from weftnet.cni.result import Result, decode
from weftnet.host.files import HostFiles

_UNDO_TIMEOUT_S: Final = 5
_OUTPUT_LEN_MAX: Final = 4 << 20
_BUSY_TRIES: Final = 20
_BUSY_PAUSE_S: Final = 0.02


class DelegateError(CniError):
    """Another plugin's error, which the runtime gets unchanged."""


class DelegatedIpam:
    """An IPAM plugin whose executable is in CNI_PATH."""

    def __init__(self, plugin: str, files: HostFiles) -> None:
        self._plugin = plugin
        self._files = files

    async def add(self, call: Call) -> Result:
        """Run the plugin's ADD; after a failure run its DEL, too.

        Raises:
            CniError: as :meth:`_run`; also if the plugin returns no address.
        """
        try:
            stdout = await self._run(call, "ADD")
            result = (
                decode(decode_object(stdout), call.base.version) if stdout.strip() else Result()
            )
            if not result.ips:
                raise CniError(
                    Code.GENERAL, "IPAM plugin failed to allocate IP address", self._plugin
                )
            if result.links:
                raise CniError(
                    Code.GENERAL,
                    f"{self._plugin} is not an IPAM plugin",
                    "its result has interfaces",
                )
            return result
        except BaseException:
            with anyio.move_on_after(_UNDO_TIMEOUT_S, shield=True):
                try:
                    await self._run(call, "DEL")
                except CniError as err:
                    call.notes.append(f"DEL after the failed ADD: {err}")
            raise

    async def delete(self, call: Call) -> None:
        """Run the plugin's DEL."""
        await self._pass(call, "DEL")

    async def check(self, call: Call) -> None:
        """Run the plugin's CHECK."""
        await self._pass(call, "CHECK")

    async def collect(self, call: Call) -> None:
        """Run the plugin's GC."""
        await self._pass(call, "GC")

    async def status(self, call: Call) -> None:
        """Run the plugin's STATUS."""
        await self._pass(call, "STATUS")

    async def _pass(self, call: Call, command: str) -> None:
        try:
            await self._run(call, command)
        except CniError as err:
            raise DelegateError(err.code, err.message, err.details) from err

    async def _run(self, call: Call, command: str) -> bytes:
        """Run the plugin with the call's configuration and environment; return what it prints.

        Its standard error goes to the call's notes. Cancelling kills it.

        Raises:
            CniError: the plugin's own error; or code 100, the plugin cannot be run, or failed
                without naming a reason.
        """
        path = self._find(call)
        # the full path: the runtime's environment, which applies here, may have another PATH
        chroot = shutil.which("chroot") or "/usr/sbin/chroot"
        argv = [chroot, self._files.root, path] if self._files.root else [path]
        environment = {**call.environment.variables, "CNI_COMMAND": command}
        async with await _start(argv, environment) as process:
            try:
                stdout, stderr = await _communicate(process, call.base.given)
                status = await process.wait()
            except BaseException:
                process.kill()
                raise
        call.notes.extend(stderr.decode(errors="replace").splitlines())
        if status == 0:
            return stdout
        raise _error_of(self._plugin, status, stdout, stderr)

    def _find(self, call: Call) -> str:
        """Return the host's path of the first executable with the plugin's name in CNI_PATH.

        Raises:
            CniError: code 4, CNI_PATH is missing; code 100, no directory has such an executable.
        """
        directories = call.environment.path
        if not directories:
            raise CniError(
                Code.BAD_ENVIRONMENT,
                "environment variable CNI_PATH is missing",
                f"needed for {self._plugin}",
            )
        for directory in directories:
            path = str(Path(directory, self._plugin))
            seen = self._files.path(path)
            if Path(seen).is_file() and os.access(seen, os.X_OK):
                return path
        raise CniError(
            Code.GENERAL,
            f'failed to find plugin "{self._plugin}"',
            f"in path {':'.join(directories)}",
        )


async def _start(argv: list[str], environment: dict[str, str]) -> anyio.abc.Process:
    for left in reversed(range(_BUSY_TRIES)):
        try:
            return await anyio.open_process(
                argv,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                env=environment,
                cwd="/",
            )
        except OSError as err:
            if err.errno != errno.ETXTBSY or not left:
                reason = err.strerror or str(err)
                raise CniError(Code.GENERAL, f"cannot run {argv[-1]}", reason) from err
        await anyio.sleep(_BUSY_PAUSE_S)  # the executable is being written
    raise AssertionError("the last round returns or raises")


async def _communicate(process: anyio.abc.Process, given: bytes) -> tuple[bytes, bytes]:
    outputs: dict[str, bytes] = {}

    async def collect(name: str, stream: anyio.abc.ByteReceiveStream | None) -> None:
        parts = []
        length = 0
        if stream is not None:
            async for part in stream:
                length += len(part)
                if length <= _OUTPUT_LEN_MAX:
                    parts.append(part)
        outputs[name] = b"".join(parts)

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(collect, "stdout", process.stdout)
        tasks.start_soon(collect, "stderr", process.stderr)
        if process.stdin is not None:
            try:
                await process.stdin.send(given)
                await process.stdin.aclose()
            except (anyio.BrokenResourceError, anyio.ClosedResourceError):
                pass  # a plugin need not read its whole standard input
    return outputs["stdout"], outputs["stderr"]


def _error_of(plugin: str, status: int, stdout: bytes, stderr: bytes) -> CniError:
    shape: dict[str, Any] = {}
    try:
        shape = decode_object(stdout)
    except CniError:
        pass
    code, message, details = (shape.get(key) for key in ("code", "msg", "details"))
    if isinstance(code, int) and isinstance(message, str):
        return CniError(code, message, details if isinstance(details, str) else "")
    output = stderr.decode(errors="replace").strip() or stdout.decode(errors="replace").strip()
    return CniError(Code.GENERAL, f"plugin {plugin} failed with status {status}", output[:4096])
