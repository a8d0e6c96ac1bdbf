"""Release of the addresses of containers that end without a DEL.

Each ADD is stored as the DEL that undoes it. Once the container is gone, that file is moved to the
pending releases (:mod:`weftnet.cni.releases`).

- ``weave-ipam`` and ``weft-host-local`` allocate addresses for interfaces that other plugins
  create, so the node has neither a port nor a record of the container. It polls the container's
  network namespace (:class:`NetnsWatch`).
- containerd never calls GC, and a DEL can be lost: in a crash of the runtime, or with its state. If
  something keeps the namespace alive then, such as its mount, the interface stays as well, and no
  event shows that the pod has ended. So the node polls the runtimes for their sandboxes
  (:class:`SandboxWatch`).

For all other containers that weave-net attaches, :mod:`weftnet.containers.ended` watches the port.

Source of truth: docs/protocol/cni.md#pending-releases.
"""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

import anyio
import anyio.to_thread

from weftnet.base.errors import ConfigError, RemoteProtocolError
from weftnet.base.importing import code_directory
from weftnet.base.log import kv
from weftnet.cni.releases import file_name, store_as_del
from weftnet.cni.request import REQUEST_LEN_MAX, Request, decode_request
from weftnet.containers.ended import ENDED_S
from weftnet.containers.runtimes.names import cri_sockets
from weftnet.host.files import HostFiles
from weftnet.options.common import PROC

log = logging.getLogger(__name__)


_WATCHED_PLUGINS: Final = ("weave-ipam", "weft-host-local")
#: The time between two polls of namespaces, since the kernel does not report that one is gone.
_NETNS_POLL_S: Final = 10.0
#: The variable of a recorded request that identifies the namespace by device and inode.
_IDENT: Final = "WEFT_NETNS_ID"
#: The directory of pods' recorded DELs, inside the directory of the node's state.
PODS_DIRECTORY: Final = "cni-pods"
#: The time for which a sandbox has to be missing before its pod is released.
GRACE_S: Final = 60.0
#: The time between two polls of the runtimes, while no sandbox is missing.
POLL_S: Final = 180.0
_FIRST_S: Final = 10.0
_LIST_TIMEOUT_S: Final = 30.0
#: The part of CNI_ARGS that only containerd and CRI-O send.
_MARK: Final = "K8S_POD_UID="


#: Returns the ids of all sandboxes, None if the list may be incomplete.
ListSandboxes = Callable[[], Awaitable[set[str] | None]]


class NetnsWatch:
    """A watch of the network namespaces of other plugins' containers.

    ``directory`` holds one recorded DEL for each interface, ``pending`` the pending releases.

    Raises:
        OSError: the directory cannot be created or read.
    """

    def __init__(self, directory: Path, pending: Path, files: HostFiles) -> None:
        self._directory = directory
        self._pending = pending
        self._files = files
        #: File → path of the namespace, and its device and inode.
        self._watched: dict[str, tuple[str, str]] = {}
        #: File → time since which its namespace has been gone.
        self._gone: dict[str, float] = {}
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        for path in directory.glob("[!.]*"):
            try:
                variables = decode_request(path.read_bytes()[:REQUEST_LEN_MAX]).variables
                self._watched[path.name] = variables["CNI_NETNS"], variables[_IDENT]
            except (RemoteProtocolError, KeyError) as err:
                log.error(
                    "file ignored, it does not hold a CNI call", extra=kv(file=path.name, err=err)
                )

    def begin(self, request: Request, netns_fd: int | None) -> None:
        """Watch the container of a successful ADD, if this process can see its namespace."""
        if request.personality not in _WATCHED_PLUGINS:
            return
        netns = request.variables.get("CNI_NETNS", "")
        ident = self._ident(netns)
        if ident is None:
            return
        if netns_fd is not None and ident != _text(os.fstat(netns_fd)):
            return  # the path leads to another namespace here than in the runtime's file system
        try:
            name = store_as_del(self._directory, request, **{_IDENT: ident})
        except OSError as err:  # then only a DEL or a reboot releases the address
            log.warning(
                "cannot watch for the container's end", extra=kv(file=file_name(request), err=err)
            )
            return
        self._watched[name] = netns, ident
        self._gone.pop(name, None)

    def end(self, request: Request) -> None:
        """Stop watching the container of a DEL, which is complete or is pending."""
        if self._watched and self._watched.pop(name := file_name(request), None) is not None:
            (self._directory / name).unlink(missing_ok=True)

    async def run(self) -> None:
        """Check for ended containers every few seconds, until cancelled."""
        while True:
            await self.poll(anyio.current_time())
            await anyio.sleep(_NETNS_POLL_S)

    async def poll(self, now: float) -> None:
        """Release the addresses of containers that have been gone for long enough."""
        if not self._watched:
            return
        watched = dict(self._watched)
        gone = await anyio.to_thread.run_sync(
            lambda: [name for name, netns in watched.items() if self._is_gone(*netns)]
        )
        self._gone = {name: self._gone.get(name, now) for name in gone}
        for name, since in self._gone.items():
            if now - since >= ENDED_S and self._watched.get(name) == watched[name]:
                try:
                    (self._directory / name).replace(self._pending / name)
                except FileNotFoundError:
                    pass
                except OSError as err:
                    log.warning("cannot release address", extra=kv(file=name, err=err))
                    continue
                del self._watched[name]
                log.info("container has ended, its address is released", extra=kv(file=name))

    def _is_gone(self, netns: str, ident: str) -> bool:
        found = self._ident(netns)
        if found is not None:
            return found != ident
        # a missing directory means that this process sees other files than before
        directory = Path(self._files.path(netns)).parent
        return netns.startswith(f"{PROC}/") or directory.is_dir()

    def _ident(self, netns: str) -> str | None:
        """Return device and inode of the namespace that a path leads to; None if there is none."""
        try:
            return _text(os.stat(self._files.path(netns))) if netns else None  # noqa: PTH116
        except OSError:
            return None


def _text(status: os.stat_result) -> str:
    return f"{status.st_dev}:{status.st_ino}"


class SandboxWatch:
    """A watch of the sandboxes of pods.

    Every few minutes the runtimes are polled for their sandboxes. A sandbox that is missing in two
    responses in a row, a minute apart, is released. One response is not enough, since it may have
    missed a sandbox that was being created.

    ``directory`` holds one recorded DEL for each interface, ``pending`` the pending releases.

    Raises:
        OSError: the directory cannot be created or read.
    """

    def __init__(self, directory: Path, pending: Path, list_sandboxes: ListSandboxes) -> None:
        self._directory = directory
        self._pending = pending
        self._list = list_sandboxes
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        #: Names of the files; the id of the sandbox stands before the "@".
        self._names = {path.name for path in directory.glob("[!.]*@*")}
        #: File → time since which no runtime has had its sandbox.
        self._missing: dict[str, float] = {}

    def begin(self, request: Request, _: int | None) -> None:
        """Watch the sandbox of a successful ADD, if that was for a pod."""
        if _MARK not in request.variables.get("CNI_ARGS", ""):
            return
        try:
            name = store_as_del(self._directory, request)
        except OSError as err:  # then only a DEL of its runtime releases the pod
            log.warning(
                "cannot watch for the pod's end", extra=kv(file=file_name(request), err=err)
            )
            return
        self._names.add(name)
        self._missing.pop(name, None)

    def end(self, request: Request) -> None:
        """Stop watching the sandbox of a DEL, which is complete or is pending."""
        if self._names and (name := file_name(request)) in self._names:
            self._names.remove(name)
            (self._directory / name).unlink(missing_ok=True)

    async def run(self) -> None:
        """Check for pods that are gone every few minutes, until cancelled."""
        await anyio.sleep(_FIRST_S)
        while True:
            await self.poll(anyio.current_time())
            await anyio.sleep(GRACE_S if self._missing else POLL_S)

    async def poll(self, now: float) -> None:
        """Release pods whose sandboxes have been missing for long enough."""
        names = set(self._names)
        sandboxes = await self._list() if names else None
        if sandboxes is None:
            return
        missing = {name for name in names & self._names if _sandbox(name) not in sandboxes}
        self._missing = {name: self._missing.get(name, now) for name in missing}
        for name in [name for name, since in self._missing.items() if now - since >= GRACE_S]:
            try:
                (self._directory / name).replace(self._pending / name)
            except OSError as err:
                log.warning("cannot release pod", extra=kv(file=name, err=err))
                continue
            self._names.discard(name)
            del self._missing[name]
            log.warning(
                "pod ended without a DEL, its addresses are released", extra=kv(pod=_sandbox(name))
            )


def _sandbox(name: str) -> str:
    return name.partition("@")[0]


async def query_sandboxes(seen: Callable[[str], str]) -> set[str] | None:
    """Query the runtimes of this host for the ids of all sandboxes; None if that fails.

    :mod:`weftnet.containers.runtimes.cri.sandboxes` does the work in a process of its own. ``seen``
    returns where this process sees a path of the host.
    """
    try:
        sockets = cri_sockets(seen)
    except ConfigError as err:
        log.warning("cannot list sandboxes", extra=kv(reason=err))
        return None
    if not sockets:
        return None
    argv = [
        sys.executable,
        "-P",
        "-m",
        "weftnet.containers.runtimes.cri.sandboxes",
        *map(str, sockets),
    ]
    try:
        with anyio.fail_after(_LIST_TIMEOUT_S):
            done = await anyio.run_process(
                argv, check=False, env={**os.environ, "PYTHONPATH": code_directory()}
            )
    except (OSError, TimeoutError) as err:
        log.warning("cannot list sandboxes", extra=kv(reason=err or "no response"))
        return None
    if done.returncode != 0:
        reason = done.stderr.decode(errors="replace").strip()[-200:]
        log.warning("cannot list sandboxes", extra=kv(reason=reason))
        return None
    return set(done.stdout.decode().split())
