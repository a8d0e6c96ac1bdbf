"""The membership of a node with a peers file, the same table of the network on every host.

A bad file ends the start. Later a bad file is logged, and the old table stays in force.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterator
from pathlib import Path

import anyio
from anyio.abc import TaskStatus

from weftnet.base.errors import ConfigError
from weftnet.base.ipc import RouterReport, Snapshot
from weftnet.base.log import kv
from weftnet.control.membership.peers_file import identify, read_file, snapshot_of
from weftnet.control.membership.static_membership import membership
from weftnet.control.node import Membership
from weftnet.control.router_link.link import LinkServer
from weftnet.control.router_link.link_core import OverlayNews, RouterJoined

log = logging.getLogger(__name__)


class StaticService:
    """The membership by the peers file at ``path``.

    ``name``, or else ``nickname``, says which peer of the file this node is.
    """

    commands = None

    def __init__(self, path: Path, name: str | None, nickname: str, port: int) -> None:
        """Read the file.

        Raises:
            ConfigError: the file is wrong, or has no entry for this node.
        """
        self._path = path
        with _option_named("--static"):
            self._table = read_file(path)
        self._ourself = identify(self._table, str(path), name, nickname)
        self._link: LinkServer | None = None
        if self._ourself.port != port:
            log.warning(
                "peers send to another port than this router listens on",
                extra=kv(addr=f"{self._ourself.addr}:{self._ourself.port}", port=port),
            )

    def snapshot(self) -> Snapshot:
        """Return the table as this node's router needs it."""
        return snapshot_of(self._table, self._ourself)

    def attach(self, link: LinkServer) -> None:
        """Set the link on which changes are published."""
        self._link = link

    def router_news(self, news: RouterJoined | OverlayNews) -> None:
        """Ignore messages from the router: static links have no states of which it could tell."""

    def membership(self, snapshot: Snapshot, report: RouterReport | None) -> Membership:
        """Return the table for the API."""
        return membership(self._table, snapshot, report)

    def summary(self) -> str:
        """Return the number of peers."""
        return f"{len(self._table.peers)} peers"

    def reload(self) -> None:
        """Reread the file; on any error log it once and keep the table that is in force."""
        try:
            table = read_file(self._path)
            ourself = identify(table, str(self._path), str(self._ourself.name), "")
        except ConfigError as err:
            log.error("peers file not taken over, the old table stays", extra=kv(err=err))
            return
        self._table, self._ourself = table, ourself
        changed = self._link is not None and self._link.publish(self.snapshot())
        log.info("peers file reread", extra=kv(changed=changed, peers=len(table.peers)))

    async def run(self, *, task_status: TaskStatus[None] = anyio.TASK_STATUS_IGNORED) -> None:
        """Wait until cancelled, since a peers file does not change by itself."""
        task_status.started()
        await anyio.sleep_forever()

    def stopped(self) -> None:
        """Do nothing, since a run with a peers file leaves no state behind."""


@contextlib.contextmanager
def _option_named(option: str) -> Iterator[None]:
    """Put the option in front of a ConfigError's message."""
    try:
        yield
    except ConfigError as err:
        raise ConfigError(f"{option}: {err}") from err
