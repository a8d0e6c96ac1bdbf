"""The wire format of weaveDNS gossip, and the limits of its entries.

An entry says that a container has a host name and an address. The entry's key is a :class:`Name`,
and its :class:`State` says whether it was deleted.

Ref: docs/protocol/dns.md#messages, vectors ``dns_gossip.json``.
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
#: Largest difference of clocks that Weave Net accepts, in seconds.
CLOCK_SKEW_MAX_S: Final = 900
VERSION_MAX: Final = 1 << 40
#: Maximum length of a fully qualified name, including its final dot.
HOSTNAME_LEN_MAX: Final = 254
HOSTNAME: Final = re.compile(r"(?:[A-Za-z0-9_-]{1,63}\.)+")
CONTAINER: Final = re.compile(r"[!-~]{0,128}")
#: The integers that represent the addresses of each family, as :func:`ip_address` reads them. This
#: excludes the IPv6 addresses in ``::/96``, where no host has an address that others can reach.
NUMBERS: Final = {Family.IPV4: range(1 << 32), Family.IPV6: range(1 << 32, 1 << 128)}
#: The gob type IDs, which are the same as Weave Net's.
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
    """The key of an entry. Keys sort as on the wire. ``origin`` is the peer that wrote it."""

    hostname: str
    origin: int
    container: str
    addr: int

    @property
    def address(self) -> str:
        """The text of the address."""
        return str(ip_address(self.addr))


class State(NamedTuple):
    """The state of an entry. Of two states, the greater one wins.

    ``tombstone`` is the time of the entry's deletion, in seconds since 1970, or 0.
    """

    version: int
    tombstone: int


#: The state that nearly all entries have. They share this one object, to save memory.
NEW: Final = State(0, 0)


def encode(timestamp: int, entries: Iterable[tuple[Name, State]]) -> bytes:
    """Encode a message; ``entries`` must be sorted by their keys."""
    return encode_message(timestamp, encode_entries(entries))


def encode_entries(entries: Iterable[tuple[Name, State]]) -> bytes:
    """Encode the entries of a message, which must be sorted by their keys."""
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
    # Checking the first row suffices, since all rows have the same types.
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
    if data[start : start + 1] == b"\1" and start + 1 < value.end:  # The first field is the time.
        number, start = data[start + 1], start + 2
        if number > gob.SHORT_MAX:
            end = start + 256 - number
            number, start = int.from_bytes(data[start:end]), end
    timestamp = ~(number >> 1) if number & 1 else number >> 1
    return timestamp, blake2b(data[start : value.end], digest_size=16).digest()


def in_local_time(
    entries: list[tuple[Name, State]], skew_s: int, known: Callable[[Name], State | None]
) -> list[tuple[Name, State]]:
    """Convert tombstones to local time if the sender's clock is off by more than CLOCK_SKEW_MAX_S.

    The sender's clock is ``skew_s`` ahead. A converted time is not exact, so it never replaces the
    ``known`` time of the same deletion. Otherwise the entry would look changed each time that it
    arrived, and would be relayed again and again.
    """

    def shifted(name: Name, state: State) -> State:
        if (ours := known(name)) and ours.tombstone and ours.version == state.version:
            return ours
        return State(state.version, max(1, state.tombstone - skew_s))

    if abs(skew_s) <= CLOCK_SKEW_MAX_S:
        return entries
    return [(name, shifted(name, state) if state.tombstone else state) for name, state in entries]


def parse_address(text: str) -> int | None:
    """Return an address as an integer; None if the text is not valid as an entry's address."""
    try:
        address = ip_address(text)
    except ValueError:
        return None
    return int(address) if "%" not in text and int(address) in NUMBERS[Family.of(address)] else None


def is_expired(state: State, now: int) -> bool:
    """Return whether a tombstone has expired, or is far in the future because of a clock step."""
    return state.tombstone != 0 and abs(now - state.tombstone) > TOMBSTONE_LIFE_S


def is_valid(name: Name, state: State, numbers: range = NUMBERS[Family.IPV4]) -> bool:
    """Return whether an entry is safe for other routers. ``numbers`` are its valid addresses."""
    return (
        HOSTNAME.fullmatch(name.hostname) is not None
        and len(name.hostname) <= HOSTNAME_LEN_MAX
        and CONTAINER.fullmatch(name.container) is not None
        and 0 <= name.origin < 1 << 48
        and name.addr in numbers
        and 0 <= state.version <= VERSION_MAX
        and state.tombstone >= 0
    )
