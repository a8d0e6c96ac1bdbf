"""Maps each host's address in the pod network, its *alias*, to the address of its Node. Sans-IO.

Programs on a host reach pods from the host's alias, but policies identify a host by its Node's
address. Each node publishes its aliases in an annotation on its Node.

Two Nodes can show the same alias, or the same Node address: a Node object may outlive its host, and
a restore of etcd brings deleted Nodes back. This module therefore stores the addresses under the
name of each Node, and derives the map from them, so that a change of one Node does not erase the
other's entry.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from weftnet.base.ip import Family
from weftnet.policy.rules.addresses import preferred

#: A Node's address in each family, and its host's aliases.
Host = tuple[tuple[str, ...], tuple[str, ...]]


class Aliases:
    """The aliases of all Nodes."""

    def __init__(self) -> None:
        self._nodes: dict[str, Host] = {}
        #: Name of a Node that shows aliases → each of its aliases → the Node's address.
        self._listed: dict[str, dict[str, str]] = {}
        #: Alias → Node's address, for Nodes that show no aliases. These entries come from the
        #: last run, or from an annotation that has since been removed.
        self._unlisted: dict[str, str] = {}
        self._own: dict[str, str] = {}
        self._removed = frozenset[str]()
        self._derived: Mapping[str, str] = {}
        self.has_changes = False

    def current(self) -> Mapping[str, str]:
        """Return the map from alias to Node address. It is the same object until it changes."""
        if self.has_changes:
            self.has_changes = False
            if (derived := self._derive()) != self._derived:
                self._derived = derived
        return self._derived

    def _derive(self) -> dict[str, str]:
        """Merge all sources. Leave out an alias that Nodes with different addresses both show."""
        listed: dict[str, str] = {}
        for name, aliases in self._listed.items():
            for alias, node in () if name in self._removed else aliases.items():
                listed[alias] = node if listed.get(alias, node) == node else ""
        if self._nodes:
            without_aliases = {
                address for node, shown in self._nodes.values() if not shown for address in node
            }
            self._unlisted = {
                at: node for at, node in self._unlisted.items() if node in without_aliases
            }
        return {at: node for at, node in (self._unlisted | listed | self._own).items() if node}

    def change_nodes(self, nodes: Mapping[str, Host | None]) -> None:
        """Apply changed Nodes by name; None means deleted. The first call passes all Nodes."""
        for name, host in nodes.items():
            if host == self._nodes.get(name):
                continue
            self.has_changes, before = True, self._listed.pop(name, {})
            if host is None:
                del self._nodes[name]
                continue
            self._nodes[name] = host
            if host[1]:
                self._listed[name] = _paired(*host)
            else:
                self._unlisted |= before

    def set_removed(self, names: frozenset[str]) -> None:
        """Set the Nodes whose IPAM ranges other nodes have reclaimed. Their aliases are ignored."""
        self.has_changes |= names != self._removed
        self._removed = names

    def set_own(self, host: Host) -> None:
        """Set this host's aliases. They apply even if they cannot be written to its Node."""
        if (own := _paired(*host)) != self._own:
            self._own, self.has_changes = own, True

    def restore(self, aliases: Mapping[str, str]) -> None:
        """Start with the last run's map from alias to Node address."""
        self._unlisted, self.has_changes = dict(aliases), bool(aliases)

    def discard(self, alias: str) -> None:
        """Forget an alias, since a pod has just got that address."""
        if self.has_changes or alias in self._derived:
            for each in (self._unlisted, *self._listed.values()):
                self.has_changes |= each.pop(alias, None) is not None


def _paired(node: tuple[str, ...], aliases: Collection[str]) -> dict[str, str]:
    return {each: preferred(node, Family.of(each)) for each in aliases} if node else {}
