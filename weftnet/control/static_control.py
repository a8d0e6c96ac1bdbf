"""Implements the control plane of a node whose peers are fixed by a peers file (``--static``).

The file is a table of all peers, and is the same on every host. Such a node has no mesh, no state
and no containers. An invalid file makes the start fail. If the file is invalid at a reload, the
node logs the error and keeps the old table.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from weftnet.api.node_view import MembershipView
from weftnet.base.errors import ConfigError, StartRefusedError
from weftnet.base.ip import join_host_port
from weftnet.base.log import kv
from weftnet.contract.ipc import RouterReport, Snapshot
from weftnet.contract.status import ConnectionRecord, LinkRecord, PeerRecord
from weftnet.control.control import Control, ControlPart
from weftnet.control.membership.peers_file import (
    StaticPeer,
    StaticPeers,
    identify,
    read_file,
    snapshot_of,
)
from weftnet.control.password import check_password, is_locked_by_default, take_password
from weftnet.linux.devices import index_of
from weftnet.options.node import ControlOptions
from weftnet.state.password_record import PasswordRecord, StaticRecord

if TYPE_CHECKING:
    from weftnet.api.app import Services

log = logging.getLogger(__name__)

#: Maximum number of peers in a full mesh for which reports list the links of every peer.
FULL_MESH_LISTED_MAX: Final = 100


class StaticControl(Control):
    """A node that takes its peers from the file at ``path``.

    The node finds its own entry by its peer name, or else by its nickname.

    Raises:
        ConfigError: the file is invalid, or has no entry for this node.
    """

    def __init__(self, options: ControlOptions, path: Path) -> None:
        password = take_password(options.password_file, os.environ)
        check_password(options, password)
        self._path = path
        try:
            self._table = read_file(path)
        except ConfigError as err:
            raise ConfigError(f"--static: {err}") from err
        ourself = identify(self._table, str(path), options.name, options.nickname)
        # Releases before 0.7 kept no record of such a node, but its bridge shows that it has run.
        if is_locked_by_default(options, password, has_run=bool(index_of(options.bridge))):
            raise StartRefusedError(
                "--static: a node with a peers file does not encrypt; add --no-password, or "
                "connect the hosts with --join or --password-file in place of the file"
            )
        self._name = str(ourself.name)
        for addr, port in ourself.addresses:
            if port != options.port:
                log.warning(
                    "peers send to another port than this router listens on",
                    extra=kv(addr=join_host_port(addr, port), port=options.port),
                )
        # If the disk refuses the records, the next start merely needs --no-password again.
        with suppress(ConfigError):
            StaticRecord(options.db_prefix).save(True)
            PasswordRecord(options.db_prefix).save(False)
        super().__init__(options, snapshot_of(self._table, ourself))

    def parts(self, api: ControlPart) -> list[ControlPart]:
        """List only the API, since a peers file does not change by itself."""
        return [api]

    def services(self) -> Services:
        """Return the services of ``weft ping`` and ``weft doctor``; this node has no others."""
        from weftnet.api.app import Services
        from weftnet.control.ping.service import PingService
        from weftnet.control.proofs.service import prove

        pings = PingService(self.observe)
        return Services(ping=pings.ping, prove=partial(prove, pings.look, None))

    def membership(self, report: RouterReport | None) -> MembershipView:
        """Return the peers and connections of the peers file."""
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


def membership(
    table: StaticPeers, snapshot: Snapshot, report: RouterReport | None
) -> MembershipView:
    """Convert the table for the API. A link counts as established once a datagram has arrived."""
    receiving = {each.peer for each in (report.forwarders if report else ()) if each.rx_datagrams}
    nicks = {peer.name.octets: peer.nick for peer in table.peers}
    by_octets = {peer.name.octets: peer for peer in table.peers}
    connections = tuple(
        ConnectionRecord.of_peer(
            address=join_host_port(connection.addr, connection.port),
            outbound=connection.outbound,
            state="established" if connection.peer in receiving else "pending",
            peer=by_octets[connection.peer].name,
            nick=nicks[connection.peer],
        )
        for connection in snapshot.connections
        if connection.peer in by_octets
    )
    return MembershipView(
        protocol=None,
        encryption=False,
        discovery=False,
        targets=tuple(connection.address for connection in connections),
        peers=tuple(_peers(table, snapshot.name, receiving)),
        connections=connections,
    )


def _peers(table: StaticPeers, ourself: bytes, receiving: set[bytes]) -> Iterable[PeerRecord]:
    linked = _linked(table, ourself)
    for peer in table.peers:
        ours = peer.name.octets == ourself
        yield PeerRecord(
            name=str(peer.name),
            nick=peer.nick,
            connections=tuple(
                LinkRecord(
                    name=str(other.name),
                    nick=other.nick,
                    address=join_host_port(*other.address_for(peer)),
                    outbound=peer.name < other.name,
                    established=not ours or other.name.octets in receiving,
                )
                for other in linked[peer.name.octets]
            ),
        )


def _linked(table: StaticPeers, ourself: bytes) -> Mapping[bytes, list[StaticPeer]]:
    """Map each peer to the peers that it is linked with.

    In a large full mesh only this node's own links are listed.
    """
    linked: dict[bytes, list[StaticPeer]] = {peer.name.octets: [] for peer in table.peers}
    if table.links is not None:
        by_name = {peer.name: peer for peer in table.peers}
        for low, high in (link.ends for link in table.links):
            linked[low.octets].append(by_name[high])
            linked[high.octets].append(by_name[low])
        return linked
    spelled_out = len(table.peers) <= FULL_MESH_LISTED_MAX
    for peer in table.peers:
        if spelled_out or peer.name.octets == ourself:
            linked[peer.name.octets] = [other for other in table.peers if other is not peer]
    return linked
