"""The endpoints of all hosts, and a signal for their changes. Sans-IO.

An *endpoint* is one container on one network, with its addresses and names.

Ref: docs/protocol/networks.md#records.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

import msgspec

from weftnet.base.names import PeerName
from weftnet.base.signals import Signal
from weftnet.contract.networks import NetworkEndpoint
from weftnet.mesh.gossip.table import Table
from weftnet.networks.wire import Kind, Value, printable


class EndpointChange(msgspec.Struct, frozen=True):
    """The endpoints that a host has lost and gained. A changed endpoint appears in both lists."""

    host: PeerName
    gone: list[NetworkEndpoint]
    new: list[NetworkEndpoint]


class Endpoints:
    """The endpoints that the node ``ourself`` knows."""

    def __init__(self, ourself: PeerName) -> None:
        #: The endpoints of each host that has any, as of the last :meth:`publish`.
        self.of_hosts: dict[PeerName, tuple[NetworkEndpoint, ...]] = {}
        self.changed = Signal[[EndpointChange]]()
        self._ourself = ourself
        #: The same endpoints as in ``of_hosts``, by the keys of their records.
        self._by_key: dict[PeerName, dict[str, NetworkEndpoint]] = {}
        self._unpublished: dict[PeerName, dict[str, NetworkEndpoint | None]] = {}
        #: The keys of this host's records, by container.
        self._own_keys: dict[str, list[str]] = {}

    def put(self, host: PeerName, key: str, endpoint: NetworkEndpoint | None) -> None:
        """Queue a received record for :meth:`publish`; ``endpoint`` is None if it was deleted."""
        self._unpublished.setdefault(host, {})[key] = endpoint

    def announce(
        self,
        table: Table[Value],
        endpoints: Iterable[NetworkEndpoint],
        containers: Collection[str] | None,
    ) -> None:
        """Replace this host's endpoints of the given containers, or with None all of them."""
        known = self._by_key.get(self._ourself, {})
        owners = list(self._own_keys if containers is None else containers)
        replaced = {key for each in owners for key in self._own_keys.pop(each, ())}
        by_key: dict[str, NetworkEndpoint] = {}
        for each in endpoints:
            key = printable(f"{each.container[:12]} {each.network}")
            if key in by_key or (key in known and key not in replaced):
                key = printable(f"{each.container} {each.network} {each.addresses[:1]}")
            by_key[key] = each
            self._own_keys.setdefault(each.container, []).append(key)
        table.announce(Kind.ENDPOINT, by_key, replaced)
        self._publish(self._ourself, dict.fromkeys(replaced) | by_key)

    def publish(self) -> None:
        """Apply the queued records, and emit ``changed`` for each host whose endpoints differ."""
        while self._unpublished:
            self._publish(*self._unpublished.popitem())

    def _publish(self, host: PeerName, values: dict[str, NetworkEndpoint | None]) -> None:
        known, change = self._by_key.setdefault(host, {}), EndpointChange(host, [], [])
        for key, endpoint in values.items():
            if known.get(key) == endpoint:
                continue
            if key in known:
                change.gone.append(known.pop(key))
            if endpoint is not None:
                known[key] = endpoint
                change.new.append(endpoint)
        if not known:
            del self._by_key[host]
            self.of_hosts.pop(host, None)
        if change.gone or change.new:
            if known:
                self.of_hosts[host] = tuple(known.values())
            self.changed.emit(change)
