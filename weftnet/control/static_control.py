"""The control plane of a node with a peers file, the same table of the network on every host.

Such a node has no mesh, no state and no containers. A bad file fails the start. On a reload a bad
file is logged, and the old table stays.
"""

from __future__ import annotations

import logging
import os
from pathlib import Path

from weftnet.api.app import Services
from weftnet.api.node_view import Membership
from weftnet.base.errors import ConfigError
from weftnet.base.ip import join_host_port
from weftnet.base.log import kv
from weftnet.contract.ipc import RouterReport
from weftnet.control.control import Control, Part
from weftnet.control.membership.peers_file import identify, read_file, snapshot_of
from weftnet.control.membership.static_membership import membership
from weftnet.control.password import check_password, take_password
from weftnet.options.node import ControlOptions
from weftnet.state.password_record import PasswordRecord

log = logging.getLogger(__name__)


class StaticControl(Control):
    """A node of the peers file at ``path``: the entry with its name, or else with its nickname.

    Raises:
        ConfigError: the file is invalid, or has no entry for this node.
    """

    def __init__(self, options: ControlOptions, path: Path) -> None:
        check_password(options, take_password(options.password_file, os.environ))
        self._path = path
        try:
            self._table = read_file(path)
        except ConfigError as err:
            raise ConfigError(f"--static: {err}") from err
        ourself = identify(self._table, str(path), options.name, options.nickname)
        self._name = str(ourself.name)
        for addr, port in ourself.addresses:
            if port != options.port:
                log.warning(
                    "peers send to another port than this router listens on",
                    extra=kv(addr=join_host_port(addr, port), port=options.port),
                )
        PasswordRecord(options.db_prefix).save(False)
        super().__init__(options, snapshot_of(self._table, ourself))

    def parts(self, api: Part) -> list[Part]:
        """List only the API, since a peers file does not change by itself."""
        return [api]

    def services(self) -> Services:
        """Return no services."""
        return Services()

    def membership(self, report: RouterReport | None) -> Membership:
        """Return the table."""
        return membership(self._table, self.link.core.snapshot, report)

    def summary(self) -> str:
        """Return the number of peers."""
        return f"{len(self._table.peers)} peers"

    def reload(self) -> None:
        """Reread the file; on any error log it and keep the old table."""
        try:
            table = read_file(self._path)
            ourself = identify(table, str(self._path), self._name, "")
        except ConfigError as err:
            log.error("peers file not reloaded, the old table stays", extra=kv(err=err))
            return
        self._table = table
        changed = self.link.publish(snapshot_of(table, ourself))
        log.info("peers file reread", extra=kv(changed=changed, peers=len(table.peers)))

    def stopped(self) -> None:
        """Do nothing, since this node has no state."""
