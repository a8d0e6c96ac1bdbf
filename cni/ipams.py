"""This module selects the IPAM that a CNI configuration names, and runs external IPAM plugins.

It also claims another IPAM's addresses from the node's allocator if they lie in the allocation
range, so that no address is given out twice.

Ref: docs/protocol/cni.md#other-ipam-plugins, #host-local.
"""

from __future__ import annotations

import errno
import logging
import os
import shutil
import subprocess
from ipaddress import IPv4Interface, IPv4Network
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import anyio
import anyio.abc

from weftnet.base.errors import ClaimConflictError, CniError, NotHeldError, WeftError
from weftnet.base.log import kv
from weftnet.cni.codes import CniCode
from weftnet.cni.config import BUILT_IN_IPAM, decode_object
from weftnet.cni.plugin import Call, Plugin
from weftnet.cni.result import Result, decode
from weftnet.host.files import HostFiles
from weftnet.ipam.service import mapping_of
from weftnet.linux.errors import NO_TASK

if TYPE_CHECKING:
    from weftnet.ipam.service import IpamService

log = logging.getLogger(__name__)


_DELEGATE_UNDO_S: Final = 5
_OUTPUT_LEN_MAX: Final = 4 << 20
_BUSY_TRIES: Final = 20
_BUSY_PAUSE_S: Final = 0.02
#: Values of ``ipam.type`` that select our own host-local, which replaces the reference plugin.
HOST_LOCAL_TYPES: Final = ("host-local", "weft-host-local")
#: The IPAM type that needs the container's interface to exist, to query a DHCP server through it.
NEEDS_INTERFACE: Final = "dhcp"
_UNDO_TIMEOUT_S: Final = 10
_EVERYWHERE: Final = IPv4Network("0.0.0.0/0")


class DelegateError(CniError):
    """Another plugin's error, which the runtime gets unchanged."""


class DelegatedIpam:
    """An IPAM plugin in CNI_PATH, run as a runtime runs it: in the host's root directory."""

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
                    CniCode.GENERAL, "IPAM plugin failed to allocate IP address", self._plugin
                )
            if result.links:
                raise CniError(
                    CniCode.GENERAL,
                    f"{self._plugin} is not an IPAM plugin",
                    "its result has interfaces",
                )
            return result
        except BaseException:
            with anyio.move_on_after(_DELEGATE_UNDO_S, shield=True):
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
        # Use chroot's full path, because the runtime's environment may have a different PATH.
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
                CniCode.BAD_ENVIRONMENT,
                "environment variable CNI_PATH is missing",
                f"needed for {self._plugin}",
            )
        for directory in directories:
            path = str(Path(directory, self._plugin))
            seen = self._files.path(path)
            if Path(seen).is_file() and os.access(seen, os.X_OK):
                return path
        raise CniError(
            CniCode.GENERAL,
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
            if err.errno == errno.EAGAIN:
                raise CniError(CniCode.TRY_AGAIN, f"cannot run {argv[-1]}", NO_TASK) from err
            if err.errno != errno.ETXTBSY or not left:
                reason = err.strerror or str(err)
                raise CniError(CniCode.GENERAL, f"cannot run {argv[-1]}", reason) from err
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
            except anyio.BrokenResourceError, anyio.ClosedResourceError:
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
    return CniError(CniCode.GENERAL, f"plugin {plugin} failed with status {status}", output[:4096])


class Ipams:
    """All IPAMs of a node. ``weave`` is None on a node that allocates no addresses."""

    def __init__(self, weave: Plugin | None, local: Plugin, files: HostFiles) -> None:
        self._files = files
        self._weave = weave
        self._local = local

    def of_type(self, ipam_type: str) -> Plugin:
        """Return the IPAM that ``ipam.type`` names.

        Raises:
            CniError: code 11, the type is Weave's own IPAM, and allocation is switched off.
        """
        if ipam_type in BUILT_IN_IPAM:
            if self._weave is None:
                raise no_allocation()
            return self._weave
        if ipam_type in HOST_LOCAL_TYPES:
            return self._local
        return DelegatedIpam(ipam_type, self._files)


def no_allocation() -> CniError:
    """Return the error for a request to Weave's own IPAM on a node that allocates no addresses."""
    return CniError(CniCode.TRY_AGAIN, "this node allocates no addresses", "name another ipam.type")


class AddressClaims:
    """The claims that one ADD makes on addresses from another IPAM, for the owner ``ident``.

    An IPAM such as host-local knows nothing of the node's allocator. If that IPAM allocates from
    the node's allocation range, two containers on any hosts could get the same address. Therefore
    each such address is claimed from the allocator, which means that it is reserved there.

    If the address is in use, it is returned to the IPAM, and the IPAM is asked again. The ADD fails
    when the IPAM offers a refused address for the second time. A claim does not wait for
    unreachable peers, because such an IPAM is expected to work without them.

    ``addresses`` is None on a node without an allocator, where nothing needs to be claimed.
    """

    def __init__(self, addresses: IpamService | None, ident: str) -> None:
        self._addresses = addresses
        self._ident = ident
        #: Claimed addresses that the ident did not hold before.
        self.made: list[IPv4Interface] = []

    async def obtain(self, call: Call, ipam: Plugin) -> Result:
        """Run the IPAM's ADD and claim the addresses that it returns.

        Raises:
            ClaimConflictError: every address that the IPAM offers is in use.
            CniError, WeftError: the IPAM returns no address, or the claim cannot be recorded. After
                any error the addresses are released.
        """
        refused: set[IPv4Interface] = set()
        while True:
            given = await ipam.add(call)
            wanted: IPv4Interface | None = None
            try:
                for wanted in self._in_range(given):
                    await self._claim(wanted)
                return given
            except ClaimConflictError:
                await self.release(call, ipam)
                if wanted is None or wanted in refused:
                    raise
                refused.add(wanted)
            except BaseException:
                await self.release(call, ipam)
                raise

    def _in_range(self, given: Result) -> list[IPv4Interface]:
        if self._addresses is None:
            return []
        mapping = mapping_of(self._addresses)
        found = (mapping.ring_address(ip.address) for ip in given.ips)
        return [one for one in found if one is not None and one.ip in mapping.universe]

    async def _claim(self, address: IPv4Interface) -> None:
        if self._addresses is None:
            return
        held = await self._addresses.lookup(self._ident, _EVERYWHERE)
        await self._addresses.claim(self._ident, address, no_error_on_unknown=True)
        if address.ip not in {each.ip for each in held}:
            self.made.append(address)

    async def release(self, call: Call, ipam: Plugin) -> None:
        """Undo the claims and the IPAM's ADD; log failures instead of raising them."""
        with anyio.move_on_after(_UNDO_TIMEOUT_S, shield=True):
            try:
                while self.made and self._addresses is not None:
                    await _free(self._addresses, self._ident, self.made.pop())
                await ipam.delete(call)
            except (WeftError, OSError) as err:
                log.error("cannot release address", extra=kv(container=call.container_id, err=err))


async def _free(addresses: IpamService, ident: str, address: IPv4Interface) -> None:
    try:
        await addresses.free(ident, address.ip)
    except NotHeldError:
        return
