"""The hosts' addresses in the pod network. Without I/O.

A host's programs reach pods from such an *alias*, while policies identify the host by its Node's
address. Each node writes its aliases on its Node; old nodes announce theirs by gossip.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from typing import Final

from weftnet.base.ip import Family
from weftnet.policy.rules.addresses import preferred

_KEPT_MAX: Final = 1 << 18
#: A Node's address in each family, and its host's aliases.
Host = tuple[tuple[str, ...], tuple[str, ...]]


class Aliases:
    """The aliases of all Nodes. A change of one Node costs the same in any cluster."""

    def __init__(self) -> None:
        self._node_of: dict[str, str] = {}
        self._of_node: dict[str, set[str]] = {}
        self._nodes: dict[str, Host] = {}
        #: The number of Nodes with each address; empty while the Nodes are not known.
        self._listed = Counter[str]()
        self._copy: Mapping[str, str] = {}
        self.has_changes = False

    def current(self) -> Mapping[str, str]:
        """Return the Node's address for each alias; the same object until it changes."""
        if self.has_changes:
            self._copy, self.has_changes = self._node_of.copy(), False
        return self._copy

    def change_nodes(self, nodes: Mapping[str, Host | None]) -> None:
        """Apply changed Nodes by name, None for a deleted one. The first change has all Nodes."""
        unlisted = set() if self._nodes else set(self._of_node)
        changed = {name: each for name, each in nodes.items() if each != self._nodes.get(name)}
        for name, host in changed.items():
            before, _ = self._nodes.pop(name, ((), ()))
            self._listed.subtract(before)
            unlisted.update(before)
            if host is not None:
                self._nodes[name] = host
                self._listed.update(host[0])
        for node in unlisted if changed else ():
            if not self._listed[node]:
                del self._listed[node]
                self._set((node,), ())
        for host in filter(None, changed.values()):
            self.set_host(*host)

    def set_host(self, node: tuple[str, ...], aliases: Collection[str]) -> None:
        """Set the aliases of a Node, unless there are none or the API has no such Node."""
        if aliases and (listed := tuple(filter(self._may_exist, node))):
            self._set(listed, aliases)

    def add_missing(self, aliases: Iterable[tuple[str, str]]) -> None:
        """Add saved aliases, or those that a neighbour repeats; known ones are not replaced."""
        for alias, node in [each for each in aliases if each[1] not in self._of_node]:
            if alias not in self._node_of and self._may_exist(node):
                self._put(alias, node)

    def discard(self, alias: str) -> None:
        """Forget an alias if it is one."""
        if (node := self._node_of.pop(alias, None)) is not None:
            self._of_node[node].remove(alias)
            if not self._of_node[node]:
                del self._of_node[node]
            self.has_changes = True

    def _may_exist(self, node: str) -> bool:
        return not self._listed or node in self._listed

    def _set(self, node: tuple[str, ...], aliases: Collection[str]) -> None:
        for alias in {one for each in node for one in self._of_node.get(each, ())} - {*aliases}:
            self.discard(alias)
        for alias in aliases:
            self._put(alias, preferred(node, Family.of(alias)))

    def _put(self, alias: str, node: str) -> None:
        if self._node_of.get(alias) != node and len(self._node_of) < _KEPT_MAX:
            self.discard(alias)
            self._node_of[alias] = node
            self._of_node.setdefault(node, set()).add(alias)
            self.has_changes = True
