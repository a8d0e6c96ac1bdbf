"""This module keeps a node from using a *foreign* state, which is that of another cluster or Node.

Before the state is used, the guard asks the API server whose state it is
(:mod:`weftnet.kube_api.owner`). A foreign state is *set aside*: its files move into a new directory
next to them. The state file moves last, so that the next start repeats an interrupted move.

If the server does not respond, the node starts from its state, and keeps asking. The state is
*under suspicion* if it names another Node or completely different CAs. In that case the node
meanwhile connects to no peer and starts no pod. If the state then proves to be foreign, the guard
records that and stops the node, which the kubelet starts again.
"""

from __future__ import annotations

import logging
import os
import random
import shutil
import signal
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import anyio
import msgspec

from weftnet.base.backoff import Backoff
from weftnet.base.errors import ConfigError, PlatformError
from weftnet.base.files import sync_directory
from weftnet.base.log import kv
from weftnet.base.threads import run_in_thread
from weftnet.cni import install
from weftnet.cni.readiness import LastReady
from weftnet.cni.service import CNI_SOCKET
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.control.identity import bridge_mac
from weftnet.control.run_lock import RunLock
from weftnet.host.addresses.reconciler import withdraw
from weftnet.host.files import HostFiles
from weftnet.kube_api.api import Api
from weftnet.kube_api.errors import BACKOFF_S, ApiError
from weftnet.kube_api.events import NodeEvents
from weftnet.kube_api.owner import Owner, OwnerCheck, check_owner, read_authorities
from weftnet.kube_pod.addressing import cache as addressing
from weftnet.kube_pod.settings import KubeSettings
from weftnet.migration.weave_file import at_default_paths
from weftnet.options.node import ControlOptions
from weftnet.policy.domains import journal
from weftnet.policy.knowledge import snapshot
from weftnet.state.file import wal_path
from weftnet.state.key_files import KeyFiles
from weftnet.state.password_record import PasswordRecord
from weftnet.state.store import StateStore, state_path

log = logging.getLogger(__name__)

#: The setting that names the cluster and the Node of a state file.
OWNER_SETTING: Final = "kube_owner"
#: Maximum wait for the API server at the start: normally, and if the state is under suspicion.
_START_S: Final = 2.0
_SUSPICIOUS_START_S: Final = 10.0
#: Polling interval for changes of ca.crt, which has both CAs during a rotation.
_POLL_S: Final = 60.0


class _Record(msgspec.Struct, frozen=True):
    """The stored owner. ``foreign`` is the reason once the state has proved to be foreign."""

    owner: Owner
    foreign: str = ""


class StateGuard:
    """The guard of one state. Construct it before the state is opened, outside an event loop.

    Raises:
        ConfigError, PlatformError: a foreign state cannot be set aside.
    """

    def __init__(self, options: ControlOptions, settings: KubeSettings) -> None:
        self._options = options
        self._settings = settings
        self._api = Api(settings.server)
        self._record = _load(options.db_prefix)
        #: Why the state may be foreign; "" if it may be used.
        self._suspicion = ""
        self._problem = ""
        #: The message of an Event that is still to be sent.
        self._event = ""
        self._confirmed = anyio.Event()
        if self._record is not None:
            self._check_at_start(self._record)

    @property
    def is_suspicious(self) -> bool:
        """Whether peers and new pods have to wait for :meth:`wait_confirmed`."""
        return bool(self._suspicion)

    async def wait_confirmed(self) -> None:
        """Wait until the API server has confirmed that the state is this node's."""
        await self._confirmed.wait()

    def warnings(self) -> Iterator[NodeWarning]:
        """Yield a warning while the state is under suspicion."""
        if self._suspicion:
            yield NodeWarning(
                WarningCode.STATE_UNCONFIRMED,
                f"the state may not be this node's, since {self._suspicion}; peers and new pods "
                f"wait for the API server: {self._problem}",
            )

    async def run(self, store: StateStore) -> None:
        """Confirm and store the state's owner, and again when the CAs change, until cancelled."""
        while True:
            result = await self._check_and_store(store)
            if result.foreign:
                log.error("foreign state; stopping to set it aside", extra=kv(why=result.foreign))
                self._stop_node()
                return
            self._suspicion = ""
            self._confirmed.set()
            if message := self._event:
                self._event = ""
                events = NodeEvents(self._api, self._settings.node)
                await events.record("StateSetAside", message, result.node_uid, warning=True)
            known = result.owner.authorities
            while read_authorities(self._api.server) == known:  # noqa: ASYNC110  polls a file
                await anyio.sleep(_POLL_S)

    def _check_at_start(self, record: _Record) -> None:
        suspicion = record.owner.suspicion(self._settings.node, read_authorities(self._api.server))
        timeout_s = _SUSPICIOUS_START_S if suspicion else _START_S
        result = None if record.foreign else anyio.run(self._ask, record.owner, timeout_s)
        if foreign := record.foreign if result is None else result.foreign:
            directory = set_aside(self._options, self._settings.networks)
            self._record = None
            self._event = f"the node starts afresh; its state was moved to {directory}: {foreign}"
            log.warning("state set aside", extra=kv(to=directory, reason=foreign))
        elif result is None:
            self._suspicion = suspicion
            for each in self.warnings():
                log.warning(each.line)

    async def _ask(self, stored: Owner, timeout_s: float) -> OwnerCheck | None:
        self._problem = f"no response in {timeout_s:g} s"
        with anyio.move_on_after(timeout_s):
            try:
                return await check_owner(self._api, self._settings.node, stored)
            except ApiError as err:
                self._problem = str(err)
        return None

    async def _check_and_store(self, store: StateStore) -> OwnerCheck:
        """Check the state's owner until the API server responds; store and return the result."""
        backoff = Backoff(*BACKOFF_S, random.SystemRandom())
        stored = None if self._record is None else self._record.owner
        while True:
            try:
                result = await check_owner(self._api, self._settings.node, stored)
            except ApiError as err:
                self._problem = str(err)
                await anyio.sleep(err.retry_after_s)
                await self._api.backoff.sleep(backoff.next_delay())
                continue
            owner = stored if result.foreign and stored else result.owner
            if (record := _Record(owner, result.foreign)) != self._record:
                text = msgspec.json.encode(record).decode()
                await run_in_thread(store.set_or_defer, OWNER_SETTING, text)
                self._record = record
            return result

    def _stop_node(self) -> None:
        """Stop the whole node. If only control restarted, the router would restore the bridge."""
        is_supervised = RunLock(self._options.control_socket).holder() == os.getppid() > 0
        os.kill(os.getppid() if is_supervised else os.getpid(), signal.SIGTERM)


def _load(db_prefix: str) -> _Record | None:
    if not state_path(db_prefix).exists():
        return None
    try:
        with StateStore.open(db_prefix) as store:
            text = store.setting(OWNER_SETTING)
        return None if text is None else msgspec.json.decode(text, type=_Record)
    except ConfigError, msgspec.DecodeError:
        return None  # no evidence; the start reports a file that cannot be used


def set_aside(options: ControlOptions, networks: Path) -> Path:
    """Remove the bridge and its rules, and move the state away; return its new directory.

    ``networks`` is the directory of the network list. Blocks; do not call it on an event loop.

    Raises:
        ConfigError: a file cannot be moved.
        PlatformError: the bridge cannot be removed.
    """
    state = state_path(options.db_prefix)
    directory = state.parent
    names = (*install.RECORDS, snapshot.FILE, journal.FILE, addressing.FILE)
    files = [directory / name for name in names]
    files += PasswordRecord(options.db_prefix).path, KeyFiles(options.db_prefix).key
    # If Weave Net has run here meanwhile, the bridge and the network list serve its pods, and stay.
    if not at_default_paths(HostFiles.of(options.host_root, options.proc_path)):
        _clear_host(options.bridge)
        with suppress(OSError):
            if install.is_managed((networks / install.CONFLIST).read_bytes()):
                # Move the network list too. If it stayed, the kubelet would report the Node Ready.
                files.append(networks / install.CONFLIST)
    try:
        LastReady(options.control_socket.with_name(CNI_SOCKET)).forget()
        prefix = f"set-aside-{datetime.now(UTC):%Y%m%d}-"
        target = Path(tempfile.mkdtemp(prefix=prefix, dir=directory))
        for path in (*files, wal_path(state), state):
            if path.exists():
                shutil.move(path, target)
        sync_directory(target)
        sync_directory(directory)
    except OSError as err:
        raise ConfigError(
            f"the state in {directory} belongs to another cluster or Node, and cannot be set "
            f"aside ({err}); empty that directory"
        ) from err
    return target


def _clear_host(bridge: str) -> None:
    """Remove the bridge, which has the old peer name and addresses, and the old policies."""
    try:
        try:
            anyio.run(withdraw)
        finally:
            from weftnet.control.reset import Keep, clean

            clean(bridge, Keep.WEAVE_NET)
    except PlatformError as err:
        if bridge_mac(bridge) is not None:
            raise
        log.warning("old rules not removed", extra=kv(reason=err))  # the node replaces them
