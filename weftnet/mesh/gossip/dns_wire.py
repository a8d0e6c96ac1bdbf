"""Messages of weaveDNS: their entries, their form on the wire, and the limits of an entry.

An entry says that a container has a name and an address. Its key is a :class:`Name`, its
:class:`State` says whether it was deleted. Source of truth: docs/protocol/dns.md#messages, vectors
``dns_gossip.json``.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from hashlib import blake2b
from ipaddress import ip_address
from typing import Final, NamedTuple

from weftnet.base.go import gob
from weftnet.base.ip import Family

CHANNEL: Final = "nameserver"
#: Time for which deleted entries are still sent, in seconds.
TOMBSTONE_LIFE_S: Final = 1800
#: Largest difference of clocks that Weave Net and releases before 0.6.0 accept, in seconds.
CLOCK_SKEW_MAX_S: Final = 900
VERSION_MAX: Final = 1 << 40
#: Longest full name, with the dot at its end.
HOSTNAME_LEN_MAX: Final = 254
HOSTNAME: Final = re.compile(r"(?:[A-Za-z0-9_-]{1,63}\.)+")
CONTAINER: Final = re.compile(r"[!-~]{0,128}")
#: The numbers that stand for the addresses of each family, as :func:`ip_address` reads them. That
#: leaves out ``::/96``, in which no host has an address that others can reach.
NUMBERS: Final = {Family.IPV4: range(1 << 32), Family.IPV6: range(1 << 32, 1 << 128)}
#: Type ids with Weave Net's numbers.
_DATA, _ENTRY, _ENTRIES = 81, 82, 83
_DEFINITIONS: Final = (
    gob.define_struct(_DATA, "GossipData", [("Timestamp", gob.INT), ("Entries", _ENTRIES)])
    + gob.define_slice(_ENTRIES, _ENTRY, "Entries")
    + gob.define_struct(
        _ENTRY,
        "Entry",
        [
            ("ContainerID", gob.STRING),
            ("Origin", gob.UINT),
            ("Addr", gob.UINT),
            ("Hostname", gob.STRING),
            ("Version", gob.INT),
            ("Tombstone", gob.INT),
        ],
    )
)
#: The fields of an entry in the order of :class:`Name` and :class:`State`, with their types.
_FIELDS: Final = ("Hostname", "Origin", "ContainerID", "Addr", "Version", "Tombstone")
_TYPES: Final = [str, int, str, int, int, int]


class Name(NamedTuple):
    """The key of an entry, in the order of the wire. ``origin`` is the peer that wrote it."""

    hostname: str
    origin: int
    container: str
    addr: int

    @property
    def address(self) -> str:
        """The text of the address."""
        return str(ip_address(self.addr))


class State(NamedTuple):
    """The state of an entry; of two states the larger one holds.

    ``tombstone`` is the time of the entry's deletion, in seconds since 1970, or 0.
    """

    version: int
    tombstone: int


#: The state of nearly all entries, of which one object is enough.
NEW: Final = State(0, 0)


def encode(timestamp: int, entries: Iterable[tuple[Name, State]]) -> bytes:
    """Encode a message; ``entries`` have to be in the order of the wire."""
    return encode_message(timestamp, encode_entries(entries))


def encode_entries(entries: Iterable[tuple[Name, State]]) -> bytes:
    """Encode the entries of a message, which have to be in the order of the wire."""
    rows = [
        gob.encode_fields(
            (
                gob.encode_string(name.container) if name.container else None,
                gob.encode_uint(name.origin) if name.origin else None,
                gob.encode_uint(name.addr) if name.addr else None,
                gob.encode_string(name.hostname) if name.hostname else None,
                gob.encode_int(state.version) if state.version else None,
                gob.encode_int(state.tombstone) if state.tombstone else None,
            )
        )
        for name, state in entries
    ]
    return gob.encode_uint(len(rows)) + b"".join(rows) if rows else b""


def encode_message(timestamp: int, entries: bytes) -> bytes:
    """Encode a message of entries that :func:`encode_entries` has encoded."""
    fields = (gob.encode_int(timestamp) if timestamp else None, entries or None)
    return _DEFINITIONS + gob.message(_DATA, gob.encode_fields(fields))


def decode(data: bytes) -> tuple[int, list[tuple[Name, State]]]:
    """Decode a message; return its time in seconds since 1970, and its entries.

    Raises:
        GobError: ``data`` is not a message of weaveDNS.
    """
    shape = gob.Decoder(data, _FIELDS).next()
    if not isinstance(shape, dict):
        raise gob.GobError("gob: expected a struct")
    timestamp, rows = shape.get("Timestamp", 0), shape.get("Entries", [])
    if type(timestamp) is not int or not isinstance(rows, list):
        raise gob.GobError("gob: wrong type of a field of GossipData")
    # all rows have the types of the first
    if rows and not (isinstance(rows[0], tuple) and list(map(type, rows[0])) == _TYPES):
        raise gob.GobError("gob: wrong type of a field of Entry")
    name, state = Name._make, State._make
    return timestamp, [(name(row[:4]), state(row[4:]) if row[4] or row[5] else NEW) for row in rows]


def peek(data: bytes) -> tuple[int, bytes]:
    """Return the time of a message, or 0, and a digest of the rest, without decoding the entries.

    Raises:
        GobError: ``data`` is not a gob stream.
    """
    value = gob.Decoder(data).next_raw()
    start, number = value.start, 0
    if data[start : start + 1] == b"\1" and start + 1 < value.end:  # the first field is the time
        number, start = data[start + 1], start + 2
        if number > gob.SHORT_MAX:
            end = start + 256 - number
            number, start = int.from_bytes(data[start:end]), end
    timestamp = ~(number >> 1) if number & 1 else number >> 1
    return timestamp, blake2b(data[start : value.end], digest_size=16).digest()


def in_local_time(
    entries: list[tuple[Name, State]], skew_s: int, known: Callable[[Name], State | None]
) -> list[tuple[Name, State]]:
    """Shift the tombstones of a message whose time is ``skew_s`` ahead, if that is much.

    A shifted time is not exact, so it never replaces the ``known`` time of the same deletion: that
    would be relayed as an update, again and again.
    """

    def shifted(name: Name, state: State) -> State:
        if (ours := known(name)) and ours.tombstone and ours.version == state.version:
            return ours
        return State(state.version, max(1, state.tombstone - skew_s))

    if abs(skew_s) <= CLOCK_SKEW_MAX_S:
        return entries
    return [(name, shifted(name, state) if state.tombstone else state) for name, state in entries]


def parse_address(text: str) -> int | None:
    """Return the number of an address; None if the text is none that an entry can have."""
    try:
        address = ip_address(text)
    except ValueError:
        return None
    return int(address) if "%" not in text and int(address) in NUMBERS[Family.of(address)] else None


def is_expired(state: State, now: int) -> bool:
    """Return True if a tombstone has expired, or lies as far ahead since a clock was set back."""
    return state.tombstone != 0 and abs(now - state.tombstone) > TOMBSTONE_LIFE_S


def is_valid(name: Name, state: State, numbers: range = NUMBERS[Family.IPV4]) -> bool:
    """Return True if an entry can do no harm to other routers; ``numbers`` are its family's."""
    return (
        HOSTNAME.fullmatch(name.hostname) is not None
        and len(name.hostname) <= HOSTNAME_LEN_MAX
        and CONTAINER.fullmatch(name.container) is not None
        and 0 <= name.origin < 1 << 48
        and name.addr in numbers
        and 0 <= state.version <= VERSION_MAX
        and state.tombstone >= 0
    )
