"""The interface between the daemon and membership, whether it is a mesh or a peers file."""

from __future__ import annotations

from typing import Protocol

from anyio.abc import TaskStatus

from weftnet.base.ipc import RouterReport, Snapshot
from weftnet.control.api.commands import Commands
from weftnet.control.node import Membership
from weftnet.control.router_link.link import LinkServer
from weftnet.control.router_link.link_core import OverlayNews, RouterJoined


class Service(Protocol):
    """The membership of a node, from which the router's state comes."""

    @property
    def commands(self) -> Commands | None:
        """The changes that a user may ask for; None when there are none."""

    def snapshot(self) -> Snapshot:
        """Return the state that the router is to have now."""

    def attach(self, link: LinkServer) -> None:
        """Set the link on which changes are published; called once, before :meth:`run`."""

    def router_news(self, news: RouterJoined | OverlayNews) -> None:
        """Handle a message from the router."""

    def membership(self, snapshot: Snapshot, report: RouterReport | None, /) -> Membership:
        """Return the peers and connections for the API."""

    def summary(self) -> str:
        """Return a few words for the service manager."""

    def reload(self) -> None:
        """Take over what has changed on disk, as SIGHUP asks. Never fails."""

    async def run(self, *, task_status: TaskStatus[None]) -> None:
        """Serve until cancelled; report the start when the node may be called ready.

        Raises:
            ConfigError: there is a mistake that the user has to correct.
        """

    def stopped(self) -> None:
        """Take note that the run ended in order."""
