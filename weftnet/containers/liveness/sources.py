"""The polled sources, each of which reports whether containers still exist.

The sources are the bridge's ports, network namespaces, Docker and podman, the CRI, and the kernel's
boot id. :mod:`weftnet.containers.liveness.service` queries them.

Ref: docs/protocol/attachments.md#sources.
"""

from __future__ import annotations

import logging
import os
import re
import sys
from collections.abc import Awaitable, Callable, Container, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import anyio

from weftnet.base.errors import ConfigError, NetlinkError
from weftnet.base.files import exists
from weftnet.base.importing import with_our_code
from weftnet.base.log import kv
from weftnet.base.threads import run_in_thread
from weftnet.containers.host_access import HostAccess
from weftnet.containers.inventory import marked_keys, restore_names
from weftnet.containers.liveness.core import ContainerState, Observation, WatchRule
from weftnet.containers.liveness.service import LivenessSource
from weftnet.containers.records import Attachment, Key, has_link
from weftnet.containers.registry import AttachmentRegistry
from weftnet.containers.runtimes.api_client import EngineError, NoResponseError
from weftnet.containers.runtimes.docker import inspect_by_socket
from weftnet.containers.runtimes.names import DOCKER_SOCKET, PODMAN_SOCKET, cri_sockets
from weftnet.host.files import HostFiles
from weftnet.linux.boot import boot_id
from weftnet.options.common import PROC

log = logging.getLogger(__name__)

#: Time for which an ended container keeps its addresses, since it may only be restarting.
ENDED_S: Final = 30.0
#: Time for which a pod's sandbox must be missing before it counts as gone. A single listing may
#: lack a sandbox that is being created.
SANDBOX_GRACE_S: Final = 60.0
#: The form of Docker's and podman's container ids. If the owner of an address (its ident) has
#: another form, a user has chosen that name.
RUNTIME_ID: Final = re.compile("[0-9a-f]{64}")
_INSPECTIONS_MAX: Final = 4
_LIST_TIMEOUT_S: Final = 30.0


def presence(is_present: bool) -> Observation:
    """Return the observation of a source that knows only whether a container exists."""
    return Observation(ContainerState.RUNNING if is_present else ContainerState.GONE)


def boot_state(boot: str | None) -> ContainerState:
    """Return GONE if ``boot`` is the id of an earlier boot, whose containers have all ended."""
    return ContainerState.UNKNOWN if boot in (None, boot_id()) else ContainerState.GONE


def ports(
    registry: AttachmentRegistry,
    host: HostAccess,
    persistent: Container[Key],
    is_deleted: Callable[[Key], bool],
) -> LivenessSource[Key]:
    """Return the source for attachments, whose ports the kernel deletes with their namespaces.

    A port is the host end of a container's veth pair. If a port is missing and the kernel has not
    reported that it ``is_deleted``, the source searches for the port under other names.
    """
    #: Persistent attachments (which keep their record while the container is stopped) that are
    #: known to have no port. Without this set, each query would list all links to search for their
    #: ports.
    stopped: set[Key] = set()
    registry.changed.connect(stopped.discard)

    async def restore_name(record: Attachment) -> None:
        # An attach may have replaced the port since the query read the record. The new port has
        # the same alias, but may have another name, which it must keep. The query does not wait
        # for an attach in progress; the next query restores the name if that is still necessary.
        if registry.is_changing(record.container):
            return
        async with registry.unchanged(record.container):
            if (current := registry.get(*record.key)) is None:
                return
            try:
                await host.run(restore_names, host.netlink, {current.key: current.host_ifname})
            except NetlinkError as err:
                log.warning("cannot restore the name of a port", extra=kv(err=err))

    async def query(keys: list[Key]) -> dict[Key, Observation]:
        records = [record for key in keys if (record := registry.get(*key)) is not None]
        present = await host.run(lambda: {record.key for record in records if has_link(record)})
        known = present | stopped
        if lost := [one for one in records if one.key not in known and not is_deleted(one.key)]:
            present |= await host.run(marked_keys, host.netlink)
            for record in lost:
                if record.key in present:
                    await restore_name(record)
                elif record.key in persistent and registry.get(*record.key) is record:
                    stopped.add(record.key)
        return {record.key: presence(record.key in present) for record in records}

    return LivenessSource(query, WatchRule(poll_s=60, grace_s=ENDED_S, retry_s=(5, 5)))


def namespaces(
    files: HostFiles, watched: Mapping[str, tuple[str, str, str]]
) -> LivenessSource[str]:
    """Return the source for network namespaces.

    ``watched`` has each namespace's path, its :func:`netns_ident`, and its :func:`started` time.
    """
    limiter = anyio.CapacityLimiter(1)

    def observe(path: str, ident: str, start: str) -> Observation:
        try:
            found = netns_ident(files, path)
            # A missing file proves that the container has ended only if the file's directory
            # exists. Otherwise this process may just be seeing other mounts than before.
            if found or path.startswith(f"{PROC}/") or exists(Path(files.path(path)).parent):
                return presence(found == ident)
        except ConfigError, OSError:
            if start and started(files, path) not in ("", start):
                return presence(False)  # the PID was reused by a process that the node cannot read
        return Observation(ContainerState.UNKNOWN)

    async def query(keys: list[str]) -> dict[str, Observation]:
        asked = {key: watched[key] for key in keys if key in watched}
        return await run_in_thread(
            lambda: {key: observe(*netns) for key, netns in asked.items()}, limiter=limiter
        )

    return LivenessSource(query, WatchRule(poll_s=10, grace_s=ENDED_S, retry_s=(10, 10)))


def netns_ident(files: HostFiles, netns: str | int) -> str:
    """Return device and inode of the namespace at a path or descriptor; "" if there is none.

    Raises ConfigError or OSError if the path cannot be read.
    """
    try:
        status = os.stat(files.netns_path(netns) if isinstance(netns, str) else netns)  # noqa: PTH116
    except FileNotFoundError, ProcessLookupError:
        return ""
    return f"{status.st_dev}:{status.st_ino}"


def started(files: HostFiles, netns: str) -> str:
    """Return the start time of the process in a path /proc/PID/…, or "". Needs no privilege."""
    if process := re.match(f"{PROC}/([0-9]+)/", netns):
        with suppress(OSError, IndexError):
            fields = Path(files.proc, process[1], "stat").read_bytes().rpartition(b")")[2].split()
            return fields[19].decode()  # starttime in proc_pid_stat(5)
    return ""


def runtimes(
    sockets: Sequence[Path], is_attached: Callable[[str], bool] = lambda _: False
) -> LivenessSource[str]:
    """Return the source for ids of Docker and podman. An attached container counts as running."""
    limiter = anyio.CapacityLimiter(_INSPECTIONS_MAX)
    #: By container, the sockets of the runtimes that may have it. Once a runtime has reported the
    #: container, only that runtime is queried. While a daemon restarts, its socket is missing, and
    #: the other runtime's "no such container" would prove nothing.
    candidates: dict[str, list[Path]] = {}

    async def query(idents: list[str]) -> dict[str, Observation]:
        (ident,) = idents
        if is_attached(ident):
            return {ident: presence(True)}
        asked = candidates.setdefault(ident, list(sockets))
        state, owner = await run_in_thread(
            _locate, tuple(asked), ident, abandon_on_cancel=True, limiter=limiter
        )
        if owner is not None:
            asked[:] = [owner]
        return {ident: Observation(state)}

    rule = WatchRule(poll_s=30, retry_s=(30, 30))
    return LivenessSource(
        query, rule, one_by_one=True, forget=lambda ident: candidates.pop(ident, None)
    )


def sockets_of(files: HostFiles) -> list[Path]:
    """Return the paths of the sockets of this host's podman and Docker."""
    return [Path(files.path(str(each))) for each in (PODMAN_SOCKET, DOCKER_SOCKET)]


def runtime_state(sockets: Iterable[Path], ident: str) -> ContainerState:
    """Return the state of a container that any of these runtimes may have. This blocks."""
    return _locate(sockets, ident)[0]


def _locate(sockets: Iterable[Path], ident: str) -> tuple[ContainerState, Path | None]:
    state = ContainerState.UNKNOWN
    try:
        for socket in filter(exists, sockets if RUNTIME_ID.fullmatch(ident) else ()):
            if (state := inspect(socket, ident).state) is not ContainerState.GONE:
                return state, socket
    except NoResponseError, EngineError, OSError:
        state = ContainerState.UNKNOWN  # the container may belong to this runtime
    return state, None


def inspect(socket: Path, ident: str) -> Observation:
    """Query one runtime about a container. Blocks, and raises as :func:`inspect_by_socket`."""
    if (found := inspect_by_socket(socket, ident)) is None:
        return Observation(ContainerState.GONE)
    state = found.get("State")
    if not isinstance(state, dict):
        raise EngineError("the container's description has no state")
    pid = state.get("Pid")
    pid = max(pid, 0) if isinstance(pid, int) else 0
    name = str(found.get("Name") or "").lstrip("/")
    name = name if name.isprintable() else ""
    return Observation(ContainerState.RUNNING if pid else ContainerState.STOPPED, pid, name)


def sandboxes(list_ids: Callable[[], Awaitable[set[str] | None]]) -> LivenessSource[str]:
    """Return the source for pods, whose keys are ``SANDBOX@…``. See :func:`query_sandboxes`."""

    async def query(keys: list[str]) -> dict[str, Observation]:
        if (listed := await list_ids()) is None:
            return {}
        return {key: presence(key.partition("@")[0] in listed) for key in keys}

    return LivenessSource(query, WatchRule(poll_s=180, grace_s=SANDBOX_GRACE_S, retry_s=(60, 60)))


async def query_sandboxes(seen: Callable[[str], str]) -> set[str] | None:
    """Query the runtimes of this host for the ids of all sandboxes; None if that fails.

    ``seen`` converts a path of the host to the path at which this process sees it.
    """
    program = [sys.executable, "-P", "-m", "weftnet.containers.runtimes.cri.sandboxes"]
    environ = with_our_code(os.environ)
    try:
        if not (sockets := cri_sockets(seen, exists)):
            return None
        with anyio.fail_after(_LIST_TIMEOUT_S):
            done = await anyio.run_process([*program, *sockets], check=False, env=environ)
    except (ConfigError, OSError) as err:
        reason = str(err) or "no response"
    else:
        if done.returncode == 0:
            return set(done.stdout.decode().split())
        reason = done.stderr.decode(errors="replace").strip()[-200:]
    log.warning("cannot list sandboxes", extra=kv(reason=reason))
    return None
