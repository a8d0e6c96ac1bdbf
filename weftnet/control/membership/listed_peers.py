"""Takes the configured peers of a node from its peers file (``--static``), and admits only them.

The file is the only source of peers, so a host that is removed from it cannot return through the
state file. The restriction to the file's addresses holds with and without encryption.

Ref: docs/guides/peers.md#a-static-peers-file.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final, override

from weftnet.base.errors import ConfigError
from weftnet.base.ip import Family, join_host_port
from weftnet.base.log import kv
from weftnet.control.membership.configured_peers import ConfiguredPeers
from weftnet.control.membership.peers_file import PeersFile, read_file
from weftnet.mesh.dialer import ConfiguredPeer
from weftnet.mesh.node import MeshNode
from weftnet.options.node import MembershipOptions
from weftnet.state.store import StateStore

#: Maximum number of refused addresses that are logged between two reloads.
_LOGGED_MAX: Final = 16

log = logging.getLogger(__name__)


class ListedPeers(ConfiguredPeers):
    """The node's neighbours by its peers file, and the mesh's :class:`~weftnet.mesh.listener.Gate`.

    The constructor blocks. ``settings`` must have the nickname of the node's entry.

    Raises:
        ConfigError: the file is invalid, or has no entry for this node.
    """

    refusal = "not a neighbour in the peers file"

    def __init__(
        self,
        mesh: MeshNode,
        settings: MembershipOptions,
        store: StateStore,
        changed: Callable[[], None],
    ) -> None:
        super().__init__(mesh, settings, store, changed)
        assert settings.static is not None
        self._path = settings.static
        file = read_file(self._path)
        self._name = file.find(None, settings.nickname).name
        self._use(file)
        mesh.restrict(self)

    def _use(self, file: PeersFile) -> None:
        self._own = own = file.find(self._name, "")
        neighbours, own_port = file.neighbours(own), self._settings.port
        self._admitted = {ip for host in neighbours for ip, _ in host.addresses.values()}
        self._logged: set[str] = set()
        # Omit the usual port. A neighbour that has dialled this node is then not dialled as well.
        self._peers = [
            ConfiguredPeer(ip, ip)
            if port == own_port
            else ConfiguredPeer(join_host_port(ip, port), ip, port)
            for ip, port in (host.address_for(own) for host in neighbours)
        ]
        if file.has_mtu:
            log.warning("mtu in the peers file has no effect, since routers measure each path")
        for ip, port in own.addresses.values():
            if port != own_port:
                extra = kv(addr=join_host_port(ip, port), port=own_port)
                log.warning("peers dial another port than this node listens on", extra=extra)

    @override
    async def _wanted(self) -> list[ConfiguredPeer]:
        return self._peers

    @override
    async def set_inviter(self, peer: str) -> None:
        """Do nothing, since an inviter is dialled only if the file lists it."""

    @override
    def reload(self) -> None:
        """Reread the file, and disconnect former neighbours. After an error, keep the old peers."""
        try:
            self._use(read_file(self._path))
        except ConfigError as err:
            log.error("peers file not reloaded, the old peers stay", extra=kv(err=err))
            return
        self._retired.clear()
        self._mesh.add(self._peers, replace=True)
        self.established()
        self._changed()
        log.info("peers file reread", extra=kv(neighbours=len(self._peers)))

    @override
    def established(self) -> None:
        """Disconnect former neighbours, including one whose handshake began before a reload."""
        super().established()
        for conn, ip in self._mesh.neighbour_addresses().items():
            if not self.admits(ip):
                self._mesh.overlay_failed(conn, self.refusal)

    # --- the gate --------------------------------------------------------------------------------

    def admits(self, ip: str) -> bool:
        """Return whether a neighbour has this address."""
        return ip in self._admitted

    async def accept(self, ip: str) -> bool:
        """Decide about an inbound connection, and log the first refusal of an address."""
        if not self.admits(ip) and ip not in self._logged and len(self._logged) < _LOGGED_MAX:
            self._logged.add(ip)
            log.warning("peer refused", extra=kv(addr=ip, reason=self.refusal))
        return self.admits(ip)

    def source(self, ip: str) -> str:
        """Return this node's address in the file, since neighbours admit no other.

        Behind NAT the host does not have that address, and the kernel then chooses the source.
        """
        own = self._own.addresses.get(Family.of(ip))
        return own[0] if own else ""
