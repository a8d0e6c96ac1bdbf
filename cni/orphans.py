"""This module releases the addresses of containers that end without a DEL (orphans).

When the node starts to watch a container, it stores in a file the DEL request that would undo the
container's ADD. When the container is gone, that file is moved to the pending releases, the DELs
that the node runs until they succeed (:mod:`weftnet.cni.pending_releases`). The node watches
containers in two cases:

- ``weave-ipam`` and ``weft-host-local`` allocate addresses for interfaces that other plugins
  create. The node has no bridge port of such a container, so it watches the network namespace.
- A pod's DEL can be lost when the runtime crashes or loses its state, and containerd never calls
  GC. If something such as a mount keeps the namespace alive, the pod's interface stays as well.
  Therefore the node watches the runtime's list of pod sandboxes.

Ref: docs/protocol/cni.md#pending-releases, #records, #host-local.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from weftnet.base.errors import ConfigError, NotHeldError, RemoteProtocolError, WeftError
from weftnet.base.log import kv
from weftnet.base.threads import run_in_thread
from weftnet.cni.cni_record import CniRecord, published_ports
from weftnet.cni.config import BUILT_IN_IPAM
from weftnet.cni.hostlocal.config import DEFAULT_DIRECTORY
from weftnet.cni.hostlocal.store import HostLocalStore
from weftnet.cni.ipams import HOST_LOCAL_TYPES
from weftnet.cni.pending_releases import file_name, store_as_del
from weftnet.cni.records import AddressRecords
from weftnet.cni.request import REQUEST_LEN_MAX, CniRequest, decode_request
from weftnet.containers.liveness.core import ContainerState
from weftnet.containers.liveness.service import ContainerLiveness, LivenessSource, LivenessVerdict
from weftnet.containers.liveness.sources import boot_state, namespaces, netns_ident, started
from weftnet.containers.records import Attachment, Key
from weftnet.host.files import HostFiles
from weftnet.linux.boot import boot_id
from weftnet.state.store import StateStore

if TYPE_CHECKING:
    from weftnet.ipam.service import IpamService

log = logging.getLogger(__name__)


_WATCHED_PLUGINS: Final = ("weave-ipam", "weft-host-local")
#: The variable of a recorded request that identifies the namespace by device and inode.
_IDENT: Final = "WEFT_NETNS_ID"
#: The variable of a recorded request whose namespace has a path /proc/PID/ns/net. It holds the
#: start time of that process, which shows whether the PID has been reused.
_START: Final = "WEFT_PROCESS_START"
#: The directory of pods' recorded DELs, inside the directory of the node's state.
PODS_DIRECTORY: Final = "cni-pods"
_FIRST_LIST_S: Final = 10.0
_BOOT_SETTING: Final = "boot"


def _is_of_cri(request: CniRequest) -> bool:
    """Return whether a call is for a sandbox that a CRI runtime lists.

    Most runtimes pass the pod's UID, but cri-dockerd does not. Podman 3 is not a CRI runtime, but
    its arguments resemble those of cri-dockerd. We recognise Podman 3 because it passes the same
    value as the pod's name and as the pod's namespace.
    """
    args = dict(
        each.partition("=")[::2] for each in request.variables.get("CNI_ARGS", "").split(";")
    )
    is_namespaced = args.get("K8S_POD_NAMESPACE") not in (None, args.get("K8S_POD_NAME"))
    return "K8S_POD_UID" in args or (is_namespaced and "K8S_POD_INFRA_CONTAINER_ID" in args)


class Orphans:
    """The DELs that are stored below the directory ``state``, and the watches of their containers.

    The key of each watch is the name of the DEL's file.

    ``is_busy`` returns whether a call for a container is in progress.
    """

    def __init__(
        self,
        state: Path,
        liveness: ContainerLiveness,
        files: HostFiles,
        sandboxes: LivenessSource[str],
        is_busy: Callable[[str], bool],
    ) -> None:
        self.pending = state / "pending-del"
        self._calls, self._pods = state / "cni-calls", state / PODS_DIRECTORY
        for directory in (self.pending, self._calls, self._pods):
            with suppress(OSError):  # each writer tries again
                directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._files = files
        self._is_busy = is_busy
        #: File → path of the namespace, its device and inode, and the start of its process.
        self._netns: dict[str, tuple[str, str, str]] = {}
        for path in self._calls.glob("[!.]*"):
            try:
                variables = decode_request(path.read_bytes()[:REQUEST_LEN_MAX]).variables
                start = variables.get(_START, "")
                self._netns[path.name] = variables["CNI_NETNS"], variables[_IDENT], start
            except (OSError, RemoteProtocolError, KeyError) as err:
                log.error(
                    "file ignored, it does not hold a CNI call", extra=kv(file=path.name, err=err)
                )
        self.namespaces = liveness.subscribe(namespaces(files, self._netns), self._on_netns_gone)
        self.namespaces.set_keys(self._netns)
        self.namespaces.request_check()
        self.sandboxes = liveness.subscribe(sandboxes, self._on_sandbox_gone)
        self.sandboxes.set_keys([path.name for path in self._pods.glob("[!.]*@*")])
        self.sandboxes.request_check(delay_s=_FIRST_LIST_S)

    def begin(self, request: CniRequest, netns_fd: int | None) -> None:
        """Watch the container of a successful ADD.

        If the watch cannot be set up, the runtime's DEL still releases the addresses.
        """
        if request.personality in _WATCHED_PLUGINS:
            with suppress(OSError):
                # Stop watching an earlier namespace of this container. Otherwise its end would
                # trigger a DEL that undoes this ADD.
                self.end(request)
            self._watch_netns(request, netns_fd)
        if _is_of_cri(request):
            try:
                self.sandboxes.add(store_as_del(self._pods, request))
            except OSError as err:
                fields = kv(file=file_name(request), err=err)
                log.warning("cannot watch for the pod's end", extra=fields)

    def end(self, request: CniRequest) -> None:
        """Stop watching the container of a DEL, which is complete or is pending."""
        name = file_name(request)
        self._netns.pop(name, None)
        for watches, directory in ((self.namespaces, self._calls), (self.sandboxes, self._pods)):
            if name in watches:
                watches.discard(name)
                (directory / name).unlink(missing_ok=True)

    def _watch_netns(self, request: CniRequest, netns_fd: int | None) -> None:
        netns = request.variables.get("CNI_NETNS", "")
        start = started(self._files, netns)
        try:
            ident = netns_ident(self._files, netns)
            if not ident or (netns_fd is not None and ident != netns_ident(self._files, netns_fd)):
                return  # this process does not see the namespace at the runtime's path
            name = store_as_del(self._calls, request, **{_IDENT: ident, _START: start})
        except (ConfigError, OSError) as err:
            fields = kv(file=file_name(request), err=err)
            log.warning("cannot watch for the container's end", extra=fields)
            return
        self._netns[name] = netns, ident, start
        self.namespaces.add(name)

    async def _on_netns_gone(self, verdict: LivenessVerdict[str]) -> bool:
        name = verdict.key
        if is_done := self._make_pending(self._calls / name, "cannot release address"):
            self.namespaces.discard(name)
            del self._netns[name]
            log.info("container has ended, its address is released", extra=kv(file=name))
        return is_done

    async def _on_sandbox_gone(self, verdict: LivenessVerdict[str]) -> bool:
        name = verdict.key
        if is_done := self._make_pending(self._pods / name, "cannot release pod"):
            self.sandboxes.discard(name)
            fields = kv(pod=name.partition("@")[0])
            log.warning("pod ended without a DEL, its addresses are released", extra=fields)
        return is_done

    def _make_pending(self, stored: Path, failure: str) -> bool:
        if self._is_busy(stored.name.partition("@")[0]):
            return False  # the DEL would run after an ADD that is in progress, and undo it
        try:
            self.pending.mkdir(mode=0o700, exist_ok=True)
            stored.replace(self.pending / stored.name)
        except OSError as err:
            if os.path.lexists(stored) or not isinstance(err, FileNotFoundError):
                log.warning(failure, extra=kv(file=stored.name, err=err))
                return False
        return True


class CniAddresses:
    """The records of two kinds of addresses that CNI calls have allocated.

    One kind is given by another IPAM to the node's own attachments. The other kind is given by the
    node to the containers of other plugins.

    This class implements :class:`weftnet.containers.allocations.OtherIpams`.

    ``directory`` is that of the node's state.
    """

    def __init__(self, directory: Path, state: StateStore, files: HostFiles) -> None:
        self.records = AddressRecords(directory)
        self.idents = self.records.given.idents
        self.ipv6_addresses = self.records.given.ipv6_addresses
        self.published_ports = published_ports
        self._state = state
        self._files = files

    def serve(self, record: Attachment) -> bool:
        """Return whether an attachment has its addresses from another IPAM."""
        return CniRecord.of(record).ipam_type not in BUILT_IN_IPAM

    def release(self, gone: Iterable[Attachment]) -> set[Key]:
        """Release the host-local addresses of ``gone``; return the keys that need a retry."""
        directories: dict[Path, set[Key]] = {}
        for record in gone:
            cni_record = CniRecord.of(record)
            if cni_record.ipam_type in HOST_LOCAL_TYPES:
                # a stored record may name no directory
                directory = Path(cni_record.directory or Path(DEFAULT_DIRECTORY, record.network))
                directories.setdefault(directory, set()).add(record.key)
        return self._release_all(directories)

    async def release_earlier_boots(self, addresses: IpamService | None) -> None:
        """Release the addresses that other plugins' containers had before a reboot.

        If a disk error prevents a release, :class:`Orphans` does it later, because it watches the
        same containers.
        """
        await run_in_thread(self._release_standalone)
        stored = await run_in_thread(self._state.setting, _BOOT_SETTING)
        if boot_state(stored) is ContainerState.GONE:
            if addresses is None:
                return  # left to the next run in which this node allocates addresses
            for record in self.records.given.all():
                try:
                    addresses.remember(record.ident, record.ident)
                    with suppress(NotHeldError):
                        await addresses.delete(record.ident)
                    self.records.given.remove(record.key)
                except (OSError, WeftError) as err:
                    fields = kv(file=f"{record.key}.ipam", err=err)
                    log.warning("cannot release address", extra=fields)
        # If the boot ID cannot be written now, it is stored together with the first allocation. An
        # address of this boot is therefore never mistaken for an address of an earlier boot.
        await run_in_thread(self._state.set_or_defer, _BOOT_SETTING, boot_id())

    def _release_standalone(self) -> None:
        """Release other plugins' ``weft-host-local`` addresses of earlier boots."""
        directories: dict[Path, set[Key]] = {}
        gone = [
            one for one in self.records.lent.all() if boot_state(one.boot) is ContainerState.GONE
        ]
        for record in gone:
            key = (record.container, record.ifname)
            directories.setdefault(Path(record.directory), set()).add(key)
        failed = self._release_all(directories)
        for record in gone:
            if (record.container, record.ifname) not in failed:
                with suppress(OSError):  # the next start finds the record again
                    self.records.lent.remove(record.key)

    def _release_all(self, directories: dict[Path, set[Key]]) -> set[Key]:
        """Release the addresses of all keys; return the keys for which that failed."""
        failed: set[Key] = set()
        for directory, keys in directories.items():
            try:
                self._release(directory, keys)
            except (OSError, WeftError) as err:
                log.warning("cannot release addresses", extra=kv(directory=str(directory), err=err))
                failed |= keys
        return failed

    def _release(self, directory: Path, keys: set[Key]) -> None:
        store = HostLocalStore.open_existing(Path(self._files.path(str(directory))))
        if store is None:
            return
        with store:
            names = [name for name, *owner in store.records() if (*owner,) in keys]
            store.remove(names)
        log.info(
            "host-local addresses released", extra=kv(directory=str(directory), addrs=len(names))
        )
