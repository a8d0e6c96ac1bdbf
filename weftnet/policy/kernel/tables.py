"""A model of an nftables table, and the commands that turn one table into another. Sans-IO.

Sets and verdict maps are updated element by element. A policy's chain is never edited: its name is
a hash of its content (:func:`name_for`), so new content makes a new chain, and the verdict maps are
then pointed to that chain.

The kernel refuses to delete an object that is still in use. A transaction therefore first adds new
objects, set elements and rules, then updates the verdict maps, and finally deletes unused objects.

A :class:`LiveSet` may have an element for each pod of the cluster. It records its own changes, so
that it need not be copied or compared.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

import msgspec

from weftnet.base.ip import Family, pack
from weftnet.linux.packet_filter.nft import Command

#: An element of a set: text, or a tuple for sets whose keys have several parts.
Element = str | tuple[str | int, ...]
#: Number of hex digits of the hash in a name. Users choose the hashed content, so the hash must be
#: too long for them to find a collision.
_DIGEST_LEN: Final = 28
_DYNAMIC_MAX: Final = 8192
_PROTOCOLS: Final = {"tcp": 6, "udp": 17, "sctp": 132}


class SetOf(msgspec.Struct, frozen=True):
    """The type of an nftables set. With ``interval``, its elements are ranges (first, last).

    With ``timeout_s`` the set is dynamic: rules add up to ``size`` elements, which expire after
    that time.
    """

    parts: tuple[str, ...]
    interval: bool = False
    timeout_s: int = 0
    size: int = _DYNAMIC_MAX

    def command(self) -> Command:
        """Return the part of the command that adds such a set."""
        made: Command = {"type": self.parts[0] if len(self.parts) == 1 else list(self.parts)}
        if self.timeout_s:
            return made | {"flags": ["timeout"], "timeout": self.timeout_s, "size": self.size}
        return made | ({"flags": ["interval"]} if self.interval else {})

    def encode(self, element: Element) -> Any:
        """Return an element in nft's form."""
        if isinstance(element, str):
            return element
        if not self.interval:
            return {"concat": list(element)}
        return element[0] if element[0] == element[1] else {"range": list(element)}

    def pack(self, element: Element) -> bytes:
        """Return an element of a live set in the kernel's form; parts are padded to four bytes."""
        values = (element,) if isinstance(element, str) else element
        return b"".join(map(_pack, self.parts, values, strict=False))


def _pack(part: str, value: str | int) -> bytes:
    if isinstance(value, int):  # a port
        return value.to_bytes(2, "big") + bytes(2)
    if part == "inet_proto":
        return bytes((_PROTOCOLS[value], 0, 0, 0))
    return pack(value)


def _by_family(*parts: str, **more: Any) -> Mapping[Family, SetOf]:
    """Return a set type for each address family. The part ``addr`` stands for an address in it."""
    return {
        family: SetOf(
            tuple(part.replace("addr", f"ipv{family.version}_addr") for part in parts), **more
        )
        for family in Family
    }


ADDRESSES: Final = _by_family("addr")
BLOCKS: Final = _by_family("addr", interval=True)
SENDERS: Final = _by_family("addr", timeout_s=10)
SERVICES: Final = _by_family("addr", "inet_proto", "inet_service")
PAIRS: Final = _by_family("addr", "addr")
#: The size exceeds what all pods can learn from DNS, because a rule fails if this set is full.
USED_PAIRS: Final = _by_family("addr", "addr", timeout_s=50, size=1 << 22)
PORT_ADDRESSES: Final = _by_family("ifname", "addr")
PORT_NUMBERS: Final = SetOf(("inet_service",), interval=True)
PORTS: Final = SetOf(("ifname",))


class LiveSet:
    """A set that changes in place, and records the changes that the kernel does not have yet."""

    __slots__ = ("added", "deleted", "elements")

    def __init__(self, elements: Iterable[Element] = ()) -> None:
        self.elements = set(elements)
        self.added: set[Element] = set()
        self.deleted: set[Element] = set()

    def add(self, element: Element) -> None:
        """Add an element unless it is there."""
        if element not in self.elements:
            self.elements.add(element)
            _record(element, self.added, self.deleted)

    def discard(self, element: Element) -> None:
        """Delete an element if it is there."""
        if element in self.elements:
            self.elements.remove(element)
            _record(element, self.deleted, self.added)

    def commit(self) -> None:
        """Record that the kernel has the current elements."""
        self.added, self.deleted = set(), set()


def _record(element: Element, changes: set[Element], opposite: set[Element]) -> None:
    if element in opposite:
        opposite.remove(element)
    else:
        changes.add(element)


#: The type of a set, and its elements.
Set = tuple[SetOf, frozenset[Element] | LiveSet]


def _difference(
    known: frozenset[Element] | LiveSet, wanted: frozenset[Element] | LiveSet
) -> tuple[Iterable[Element], Iterable[Element]]:
    """Return the elements to delete from the kernel's set, and those to add."""
    if known is wanted:
        return (wanted.deleted, wanted.added) if isinstance(wanted, LiveSet) else ((), ())
    old = (known.elements - known.added) | known.deleted if isinstance(known, LiveSet) else known
    new = wanted.elements if isinstance(wanted, LiveSet) else wanted
    return old - new, new - old


class Chain(msgspec.Struct, frozen=True):
    """A chain: its rules in the JSON form of nft, and its hook if it is a base chain."""

    rules: tuple[Command, ...]
    hook: Command | None = None


class Table(msgspec.Struct, frozen=True):
    """The content of a table.

    ``sets`` maps a set's name to its type and elements. ``maps`` maps a verdict map's name to its
    key type and its entries. Each entry maps a key to the name of the chain to jump to.
    """

    family: str
    name: str
    counters: frozenset[str] = frozenset()
    sets: Mapping[str, Set] = msgspec.field(default_factory=dict)
    maps: Mapping[str, tuple[SetOf, Mapping[str, str]]] = msgspec.field(default_factory=dict)
    chains: Mapping[str, Chain] = msgspec.field(default_factory=dict)

    @property
    def _where(self) -> Command:
        return {"family": self.family, "table": self.name}

    def replace(self) -> list[Command]:
        """Return a transaction that creates this table, replacing any that exists."""
        named = {"table": {"family": self.family, "name": self.name}}
        empty = Table(self.family, self.name)
        return [{"add": named}, {"delete": named}, {"add": named}, *self.changes(empty)]

    def changes(self, before: Table) -> list[Command]:
        """Return a transaction that turns the table ``before`` into this one."""
        return [*self._additions(before), *self._verdicts(before), *self._removals(before)]

    def _additions(self, before: Table) -> Iterator[Command]:
        for name in sorted(self.counters - before.counters):
            yield self._command("add", "counter", name)
        for name, (kind, elements) in self.sets.items():
            known: frozenset[Element] | LiveSet = frozenset()
            if name in before.sets:
                known = before.sets[name][1]
            else:
                yield self._command("add", "set", name, kind.command())
            for verb, found in zip(("delete", "add"), _difference(known, elements), strict=True):
                yield from self._elements(verb, name, map(kind.encode, found))
        chains = before.chains
        new = {name: each for name, each in self.chains.items() if each != chains.get(name)}
        for name, (kind, _) in self.maps.items():
            if name not in before.maps:
                yield self._command("add", "map", name, {**kind.command(), "map": "verdict"})
        for name, chain in new.items():
            if name in chains:
                yield self._command("flush", "chain", name)
            else:
                yield self._command("add", "chain", name, chain.hook)
        for name, chain in new.items():
            for rule in chain.rules:
                yield {"add": {"rule": {**self._where, "chain": name, **rule}}}

    def _verdicts(self, before: Table) -> Iterator[Command]:
        for name, (_, verdicts) in self.maps.items():
            known = before.maps[name][1] if name in before.maps else {}
            gone = [key for key, chain in known.items() if verdicts.get(key) != chain]
            yield from self._elements("delete", name, sorted(gone))
            new = [key for key, chain in verdicts.items() if known.get(key) != chain]
            jumps = ([key, {"jump": {"target": verdicts[key]}}] for key in sorted(new))
            yield from self._elements("add", name, jumps)

    def _removals(self, before: Table) -> Iterator[Command]:
        chains = [name for name in before.chains if name not in self.chains]
        maps = [name for name in before.maps if name not in self.maps]
        for name in maps:
            yield from self._elements("delete", name, sorted(before.maps[name][1]))
        # chains may refer to each other, so all are flushed first
        for verb in ("flush", "delete"):
            for name in chains:
                yield self._command(verb, "chain", name)
        for name in maps:
            yield self._command("delete", "map", name)
        for name in before.sets:
            if name not in self.sets:
                yield self._command("delete", "set", name)
        for name in sorted(before.counters - self.counters):
            yield self._command("delete", "counter", name)

    def _command(self, verb: str, kind: str, name: str, more: Command | None = None) -> Command:
        return {verb: {kind: {**self._where, "name": name, **(more or {})}}}

    def _elements(self, verb: str, name: str, elements: Iterable[Any]) -> Iterator[Command]:
        if found := list(elements):
            yield self._command(verb, "element", name, {"elem": found})


def name_in(family: Family, name: str) -> str:
    """Return the name that a set or map has in one family. IPv6 names end in 6."""
    return name if family is Family.IPV4 else f"{name}6"


def name_for(kind: str, content: Any) -> str:
    """Return a name derived from a hash of the content, of at most 31 characters."""
    digest = hashlib.sha256(msgspec.json.encode(content, order="deterministic"))
    return f"{kind}-{digest.hexdigest()[:_DIGEST_LEN]}"
