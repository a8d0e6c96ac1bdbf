"""Finds the peer name that this node has or would get, for ``--print-peer-name`` and a join.

The lookup may read Weave Net's state file, but does not import it.
"""

from __future__ import annotations

from functools import partial
from pathlib import Path

from weftnet.base.names import PeerName
from weftnet.cli import client
from weftnet.control.identity import (
    assign_name,
    bridge_mac,
    choose_name,
    parse_name,
    random_name,
    weave_name,
)
from weftnet.control.membership.peers_file import with_peers_file
from weftnet.host.files import HostFiles
from weftnet.migration.take_over import may_take_over
from weftnet.migration.weave_file import WeaveStateFile, find, is_weave_state
from weftnet.options.node import ControlOptions
from weftnet.state.database import StateInUseError
from weftnet.state.store import StateStore, state_path


def peer_name(options: ControlOptions) -> str:
    """Return this host's peer name, and store it for the next start.

    The name is not stored if it would come from the state of a Weave Net router.

    Raises:
        ConfigError: an option or a file is invalid.
    """
    options = with_peers_file(options)
    given = None if options.name is None else parse_name(options.name)
    if not options.adopt:
        return _stored_name(options, given)
    files = HostFiles.of(options.host_root, options.proc_path)
    left = _weave_net_state(options, files)
    if left is None:
        return _stored_name(options, given, files)
    fresh = partial(weave_name, files)
    return str(choose_name(given, bridge_mac(options.bridge), _name_in(left), fresh))


def _weave_net_state(options: ControlOptions, files: HostFiles) -> Path | None:
    path = state_path(options.db_prefix)
    if options.adopt_db is None and is_weave_state(path):
        return path
    try:
        with StateStore.open(options.db_prefix) as store:
            if not may_take_over(store):
                return None
    except StateInUseError:
        return None
    return find(files, options.adopt_db)


def _name_in(left: Path) -> PeerName | None:
    with WeaveStateFile.open(left, stopped=False) as opened:
        return opened.state.name


def _stored_name(
    options: ControlOptions, given: PeerName | None, adopted: HostFiles | None = None
) -> str:
    fresh = random_name if adopted is None else partial(weave_name, adopted)
    is_listed = options.static is not None
    try:
        with StateStore.open(options.db_prefix) as store:
            return str(assign_name(store, given, options.bridge, fresh, is_listed=is_listed))
    except StateInUseError:  # the node is running, so ask it for its name
        return str(client.report(options.http_addr)[1]["Router"]["Name"])
