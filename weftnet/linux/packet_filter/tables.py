"""A model of an nftables table, and the commands that turn one table into another. Sans-IO.

Sets and verdict maps are updated element by element. A changed chain is flushed and filled again.
A base chain is deleted only if the new table lacks it, because the kernel then drops the packets in
all netfilter queues of the namespace, such as the DNS responses that network policy reads. The
elements that rules have added to a set stay, with their counters.

The kernel refuses to delete an object that is still in use. A transaction therefore first adds new
objects and rules, then updates the elements of sets and maps, and finally deletes unused objects.

A :class:`LiveSet` may have an element for each pod of the cluster. It records its own changes, so
that it need not be copied or compared.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

import msgspec

from weftnet.base.ip import Family, pack
from weftnet.linux import uapi
from weftnet.linux.packet_filter import nft_netlink as netlink
from weftnet.linux.packet_filter.nft import Command

#: An element of a set: text, or a tuple for sets whose keys have several parts or are intervals.
Element = str | tuple[str | int, ...]
#: Number of hex digits of the hash in a name. Users choose the hashed content, so the hash must be
#: too long for them to find a collision.
_DIGEST_LEN: Final = 28
_IFNAME_LEN: Final = 16
_DYNAMIC_MAX: Final = 8192
#: Maximum number of changed elements of a table that are written by netlink.
_NETLINK_MAX: Final = 1000
_PROTOCOLS: Final = {"tcp": 6, "udp": 17, "sctp": 132}


class SetOf(msgspec.Struct, frozen=True):
    """The type of an nftables set.

    With ``interval``, the last part of each element is a range, given as two values: first, last.

    With ``is_map``, the set is a verdict map, and each element is a key and the chain to jump to.

    With ``timeout_s`` the set is dynamic: rules add up to ``size`` elements, which expire after
    that time. The size 0 leaves the limit to the kernel. If ``is_cache`` is true, these elements
    stand for verdicts of the table's rules, so any change of the table flushes the set.
    """

    parts: tuple[str, ...]
    interval: bool = False
    timeout_s: int = 0
    size: int = _DYNAMIC_MAX
    is_cache: bool = False
    is_map: bool = False

    def command(self) -> Command:
        """Return the part of the command that adds such a set."""
        made: Command = {"type": self.parts[0] if len(self.parts) == 1 else list(self.parts)}
        if self.timeout_s:
            made |= {"flags": ["timeout"], "timeout": self.timeout_s}
            return made | ({"size": self.size} if self.size else {})
        if self.is_map:
            return made | {"map": "verdict"}
        return made | ({"flags": ["interval"]} if self.interval else {})

    def encode(self, element: Element, verb: str = "add") -> Any:
        """Return an element in nft's form, for the command "add" or "delete"."""
        if isinstance(element, str):
            return element
        if self.is_map:
            return [element[0], {"jump": {"target": element[1]}}] if verb == "add" else element[0]
        if not self.interval:
            return {"concat": list(element)}
        *others, first, last = element
        span = first if first == last else {"range": [first, last]}
        return {"concat": [*others, span]} if others else span

    def pack(self, element: Element) -> bytes:
        """Return an element in the form of netlink."""
        values = (element,) if isinstance(element, str) else element
        if not self.interval:
            return netlink.element(self._key(values))
        first, last = self._key(values[:-1]), self._key((*values[:-2], values[-1]))
        if len(self.parts) > 1:
            return netlink.element(first, netlink.data(uapi.NFTA_SET_ELEM_KEY_END, last))
        # The kernel stores a simple interval as its first key, and the key after it if any.
        after = (int.from_bytes(last) + 1).to_bytes(len(last) + 1)
        is_end = netlink.number(uapi.NFTA_SET_ELEM_FLAGS, uapi.NFT_SET_ELEM_INTERVAL_END)
        return netlink.element(first) + (b"" if after[0] else netlink.element(after[1:], is_end))

    def _key(self, values: Iterable[str | int]) -> bytes:
        parts = list(map(_pack, self.parts, values, strict=True))
        return b"".join(each + bytes(-len(each) % 4) for each in parts) if parts[1:] else parts[0]


def _pack(part: str, value: str | int) -> bytes:
    if isinstance(value, int):  # a port
        return value.to_bytes(2)
    if part == "inet_proto":
        return bytes([_PROTOCOLS[value]])
    if part == "ifname":
        return value.encode().ljust(_IFNAME_LEN, b"\0")
    return bytes.fromhex(value.replace(":", "")) if part == "ether_addr" else pack(value)


def by_family(*parts: str, **more: Any) -> Mapping[Family, SetOf]:
    """Return a set type for each address family. The part ``addr`` stands for an address in it."""
    return {
        family: SetOf(
            tuple(f"ipv{family.version}_addr" if part == "addr" else part for part in parts), **more
        )
        for family in Family
    }


ADDRESSES: Final = by_family("addr")
BLOCKS: Final = by_family("addr", interval=True)
SENDERS: Final = by_family("addr", timeout_s=10)
SERVICES: Final = by_family("addr", "inet_proto", "inet_service")
PAIRS: Final = by_family("addr", "addr")
#: The size exceeds what all pods can learn from DNS, because a rule fails if this set is full.
USED_PAIRS: Final = by_family("addr", "addr", timeout_s=50, size=1 << 22)
PORT_ADDRESSES: Final = by_family("ifname", "addr")
PORT_BLOCKS: Final = by_family("ifname", "addr", interval=True)
PORT_MACS: Final = SetOf(("ifname", "ether_addr"))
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
EMPTY: Final = frozenset[Element]()


def _difference(
    known: frozenset[Element] | LiveSet, wanted: frozenset[Element] | LiveSet
) -> tuple[Collection[Element], Collection[Element]]:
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

    ``sets`` maps the name of a set or verdict map to its type and elements.

    A table without chains does not exist in the kernel. A table without a name is a piece of a
    table, and ``table | piece`` adds its sets and chains.
    """

    family: str = ""
    name: str = ""
    counters: frozenset[str] = frozenset()
    sets: Mapping[str, Set] = msgspec.field(default_factory=dict)
    chains: Mapping[str, Chain] = msgspec.field(default_factory=dict)

    @property
    def _where(self) -> Command:
        return {"family": self.family, "table": self.name}

    def __or__(self, piece: Table) -> Table:
        """Return this table with the sets and chains of ``piece``."""
        sets, chains = {**self.sets, **piece.sets}, {**self.chains, **piece.chains}
        return msgspec.structs.replace(self, sets=sets, chains=chains)

    def changed_sets(self) -> list[LiveSet]:
        """Return the live sets with changes that the kernel does not have yet."""
        live = (each for _, each in self.sets.values() if isinstance(each, LiveSet))
        return [each for each in live if each.added or each.deleted]

    def replace(self) -> list[Command]:
        """Return a transaction that creates this table, replacing any that exists."""
        named = {"table": {"family": self.family, "name": self.name}}
        content = [{"add": named}, *self._additions(Table())]
        return [{"add": named}, {"delete": named}, *(content if self.chains else ())]

    def changes(self, before: Table) -> list[Command]:
        """Return a transaction that turns the table ``before`` into this one."""
        if bool(self.chains) != bool(before.chains):
            return self.replace()
        found = [*self._additions(before), *self._removals(before)]
        return found and found + [self._command("flush", "set", name) for name in self._caches()]

    def element_changes(self, before: Table) -> list[netlink.Message] | None:
        """Return :meth:`changes` as netlink messages, or None if more than some elements differ."""
        rest = self.sets.keys(), self.counters, self.chains
        if rest != (before.sets.keys(), before.counters, before.chains):
            return None
        found: list[netlink.Message] = []
        count = 0
        for name, (kind, elements) in self.sets.items():
            deleted, added = _difference(before.sets[name][1], elements)
            if (count := count + len(deleted) + len(added)) > _NETLINK_MAX:
                return None
            if deleted or added:
                if kind.is_map:
                    return None
                found += netlink.set_elements(name, sorted(map(kind.pack, deleted)), add=False)
                found += netlink.set_elements(name, sorted(map(kind.pack, added)))
        return found and [*found, *map(netlink.flush_set, self._caches())]

    def _caches(self) -> list[str]:
        return [name for name, (kind, _) in self.sets.items() if kind.is_cache]

    def _additions(self, before: Table) -> Iterator[Command]:
        for name in sorted(self.counters - before.counters):
            yield self._command("add", "counter", name)
        for name, (kind, _) in self.sets.items():
            if name not in before.sets:
                yield self._command("add", "map" if kind.is_map else "set", name, kind.command())
        chains = before.chains
        new = {name: each for name, each in self.chains.items() if each != chains.get(name)}
        for name, chain in new.items():
            if name in chains and chains[name].hook == chain.hook:
                yield self._command("flush", "chain", name)
            else:  # If the hook has changed, the kernel refuses, and the table must be replaced.
                yield self._command("add", "chain", name, chain.hook)
        for name, chain in new.items():
            for rule in chain.rules:
                yield {"add": {"rule": {**self._where, "chain": name, **rule}}}
        for name, (kind, elements) in self.sets.items():
            deleted, added = _difference(before.sets.get(name, (kind, EMPTY))[1], elements)
            if kind.interval and (deleted or added) and name in before.sets:
                # Versions of nft differ in how they merge new intervals with those in the kernel.
                yield self._command("flush", "set", name)
                deleted, added = _difference(EMPTY, elements)
            # nft lists intervals in the order in which they were added.
            for verb, some in (
                ("delete", deleted),
                ("add", sorted(added) if kind.interval else added),
            ):
                if found := [kind.encode(each, verb) for each in some]:
                    yield self._command(verb, "element", name, {"elem": found})

    def _removals(self, before: Table) -> Iterator[Command]:
        chains = [name for name in before.chains if name not in self.chains]
        # A chain may refer to other chains and to maps, and a map to chains.
        yield from (self._command("flush", "chain", name) for name in chains)
        for name, (kind, _) in before.sets.items():
            if name not in self.sets:
                if kind.is_map:
                    yield self._command("flush", "map", name)
                yield self._command("delete", "map" if kind.is_map else "set", name)
        yield from (self._command("delete", "chain", name) for name in chains)
        for name in sorted(before.counters - self.counters):
            yield self._command("delete", "counter", name)

    def _command(self, verb: str, kind: str, name: str, more: Command | None = None) -> Command:
        return {verb: {kind: {**self._where, "name": name, **(more or {})}}}


def transaction(wanted: Sequence[Table], present: Sequence[Table] = ()) -> list[Command]:
    """Return a transaction that turns ``present`` into ``wanted``, or else replaces the tables."""
    if not present:
        return [command for each in wanted for command in each.replace()]
    return [one for new, old in zip(wanted, present, strict=True) for one in new.changes(old)]


def name_in(family: Family, name: str) -> str:
    """Return the name that a set or map has in one family. IPv6 names end in 6."""
    return name if family is Family.IPV4 else f"{name}6"


def name_for(kind: str, content: Any) -> str:
    """Return a name derived from a hash of the content, of at most 31 characters."""
    digest = hashlib.sha256(msgspec.json.encode(content, order="deterministic"))
    return f"{kind}-{digest.hexdigest()[:_DIGEST_LEN]}"
