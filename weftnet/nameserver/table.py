"""NameTable is the table of all DNS names of one IP family; every router has a copy. Sans-IO.

A *router* is a node, as in Weave Net. Only the router that wrote an entry, its *origin*, changes
the entry, and each change raises the entry's version. So copies can be merged in any order and any
number of times, and they converge. A deleted entry stays for half an hour as a *tombstone*, which
keeps an old copy from bringing the entry back.

Two more rules avoid the hazards of Weave Net's table (docs/protocol/dns.md#hazards):

- Two entries of one router that differ only in letter case are never sent in one message, and this
  router creates no such pairs.
- Entries whose time or version is out of bounds are refused, and the number of entries is limited.
  At the limit, a live entry takes the place of the oldest tombstone.

Reverse lookups should return a container's primary name, but the protocol has no field to mark it.
So this router keeps the version of a primary name even, and the versions of aliases odd.

Ref: docs/protocol/dns.md#merging-entries, and the test vectors in ``dns_gossip.json``.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable
from typing import Final

import msgspec

from weftnet.base.errors import ConfigError
from weftnet.base.ip import Family
from weftnet.mesh.gossip.dns_wire import NEW, NUMBERS, Name, State, is_expired, is_valid
from weftnet.nameserver.registry import EXTERN, owner_of

#: Maximum number of entries of one router.
ORIGIN_MAX: Final = 10_000
#: Maximum number of entries of all routers together.
ENTRIES_MAX: Final = 200_000


class MergeResult(msgspec.Struct):
    """The result of merging entries of other routers.

    - ``updated`` are the entries that were new or have changed.
    - ``corrected`` are this router's own entries of which the sender had a wrong state. That
      includes entries from before this router's restart that it no longer has. It now marks those
      as deleted.
    - ``refused`` is the number of entries that were invalid or did not fit into the table.
    - ``invalid`` is the first entry that was refused as invalid.
    """

    updated: list[Name] = msgspec.field(default_factory=list)
    corrected: list[Name] = msgspec.field(default_factory=list)
    refused: int = 0
    invalid: Name | None = None

    @property
    def all(self) -> list[Name]:
        """All entries that other routers should receive."""
        return self.updated + self.corrected

    @property
    def is_final(self) -> bool:
        """True if the same entries would change nothing if they came again."""
        return not (self.corrected or self.refused)


class NameTable:
    """The table of the router ``ourself``. Times are in seconds since 1970."""

    def __init__(self, ourself: int, family: Family = Family.IPV4) -> None:
        self.ourself = ourself
        #: The addresses that an entry may have.
        self.numbers = NUMBERS[family]
        #: Incremented whenever the results of :meth:`lookup` or :meth:`reverse` may have changed.
        self.generation = 0
        self._states: dict[Name, State] = {}
        #: The tombstones of each router that has any, in the order of their arrival.
        self._dead: dict[int, dict[Name, None]] = {}
        self._of_origin: Counter[int] = Counter()
        self._living: dict[str, tuple[Name, ...]] = {}
        self._at: dict[int, tuple[Name, ...]] = {}
        #: The number of live entries below each name that has any.
        self._below: Counter[str] = Counter()
        #: The spelling of this router's own names, by owner, name in lower case and address.
        self._spelling: dict[str, dict[tuple[str, int], Name]] = {}
        #: Whether each of this router's entries is an alias, as set by :meth:`rank`.
        self._is_alias: dict[Name, bool] = {}

    def __len__(self) -> int:
        return len(self._states)

    def __contains__(self, name: Name) -> bool:
        return name in self._states

    # --- lookups ---------------------------------------------------------------------------------

    def lookup(self, hostname: str) -> list[Name]:
        """Return the sorted live entries of a full name, which is compared case-insensitively."""
        return sorted(self._living.get(hostname.lower(), ()), key=_sort_key)

    def has(self, hostname: str) -> bool:
        """Return whether a full name has a live entry."""
        return hostname.lower() in self._living

    def has_names_below(self, hostname: str) -> bool:
        """Return whether a full name is the parent or an ancestor of a live entry."""
        return hostname.lower() in self._below

    def reverse(self, address: int) -> list[Name]:
        """Return an address's live entries: primary names, then aliases, then external names."""
        return sorted(
            self._at.get(address, ()),
            key=lambda name: (
                name.container == EXTERN,
                self._states[name].version % 2,
                _sort_key(name),
            ),
        )

    def state(self, name: Name) -> State | None:
        """Return the state of an entry, None if there is none."""
        return self._states.get(name)

    def entries(self) -> list[tuple[Name, State]]:
        """Return all entries, also deleted ones, sorted as Weave Net shows them."""
        return all_entries(self)

    def entries_of(self, origins: Collection[int]) -> list[tuple[Name, State]]:
        """Return the entries of some routers, in any order."""
        return [entry for entry in self._states.items() if entry[0].origin in origins]

    def own(self, idents: Iterable[str] | None = None) -> set[Name]:
        """Return the live entries of this router: those of some owners, by default of all."""
        owners = self._spelling if idents is None else idents
        found = (name for owner in owners for name in self._spelling.get(owner, {}).values())
        return {name for name in found if not self._states[name].tombstone}

    def origins(self) -> dict[int, int]:
        """Return the number of entries of each router that has any."""
        return dict(self._of_origin)

    def living(self) -> int:
        """Return the number of live entries."""
        return len(self._states) - sum(map(len, self._dead.values()))

    def require_room(self, count: int) -> None:
        """Raise ConfigError unless this router can add ``count`` entries."""
        own = self._of_origin[self.ourself] - len(self._dead.get(self.ourself, ()))
        for whose, used, limit in (
            ("host", own, ORIGIN_MAX),
            ("network", self.living(), ENTRIES_MAX),
        ):
            if count and used + count > limit:
                raise ConfigError(
                    f"no more DNS names fit: this {whose} has {used}, and the limit is {limit}; "
                    "remove some with 'weft dns-remove'"
                )

    # --- this router's own names -----------------------------------------------------------------

    def add(self, hostname: str, container: str, address: int) -> Name | None:
        """Add a name of this router; return the entry if it is new or revived.

        Raises:
            ConfigError: the name is not valid, or there are too many.
        """
        name = Name(hostname, self.ourself, container, address)
        # Keep the existing spelling. Another letter case would make a second entry, and such pairs
        # make Weave Net's table grow.
        name = self._spelling.get(_owner(name), {}).get(_folded(name), name)
        known = self._states.get(name)
        if known is not None and not known.tombstone:
            return None
        if not is_valid(name, NEW, self.numbers):
            raise ConfigError(
                f'name "{hostname}" of "{container}": a name has letters, digits, "-", "_" and "."'
            )
        if known is None and not self._make_room(self.ourself):
            self.require_room(1)
        self._put(name, NEW if known is None else State(known.version + 1, 0))
        return name

    def rank(self, name: Name, *, is_alias: bool) -> bool:
        """Mark a live entry of this router as an alias or not; return whether it has changed."""
        known = self._states[name]
        self._is_alias[name] = is_alias
        if known.version % 2 == is_alias:
            return False
        self._put(name, State(known.version + 1, 0))
        return True

    def remove(self, name: Name, now: int) -> bool:
        """Delete a name of this router; return False if it is not there."""
        known = self._states.get(name)
        if known is None or known.tombstone or name.origin != self.ourself:
            return False
        self._put(name, State(known.version + 1, now))
        return True

    # --- other routers ---------------------------------------------------------------------------

    def merge(self, entries: Iterable[tuple[Name, State]], now: int) -> MergeResult:
        """Merge entries that another router has sent."""
        merge = MergeResult()
        states = self._states
        for name, state in entries:
            known = states.get(name)
            if known == state or is_expired(state, now):
                continue
            if known is None and state.tombstone and self._is_full(name.origin):
                continue  # It has made room here, and would only displace the next tombstone.
            if not is_valid(name, state, self.numbers):
                merge.refused += 1
                merge.invalid = merge.invalid or name
            elif name.origin == self.ourself:
                self._merge_own(name, state, merge, now)
            elif known is None and not self._make_room(name.origin):
                merge.refused += 1
            elif known is None or known < state:
                self._put(name, state)
                merge.updated.append(name)
        return merge

    def _merge_own(self, name: Name, theirs: State, merge: MergeResult, now: int) -> None:
        """Merge a peer's copy of one of our own entries, which may date from before a restart.

        Our current state must win, so its version is raised above the copy's if necessary.
        """
        ours = self._states.get(name)
        if ours is None and theirs.tombstone:
            self._put(name, theirs)
            merge.updated.append(name)
            return
        if ours is None:
            self._put(name, State(theirs.version + 1, now))  # Delete it: its container is gone.
        elif theirs.version >= ours.version:
            self._put(name, State(theirs.version + 1, ours.tombstone))
        elif theirs.tombstone or not ours.tombstone:
            # The peer's copy is merely older, and periodic gossip will update it. Announce the
            # entry again only if the peer has missed its deletion.
            return
        merge.corrected.append(name)

    def forget(self, origins: Collection[int]) -> None:
        """Drop all entries of some routers, without tombstones: only an origin may create those."""
        self._drop([name for name, _ in self.entries_of(origins)])

    def sweep(self, now: int) -> list[Name]:
        """Drop the entries that were deleted long ago, and return them."""
        dead = (name for names in self._dead.values() for name in names)
        old = [name for name in dead if is_expired(self._states[name], now)]
        self._drop(old)
        return old

    # --- internals -------------------------------------------------------------------------------

    def _is_full(self, origin: int) -> bool:
        return self._of_origin[origin] >= ORIGIN_MAX or len(self._states) >= ENTRIES_MAX

    def _make_room(self, origin: int) -> bool:
        """Drop a tombstone if a router's new entry needs its place; return whether that fits."""
        if self._is_full(origin):
            is_its_own = self._of_origin[origin] >= ORIGIN_MAX
            dead = self._dead.get(origin) if is_its_own else next(iter(self._dead.values()), None)
            if not dead:
                return False
            self._drop([next(iter(dead))])
        return True

    def _put(self, name: Name, state: State) -> None:
        known = self._states.get(name)
        if state.tombstone:
            self._is_alias.pop(name, None)
        elif name in self._is_alias and state.version % 2 != self._is_alias[name]:
            state = State(state.version + 1, 0)
        self._states[name] = state
        if known is None:
            self._of_origin[name.origin] += 1
            if name.origin == self.ourself:
                self._spelling.setdefault(_owner(name), {}).setdefault(_folded(name), name)
        lived = known is not None and not known.tombstone
        if state.tombstone:
            self._dead.setdefault(name.origin, {})[name] = None
        else:
            _discard(self._dead, name.origin, name)
        if lived and state.tombstone:
            self._unlist(name)
        elif not lived and not state.tombstone:
            self._list(name)
        elif lived:
            self.generation += 1  # the version decides the order of reverse()

    def _drop(self, names: list[Name]) -> None:
        for name in names:
            if not self._states.pop(name).tombstone:
                self._unlist(name)
            _discard(self._dead, name.origin, name)
            self._of_origin[name.origin] -= 1
            if self._spelling.get(_owner(name), {}).get(_folded(name)) == name:
                _discard(self._spelling, _owner(name), _folded(name))
        self._of_origin = +self._of_origin

    def _list(self, name: Name) -> None:
        self.generation += 1
        hostname = name.hostname.lower()
        if hostname == name.hostname:
            hostname = name.hostname  # Share the string object, to save memory.
        self._living[hostname] = (*self._living.get(hostname, ()), name)
        self._at[name.addr] = (*self._at.get(name.addr, ()), name)
        self._count_below(hostname, 1)

    def _unlist(self, name: Name) -> None:
        self.generation += 1
        _take_out(self._living, name.hostname.lower(), name)
        _take_out(self._at, name.addr, name)
        self._count_below(name.hostname.lower(), -1)

    def _count_below(self, hostname: str, change: int) -> None:
        while hostname := hostname.partition(".")[2]:
            self._below[hostname] += change
            if not self._below[hostname]:
                del self._below[hostname]


def all_entries(*tables: NameTable) -> list[tuple[Name, State]]:
    """Return the entries of some tables, sorted as Weave Net shows them."""
    found = (entry for table in tables for entry in table.entries_of(table.origins()))
    return sorted(found, key=lambda entry: _sort_key(entry[0]))


def _take_out[Key: (str, int)](lists: dict[Key, tuple[Name, ...]], key: Key, name: Name) -> None:
    if left := tuple(each for each in lists[key] if each != name):
        lists[key] = left
    else:
        del lists[key]


def _discard[Key, Inner, Value](
    tables: dict[Key, dict[Inner, Value]], key: Key, inner: Inner
) -> None:
    if key in tables:
        tables[key].pop(inner, None)
        if not tables[key]:
            del tables[key]


def _owner(name: Name) -> str:
    return owner_of(name.container, name.hostname)


def _folded(name: Name) -> tuple[str, int]:
    return name.hostname.lower(), name.addr


def _sort_key(name: Name) -> tuple[str, int, str, int, str]:
    """Return the key by which Weave Net sorts its table; the name's letter case breaks ties."""
    return name.hostname.lower(), name.origin, name.container, name.addr, name.hostname
