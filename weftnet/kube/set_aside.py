"""The clearing of a host whose state belongs to another cluster or Node.

The files move into a new directory next to them. The state file goes last, so the next start
repeats a run that was interrupted.
"""

from __future__ import annotations

import logging
import shutil
import tempfile
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

import anyio

from weftnet.base.errors import ConfigError, PlatformError
from weftnet.base.log import kv
from weftnet.cni import install
from weftnet.cni.readiness import LastReady
from weftnet.cni.service import CNI_SOCKET
from weftnet.control.identity import bridge_mac
from weftnet.control.reset import Keep, clean
from weftnet.host.exposure import withdraw
from weftnet.host.files import HostFiles
from weftnet.kube.addressing import cache as addressing
from weftnet.migration.weave_file import at_default_paths
from weftnet.options.node import ControlOptions
from weftnet.policy.domains import journal
from weftnet.policy.knowledge import snapshot
from weftnet.state.file import sync_directory, wal_path
from weftnet.state.password_record import PasswordRecord
from weftnet.state.store import state_path

log = logging.getLogger(__name__)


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
    files = [directory / name for name in names] + [PasswordRecord(options.db_prefix).path]
    # if Weave Net has run here since, bridge and list serve its pods
    if not at_default_paths(HostFiles.of(options.host_root, options.proc_path)):
        _clear_host(options.bridge)
        with suppress(OSError):
            if install.is_managed((networks / install.CONFLIST).read_bytes()):
                files.append(networks / install.CONFLIST)  # with it the Node would be Ready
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
            clean(bridge, Keep.WEAVE_NET)
    except PlatformError as err:
        if bridge_mac(bridge) is not None:
            raise
        log.warning("old rules not removed", extra=kv(reason=err))  # the node replaces them
