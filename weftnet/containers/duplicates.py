"""Keeps two containers from using one IP address or MAC address.

An attach is refused if another container has the MAC address that it asks for. Hosts that cannot
reach each other may still give out an address twice. Once they are connected, one of the two
containers is *disconnected*: its bridge port is kept down (:mod:`weftnet.containers.watch`), and
it has neither DNS names nor published ports there, until the address is free.

:mod:`weftnet.ipam.allocator.duplicates` decides which host keeps an IP address. Hosts announce
MAC addresses with their endpoints, and the host with the lower peer name keeps such an address.
The endpoint of a disconnected container is withdrawn, so the other container never loses too.

Ref: docs/protocol/addresses.md#duplicate-addresses.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Final

from weftnet.base.signals import Signal
from weftnet.containers.allocations import Allocations
from weftnet.containers.records import Attachment, Key, has_link
from weftnet.containers.registry import AttachmentRegistry
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.networks.endpoints import EndpointChange
from weftnet.networks.service import MacUser, NetworkService

_ID_SHOWN_LEN: Final = 12


class DuplicateAddresses:
    """The duplicates among the containers on the node's own ``bridge``.

    ``networks`` is None on Kubernetes and without IPAM. MAC addresses are then compared only with
    those of this host.
    """

    def __init__(
        self,
        registry: AttachmentRegistry,
        allocations: Allocations,
        bridge: str,
        networks: NetworkService | None,
    ) -> None:
        self._registry, self._allocations = registry, allocations
        self._bridge, self._networks = bridge, networks
        #: Emitted when :meth:`decide` may have another result.
        self.changed = Signal[[]]()
        #: The users on other hosts of this host's MAC addresses, by MAC address.
        self.mac_users: dict[str, list[MacUser]] = {}
        #: The host ends that are kept down, as of the last :meth:`decide`.
        self.disconnected: set[str] = set()
        self._warnings: list[NodeWarning] = []
        self._contested: set[str] = set()
        registry.changed.connect(self.recheck)
        if allocations.allocator is not None:
            allocations.allocator.duplicates.changed.connect(self.changed.emit)
        if networks is not None:
            networks.endpoints_changed.connect(self._endpoints_changed)

    def recheck(self, _cause: object = None) -> None:
        """Request a new decision if there is any duplicate, since ports or routes have changed."""
        ipam = self._allocations.allocator
        if self.mac_users or (ipam is not None and ipam.duplicates.lost):
            self.changed.emit()

    def _endpoints_changed(self, change: EndpointChange) -> None:
        assert self._networks is not None
        macs = (each.mac for each in (*change.gone, *change.new) if each.mac)
        if change.host != self._networks.name and any(mac in self._registry.by_mac for mac in macs):
            self.changed.emit()

    def holder_of_mac(self, key: Key, mac: str, bridge: str) -> str:
        """Describe the running container other than ``key`` that has a MAC address; "" if none."""
        if (own := self._registry.get(*key)) is not None and own.mac == mac and has_link(own):
            return ""
        for other in self._registry.by_mac.find(mac):
            if other.bridge == bridge and has_link(other):
                return f"container {_name(other)} on this host"
        if self._networks is None or bridge != self._bridge:
            return ""
        users = self._networks.mac_users([mac]).get(mac, ())
        return next((str(each) for each in users if each.is_live), "")

    def restore(self, down: Collection[Attachment]) -> None:
        """Keep the ports down that were down at the start, until the peers have been heard."""
        self.disconnected = {each.host_ifname for each in down}
        if (ipam := self._allocations.allocator) is not None:
            ipam.duplicates.presume_lost(addr for one in down for addr in self._numbers(one))

    def decide(self, records: Collection[Attachment]) -> list[Attachment]:
        """Decide which of the attachments that have ports are disconnected.

        Return those that have to announce their addresses, because neighbours may have cached the
        MAC address of the other container.
        """
        ipam, networks = self._allocations.allocator, self._networks
        before, self.disconnected = self.disconnected, set()
        if ipam is None:
            return []
        lost, users = ipam.duplicates.lost, ipam.duplicates.users
        self.mac_users = {} if networks is None else networks.mac_users(self._registry.by_mac)
        names: dict[int, str] = {}
        disconnected, contested, self._warnings = set(), set(), []
        for record in records if lost or users or self.mac_users else ():
            port, numbers = record.host_ifname, self._numbers(record)
            if found := dict.fromkeys(lost.keys() & numbers, _name(record)):
                names |= found
                disconnected.add(port)
            elif (winner := self._mac_winner(record, was_lost=port in before)) is not None:
                self._warnings.append(_mac_conflict(record, winner))
                disconnected.add(port)
            elif users.keys() & numbers or record.mac in self.mac_users:
                contested.add(port)
        ipam.duplicates.disconnected = names
        due = (before - disconnected) | (contested - self._contested)
        self.disconnected, self._contested = disconnected, contested
        return [one for one in records if one.host_ifname in due]

    def _mac_winner(self, record: Attachment, *, was_lost: bool) -> MacUser | None:
        users = self.mac_users.get(record.mac, ()) if record.bridge == self._bridge else ()
        return next((one for one in users if was_lost or (one.is_live and one.precedes)), None)

    def _numbers(self, record: Attachment) -> set[int]:
        """Return an attachment's addresses as the allocator knows them.

        Addresses on another bridge or from another IPAM are left out: they may be local to a host.
        """
        ipam = self._allocations.allocator
        if not ipam or record.bridge != self._bridge or self._allocations.other_ipams.serve(record):
            return set()
        return {ipam.number_of(record.ident, address) for address in record.addresses}

    def warnings(self) -> Iterator[NodeWarning]:
        """Yield the warnings about MAC addresses. The allocator has those about IP addresses."""
        return iter(self._warnings)


def _mac_conflict(record: Attachment, winner: MacUser) -> NodeWarning:
    name = _name(record)
    text = (
        f"MAC address {record.mac} of {name} is in use by {winner}, too, so {name} is disconnected "
        "until the address is free"
    )
    remedy = "remove one of the two, or give it another address"
    return NodeWarning(WarningCode.ADDRESS_CONFLICT, text, remedy, record.mac)


def _name(record: Attachment) -> str:
    return record.label or record.container[:_ID_SHOWN_LEN]
