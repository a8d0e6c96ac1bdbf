"""The take-over of the state of the Weave Net router that ran on this host.

The router's ring, its allocated addresses, its name and its peers become this node's. A node that
already has IPAM state of its own does not search for the router's file. Kubernetes is an exception:
if the file is there at a later start, Weave Net has run on the host in the meantime, so its state
is newer than ours and is taken over again.

The file is searched for where Weave Net's script and DaemonSet put it, and at ``--db-prefix``. If
the user kept Weave Net's command line, the file has the very path of our own state file. After the
take-over the file is renamed, because a Weave Net router that started from it later would claim
addresses that have been reallocated. The order of the steps depends on where the file is:

    at another path  store its state and its path in one transaction ─▶ rename ─▶ forget the path
    at our path      rename ─▶ create our file ─▶ one transaction; on failure, rename it back

An interrupted take-over continues at the next start. The file is locked in the same way as Weave
Net locks it, from before it is read until it is renamed.

Weave Net never frees the address of a pod whose CNI DEL was lost, or of the pods of a host that was
restarted. After some months such addresses fill a good part of its range. To free them, each pod
with an address from Weave Net is recorded as if this node had attached it.
:mod:`weftnet.cni.orphans` then asks the container runtime which sandboxes exist, and releases the
addresses of all other pods.

Ref: docs/protocol/addresses.md#state-file-of-weave-net; docs/reference/host.md#names (file names).
"""

from __future__ import annotations

import logging
import os
import re
import sqlite3
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import msgspec

from weftnet.base.errors import ConfigError, OptionError
from weftnet.base.files import sync_directory
from weftnet.base.log import kv
from weftnet.base.names import PeerName
from weftnet.cni.orphans import PODS_DIRECTORY
from weftnet.cni.pending_releases import store_as_del
from weftnet.cni.request import CniRequest
from weftnet.host.files import HostFiles
from weftnet.ipam.address import Range
from weftnet.ipam.database import IpamStore
from weftnet.ipam.store import Allocation, Identity, IpamChange
from weftnet.migration.weave_file import (
    OPTION,
    WeaveStateFile,
    at_default_paths,
    find,
    is_weave_state,
)
from weftnet.state.store import SET_SETTING, StateStore, put_name, put_peers, state_path

log = logging.getLogger(__name__)

_ADOPTED: Final = ".adopted"
#: Keys of two settings that hold the path of the file that was taken over. ``_TAKEN`` is permanent.
#: ``_TO_RENAME`` exists only until the file has been renamed.
_TAKEN: Final = "adopted"
_TO_RENAME: Final = "adopting"

#: The ID of a sandbox in containerd, CRI-O and Docker. The names under which Weave Net allocates
#: addresses for itself, such as ``weave:expose``, do not match.
_SANDBOX: Final = re.compile("[0-9a-f]{64}")
#: The CNI configuration and interface that are recorded for Weave Net's pods. Its CNI network has
#: the same name as ours, and every runtime calls the pod's interface eth0.
_CONFIG: Final = b'{"cniVersion":"0.3.1","name":"weave","type":"weave-net"}'
_INTERFACE: Final = "eth0"


def adopted_path(path: Path) -> Path:
    """Return the path that a state file is given once it is taken over."""
    return path.with_name(path.name + _ADOPTED)


class Adoption(msgspec.Struct, frozen=True):
    """The user's options for the take-over, and the name and range that the state must match.

    Attributes:
        given: the file from ``--adopt-db``. None means search for it, and "" take over nothing.
        name_for: returns the name that this node would have if its argument were the stored name.
        universe: this node's allocation range, or None if it has none.
        has_pods: whether the host's containers are Kubernetes pods.
    """

    files: HostFiles
    given: str | None
    name_for: Callable[[PeerName | None], PeerName]
    universe: Range | None
    has_pods: bool = False

    def check(self, file: WeaveStateFile) -> None:
        """Check that the state has this node's name and range. Other state would be ignored.

        Raises:
            ConfigError: its name or its range is not this node's.
        """
        state = file.state
        skip = f"or skip the file with {OPTION} ''"
        name = state.name
        if name is not None and (ours := self.name_for(name)) != name:
            raise OptionError(
                "--name",
                f"{file.path} belongs to Weave Net's peer {name}, this node would be "
                f"{ours}; give --name {name}, {skip}",
            )
        if state.ring is not None and self.universe not in (None, state.ring.universe):
            theirs = state.ring.universe.as_cidr_text()
            raise OptionError(
                "--ipalloc-range",
                f"{file.path} of Weave Net has the range {theirs}; give that, {skip}",
            )


def open_state(prefix: str, adoption: Adoption | None) -> StateStore:
    """Open this node's state file, and take over what a router left if ``adoption`` asks for it.

    Raises:
        ConfigError: for the reasons of :meth:`StateStore.open`, or because the router's file cannot
            be read, is in use, belongs to another node, or cannot be renamed. Nothing is then taken
            over, and the file stays where it was.
    """
    path = state_path(prefix)
    if adoption is not None and adoption.given is None and is_weave_state(path):
        return _open_in_place(prefix, adoption)
    with ExitStack() as undo:
        store = undo.enter_context(StateStore.open(prefix))
        _finish_rename(store)
        if adoption is None:
            pass
        elif may_take_over(store):
            _take_over(store, adoption)
        elif adoption.has_pods and adoption.given is None:
            for found in at_default_paths(adoption.files)[:1]:
                _take_file_over(store, adoption, found)
        undo.pop_all()
        return store


def may_take_over(store: StateStore) -> bool:
    """Return whether this node has no allocation and has not taken over any state yet.

    Raises:
        ConfigError: the state cannot be read.
    """
    return IpamStore(store).identity() is None and not has_taken_over(store)


def has_taken_over(store: StateStore) -> bool:
    """Return whether the state was taken over from Weave Net.

    Raises:
        ConfigError: the state cannot be read.
    """
    return store.setting(_TAKEN) is not None


def taken_from(store: StateStore) -> Path | None:
    """Return the path that the file of Weave Net had; None if none was taken over.

    Raises:
        ConfigError: the state cannot be read.
    """
    return None if (text := store.setting(_TAKEN)) is None else Path(text)


def _take_over(store: StateStore, adoption: Adoption) -> None:
    aside = adopted_path(store.path)
    if adoption.given is None and is_weave_state(aside):
        # An earlier take-over was interrupted after it had renamed the file.
        with WeaveStateFile.open(aside) as file:
            adoption.check(file)
            _import(store, file, adoption, renamed=aside)
    elif (found := find(adoption.files, adoption.given)) is not None:
        _take_file_over(store, adoption, found)


def _take_file_over(store: StateStore, adoption: Adoption, path: Path) -> None:
    with WeaveStateFile.open(path) as file:
        adoption.check(file)
        _check_renaming(path)
        _import(store, file, adoption)
        _finish_rename(store)


def _open_in_place(prefix: str, adoption: Adoption) -> StateStore:
    path = state_path(prefix)
    aside = adopted_path(path)
    with WeaveStateFile.open(path) as file, ExitStack() as undo:
        adoption.check(file)
        rename(path, aside)
        undo.callback(rename, aside, path)  # Overwrites our file, which ExitStack closes first.
        store = undo.enter_context(StateStore.open(prefix))
        _import(store, file, adoption, renamed=aside)
        undo.pop_all()
        return store


def _import(
    store: StateStore, file: WeaveStateFile, adoption: Adoption, renamed: Path | None = None
) -> None:
    """Store the router's state as this node's, all or nothing.

    ``renamed`` is the new path of the router's file. If it is None, the file has not been renamed
    yet, and the pending rename is recorded in the same transaction.
    """
    state = file.state

    def also_write(connection: sqlite3.Connection) -> None:
        if state.name is not None:
            put_name(connection, state.name)
        if peers:
            put_peers(connection, peers)
        for key in (_TAKEN,) if renamed is not None else (_TAKEN, _TO_RENAME):
            connection.execute(SET_SETTING, (key, str(file.path)))

    peers = () if store.peers() else state.peers
    change = IpamChange(reset=True)
    if state.ring is not None and state.name is not None:
        change = IpamChange(
            reset=True,
            identity=Identity(state.name, state.ring.universe),
            seeds=tuple(map(PeerName.from_int, state.ring.seeds)),
            entries=state.ring.entries,
            allocations=state.allocations,
        )
        if adoption.has_pods:
            # Record the pods before the transaction, so that the next start repeats this step if
            # the process crashes here.
            record_pods(store.path.parent, state.allocations)
    IpamStore(store).commit(change, also_write)
    log.warning(
        "state of Weave Net taken over",
        extra=kv(
            peer=state.name,
            entries=len(change.entries),
            addrs=len(change.allocations),
            renamed=renamed or adopted_path(file.path),
        ),
    )


def _finish_rename(store: StateStore) -> None:
    """Rename Weave Net's file if the state records a pending rename."""
    if (noted := store.setting(_TO_RENAME)) is None:
        return
    path = Path(noted)
    if is_weave_state(path):
        rename(path, adopted_path(path))
    store.set_or_defer(_TO_RENAME, None)


def _check_renaming(path: Path) -> None:
    if not os.access(path.parent, os.W_OK):
        raise _not_renamed(path, "its directory is not writable")


def rename(path: Path, to: Path) -> None:
    """Rename a file durably. An existing file at ``to`` has older state and is overwritten.

    Raises:
        ConfigError: the file cannot be renamed.
    """
    try:
        path.replace(to)
        sync_directory(path.parent)
    except OSError as err:
        raise _not_renamed(path, err.strerror or str(err)) from err


def _not_renamed(path: Path, reason: str) -> ConfigError:
    return OptionError(
        OPTION,
        f"cannot rename {path} ({reason}), and Weave Net must not start with it again; "
        "remove the cause, or move the file away",
    )


def record_pods(state: Path, allocations: Iterable[Allocation]) -> None:
    """Record the pods that hold these addresses; ``state`` is the directory of this node's state.

    Raises:
        ConfigError: the records cannot be written.
    """
    pods = {
        each.ident
        for each in allocations
        if _SANDBOX.fullmatch(each.ident) and not each.is_container
    }
    try:
        for ident in sorted(pods):
            variables = {"CNI_CONTAINERID": ident, "CNI_IFNAME": _INTERFACE}
            store_as_del(state / PODS_DIRECTORY, CniRequest("weave-net", variables, _CONFIG))
    except OSError as err:
        raise ConfigError(f"--db-prefix: cannot write to {state}: {err.strerror}") from err
    log.info("pods with addresses from Weave Net recorded", extra=kv(count=len(pods)))
