"""The hosts' addresses in the pod network. Without I/O.

A host's programs reach pods from such an *alias*, while policies identify the host by its Node's
address. Each node writes its aliases on its Node; old nodes announce theirs by gossip.

Neither address is unique: a Node may outlive its host, and a restore of etcd brings deleted ones
back. So what each Node shows is kept under its name, and the map is derived from that.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Final

from weftnet.base.ip import Family
from weftnet.policy.rules.addresses import preferred

#: Most aliases that are kept without a Node that shows them.
_UNLISTED_MAX: Final = 1 << 18
#: A Node's address in each family, and its host's aliases.
Host = tuple[tuple[str, ...], tuple[str, ...]]


class Aliases:
    """The aliases of all Nodes."""

    def __init__(self) -> None:
        self._nodes: dict[str, Host] = {}
        #: By the name of a Node that shows aliases, its address for each of them.
        self._listed: dict[str, dict[str, str]] = {}
        #: The same of Nodes that show none: from gossip, the last run, or a removed annotation.
        self._unlisted: dict[str, str] = {}
        self._own: dict[str, str] = {}
        self._removed = frozenset[str]()
        self._derived: Mapping[str, str] = {}
        self.has_changes = False

    def current(self) -> Mapping[str, str]:
        """Return the Node's address for each alias; the same object until it changes."""
        if self.has_changes:
            self.has_changes = False
            if (derived := self._derive()) != self._derived:
                self._derived = derived
        return self._derived

    def _derive(self) -> dict[str, str]:
        """Join all sources. An alias that two Nodes show for different addresses is neither's."""
        listed: dict[str, str] = {}
        for name, aliases in self._listed.items():
            for alias, node in () if name in self._removed else aliases.items():
                listed[alias] = node if listed.get(alias, node) == node else ""
        if self._nodes:
            silent = {one for node, shown in self._nodes.values() if not shown for one in node}
            self._unlisted = {at: node for at, node in self._unlisted.items() if node in silent}
        return {at: node for at, node in (self._unlisted | listed | self._own).items() if node}

    def change_nodes(self, nodes: Mapping[str, Host | None]) -> None:
        """Apply changed Nodes by name, None for a deleted one. The first change has all Nodes."""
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
        """Set the Nodes whose addresses were taken over, so that their aliases are free."""
        self.has_changes |= names != self._removed
        self._removed = names

    def set_own(self, host: Host) -> None:
        """Set this host's aliases, which count even while its Node cannot be written."""
        if (own := _paired(*host)) != self._own:
            self._own, self.has_changes = own, True

    def set_host(self, node: tuple[str, ...], aliases: Collection[str]) -> None:
        """Set the aliases that an old node has announced for itself, unless there are none."""
        if announced := _paired(node, aliases):
            others = {at: each for at, each in self._unlisted.items() if each not in node}
            self._set_unlisted(others | announced)

    def add_missing(self, aliases: Iterable[tuple[str, str]]) -> None:
        """Add saved aliases, or those that a neighbour repeats; known ones are not replaced."""
        if given := list(aliases):
            known = set(self._unlisted.values())
            self._set_unlisted({at: one for at, one in given if one not in known} | self._unlisted)

    def _set_unlisted(self, aliases: dict[str, str]) -> None:
        if aliases != self._unlisted and len(aliases) <= _UNLISTED_MAX:
            self._unlisted, self.has_changes = aliases, True

    def discard(self, alias: str) -> None:
        """Forget an alias, since a pod has just got that address."""
        if self.has_changes or alias in self._derived:
            for each in (self._unlisted, *self._listed.values()):
                self.has_changes |= each.pop(alias, None) is not None


def _paired(node: tuple[str, ...], aliases: Collection[str]) -> dict[str, str]:
    return {each: preferred(node, Family.of(each)) for each in aliases} if node else {}
