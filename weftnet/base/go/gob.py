"""Go's gob encoding, which the mesh protocol uses: a general decoder, and encoders for our values.

A stream is a series of messages, each a length and then either a type definition (negative id) or
a value (positive id). Every sender numbers its own types. The decoder learns the ids from each
stream, and the encoder starts at :data:`FIRST_TYPE_ID`. The definition of a slice may name an
element type that only the next message defines, so types are resolved only when a value is read.

Values decode to bool, int, float, complex, ``str``, ``bytes``, ``list`` (slices and arrays) and
``dict`` (maps). A struct decodes to a ``dict`` from field name to value. Senders omit fields that
are zero, so the ``dict`` lacks them. Opaque types (GobEncoder and the like) decode to ``bytes``.
Interface values are refused; no message between peers uses them.

The cost of decoding hostile input is bounded by its length: counts are checked against the bytes
that are left, and nesting is limited. Invalid input raises :class:`GobError`. A stream that ends
cleanly between two messages raises :class:`GobEndError`.

The module is part of base because mesh and ipam share it.

Ref: docs/protocol/mesh.md#gob, vectors ``gob_basics.json``.
"""

from __future__ import annotations

import functools
import re
import struct
from collections.abc import Callable, Iterable
from typing import Any, Final

import msgspec

from weftnet.base.errors import RemoteProtocolError

FIRST_TYPE_ID: Final = 65
BOOL, INT, UINT, FLOAT, BYTES, STRING, COMPLEX, INTERFACE = range(1, 9)

#: The largest number that is encoded in one byte. Larger numbers take up to UINT_LEN_MAX bytes.
SHORT_MAX: Final = 0x7F
UINT_LEN_MAX: Final = 9

_USER_ID_MIN: Final = 64
_NESTING_MAX: Final = 32
_TYPES_MAX: Final = 256
#: Maximum length in bytes of a type definition that is cached.
_KNOWN_LEN_MAX: Final = 512
#: :class:`Repeats` caches a collection only if its number of items is in this range.
_REPEAT_LENS: Final = range(16, 65_537)
#: Maximum number of collections that :class:`Repeats` caches.
_REPEATS_MAX: Final = 4
_FLOAT: Final = struct.Struct("<d")


class GobError(RemoteProtocolError):
    """Bytes that are not a gob stream of the expected kind."""


class GobEndError(GobError):
    """A clean end of the stream where a value was expected."""

    def __init__(self) -> None:
        super().__init__("EOF")


class _TruncatedError(GobError):
    def __init__(self) -> None:
        super().__init__("unexpected EOF")


# --- encoding ----------------------------------------------------------------------------------


def encode_uint(value: int) -> bytes:
    """Encode an unsigned number.

    A number up to 127 is one byte. A larger number is its negated byte count, followed by its
    big-endian bytes.
    """
    if value <= SHORT_MAX:
        return bytes((value,))
    length = (value.bit_length() + 7) // 8
    return bytes((256 - length,)) + value.to_bytes(length, "big")


def encode_int(value: int) -> bytes:
    """Encode a signed number: the sign moves to bit 0."""
    return encode_uint(value << 1 if value >= 0 else (~value << 1) | 1)


def encode_bytes(data: bytes) -> bytes:
    """Encode a byte slice: its length and its bytes."""
    return encode_uint(len(data)) + data


def encode_string(text: str) -> bytes:
    """Encode a string: its length and its UTF-8 bytes."""
    return encode_bytes(text.encode("utf-8", "replace"))


def message(type_id: int, body: bytes) -> bytes:
    """Make a message from its body: a definition if ``type_id`` is negative, else a value."""
    return encode_bytes(encode_int(type_id) + body)


def uint_value(value: int) -> bytes:
    """Encode a top-level unsigned number as a whole message."""
    return message(UINT, b"\0" + encode_uint(value))


def string_value(text: str) -> bytes:
    """Encode a top-level string as a whole message."""
    return message(STRING, b"\0" + encode_string(text))


def bytes_value(data: bytes) -> bytes:
    """Encode a top-level byte slice as a whole message."""
    return message(BYTES, b"\0" + encode_bytes(data))


def define_struct(type_id: int, name: str, fields: Iterable[tuple[str, int]]) -> bytes:
    """Encode the definition of a struct; ``fields`` are (field name, type id) in order."""
    listed = [
        b"\1" + encode_string(field) + b"\1" + encode_int(kind) + b"\0" for field, kind in fields
    ]
    body = (
        b"\3\1"
        + _common(type_id, name)
        + b"\1"
        + encode_uint(len(listed))
        + b"".join(listed)
        + b"\0\0"
    )
    return message(-type_id, body)


def define_slice(type_id: int, element: int, name: str = "") -> bytes:
    """Encode the definition of a slice."""
    body = b"\2\1" + _common(type_id, name) + b"\1" + encode_int(element) + b"\0\0"
    return message(-type_id, body)


def define_map(type_id: int, key: int, element: int, name: str = "") -> bytes:
    """Encode the definition of a map."""
    body = b"\4\1" + _common(type_id, name) + b"\1" + encode_int(key) + b"\1" + encode_int(element)
    return message(-type_id, body + b"\0\0")


def _common(type_id: int, name: str) -> bytes:
    """Encode the beginning of a definition; an empty name is left out like any zero value."""
    if not name:
        return b"\2" + encode_int(type_id) + b"\0"
    return b"\1" + encode_string(name) + b"\1" + encode_int(type_id) + b"\0"


def encode_fields(fields: Iterable[bytes | None]) -> bytes:
    """Join encoded fields to a struct's body; None stands for a zero value, which is left out."""
    out = bytearray()
    previous = -1
    for index, field in enumerate(fields):
        if field is not None:
            out += encode_uint(index - previous)
            out += field
            previous = index
    out.append(0)
    return bytes(out)


def string_map_stream(pairs: dict[str, str]) -> bytes:
    """Encode a whole stream that holds one map of strings, such as the feature map."""
    body = b"".join(encode_string(key) + encode_string(value) for key, value in pairs.items())
    value = message(FIRST_TYPE_ID, b"\0" + encode_uint(len(pairs)) + body)
    return define_map(FIRST_TYPE_ID, STRING, STRING) + value


# --- decoding ----------------------------------------------------------------------------------


#: The usual start of a message with a value: a length of up to two bytes, and a type ID of one
#: byte. Matching it is the fast path of :meth:`Decoder.next_raw`.
_VALUE_HEAD: Final = re.compile(rb"([\0-\x7f]|\xff.|\xfe..)(?:[\x02-\x7f]|\xff[^\0])", re.DOTALL)


class _Cursor:
    """A window on the stream; reads advance it and never pass its end."""

    __slots__ = ("data", "end", "pos")

    def __init__(self, data: bytes, pos: int, end: int) -> None:
        self.data = data
        self.pos = pos
        self.end = end

    def uint(self) -> int:
        pos = self.pos
        if pos >= self.end:
            raise _TruncatedError
        first = self.data[pos]
        if first <= SHORT_MAX:
            self.pos = pos + 1
            return first
        length = 256 - first
        if length >= UINT_LEN_MAX:
            raise GobError("gob: encoded unsigned integer out of range")
        after = pos + 1 + length
        if after > self.end:
            raise _TruncatedError
        self.pos = after
        return int.from_bytes(self.data[pos + 1 : after], "big")

    def signed(self) -> int:
        value = self.uint()
        return ~(value >> 1) if value & 1 else value >> 1

    def take(self) -> bytes:
        length = self.uint()
        after = self.pos + length
        if after > self.end:
            raise _TruncatedError
        taken = self.data[self.pos : after]
        self.pos = after
        return taken

    def text(self) -> str:
        # A peer may send invalid UTF-8. Replace it, so that the text can be encoded again.
        return self.take().decode("utf-8", "replace")

    def count(self) -> int:
        """Read a number of items. Each takes at least a byte, so the bytes left are the limit."""
        value = self.uint()
        if value > self.end - self.pos:
            raise _TruncatedError
        return value


class _Sequence(msgspec.Struct, frozen=True):
    element: int
    length: int | None  # None: slice


class _Map(msgspec.Struct, frozen=True):
    key: int
    element: int


class _Struct(msgspec.Struct, frozen=True):
    fields: tuple[tuple[str, int], ...]


class _Opaque(msgspec.Struct, frozen=True):
    pass


_Type = _Sequence | _Map | _Struct | _Opaque


class RawValue(msgspec.Struct, frozen=True):
    """The place of a value in the stream; ``Decoder.resolve`` reads the value itself."""

    type_id: int
    start: int
    end: int


class Repeats:
    """A cache of long decoded collections, so that a repeat of the same bytes is not decoded again.

    The cache keeps the last collection of each type. It covers rows (see :class:`Decoder`) and maps
    of basic types. All decoders that share a cache must have the same ``rows``. Callers must not
    modify the decoded values, because later streams return the same objects.
    """

    def __init__(self) -> None:
        self._last: dict[_Type, tuple[int, bytes, Any]] = {}

    def read(self, kind: _Type, cursor: _Cursor, count: int, decode: Callable[[], Any]) -> Any:
        """Return the ``count`` items at the cursor; ``kind`` must not refer to other types."""
        start, last = cursor.pos, self._last.get(kind)
        if last and last[0] == count and cursor.data.startswith(last[1], start, cursor.end):
            cursor.pos += len(last[1])
            return last[2]
        value = decode()
        if count in _REPEAT_LENS:
            if last is None and len(self._last) >= _REPEATS_MAX:
                self._last.clear()
            self._last[kind] = count, cursor.data[start : cursor.pos], value
        return value


class Decoder:
    """A reader of one stream, value by value.

    ``rows`` turns on a fast path for long slices of structs that have only integer and string
    fields. If such a struct has a field named in ``rows``, each element decodes to a *row*: a tuple
    of the fields named in ``rows``, in that order. An omitted field gets its zero value, and a name
    that the struct does not have gets 0.
    """

    def __init__(
        self, data: bytes, rows: tuple[str, ...] = (), repeats: Repeats | None = None
    ) -> None:
        self._repeats = repeats
        self._data = data
        self._pos = 0
        self._types: dict[int, _Type] = {}
        self._rows = rows

    @property
    def position(self) -> int:
        """Offset of the first byte not yet read."""
        return self._pos

    def skip_definitions(self, definitions: bytes) -> None:
        """Skip ``definitions`` if exactly those bytes come next; learn their types from a cache."""
        types = _defined_by(definitions)
        if self._data.startswith(definitions, self._pos) and self._types.keys().isdisjoint(types):
            self._types.update(types)
            self._pos += len(definitions)

    def next_raw(self) -> RawValue:
        """Find the next value, and learn the types that are defined before it.

        Raises:
            GobEndError: the stream ended between two messages.
            GobError: the stream is damaged.
        """
        data, end = self._data, len(self._data)
        if (head := _VALUE_HEAD.match(data, self._pos)) is not None:
            size = head[1]
            start, after = head.end(), head.end(1) + int.from_bytes(size[1:] or size)
            if start <= after <= end and not data[start - 1] & 1:
                self._pos = after
                return RawValue(data[start - 1] >> 1, start, after)
        cursor = _Cursor(data, 0, 0)
        while self._pos < end:
            cursor.pos, cursor.end = self._pos, end
            length = cursor.uint()
            if length > end - cursor.pos:
                raise _TruncatedError
            cursor.end = cursor.pos + length
            type_id = cursor.signed()
            self._pos = cursor.end
            if type_id > 0:
                return RawValue(type_id, cursor.pos, cursor.end)
            self._define(-type_id, cursor)
        raise GobEndError

    def resolve(self, raw: RawValue) -> Any:
        """Read a value that :meth:`next_raw` found.

        Raises:
            GobError: the value does not have the form of its type.
        """
        cursor = _Cursor(self._data, raw.start, raw.end)
        if not isinstance(self._types.get(raw.type_id), _Struct) and cursor.uint() != 0:
            raise GobError("gob: decode: corrupted data: non-zero delta for singleton")
        value = self._value(raw.type_id, cursor, 0)
        if cursor.pos != cursor.end:
            raise GobError("gob: extra data after value")
        return value

    def field_names(self, raw: RawValue) -> tuple[str, ...]:
        """Return all field names of a struct's type, even omitted ones; () for other values."""
        kind = self._types.get(raw.type_id)
        return tuple(name for name, _ in kind.fields) if isinstance(kind, _Struct) else ()

    def struct_body(self, raw: RawValue, fields: tuple[tuple[str, int], ...]) -> bytes | None:
        """Return the bytes of a struct whose type has exactly these fields; None for other values.

        Equal bytes then mean equal values, even from different senders.
        """
        kind = self._types.get(raw.type_id)
        if isinstance(kind, _Struct) and kind.fields == fields:
            return self._data[raw.start : raw.end]
        return None

    def slice_body(self, raw: RawValue, fields: tuple[tuple[str, int], ...]) -> bytes | None:
        """Return the bytes of a slice of structs with exactly these fields; otherwise None."""
        kind = self._types.get(raw.type_id)
        if isinstance(kind, _Sequence) and kind.length is None:
            return self.struct_body(RawValue(kind.element, raw.start, raw.end), fields)
        return None

    def next(self) -> Any:
        """Read the next value. Raises GobEndError or GobError as :meth:`next_raw` does."""
        return self.resolve(self.next_raw())

    def next_uint(self) -> int:
        """Read the next value, which must be a non-negative number."""
        value = self.next()
        if type(value) is not int or value < 0:
            raise GobError("gob: expected an unsigned integer")
        return value

    def next_string(self) -> str:
        """Read the next value, which must be a string."""
        value = self.next()
        if not isinstance(value, str):
            raise GobError("gob: expected a string")
        return value

    def next_bytes(self) -> bytes:
        """Read the next value, which must be a byte slice."""
        value = self.next()
        if not isinstance(value, bytes):
            raise GobError("gob: expected bytes")
        return value

    def _define(self, type_id: int, body: _Cursor) -> None:
        if type_id < _USER_ID_MIN or type_id in self._types:
            raise GobError("gob: duplicate type received")
        if len(self._types) >= _TYPES_MAX:
            raise GobError("gob: too many types")
        definition = self._data[body.pos : body.end]
        known = len(definition) <= _KNOWN_LEN_MAX
        self._types[type_id] = _known_type(definition) if known else _read_type(definition)

    def _value(self, type_id: int, cursor: _Cursor, depth: int) -> Any:
        if type_id == STRING:
            return cursor.text()
        if type_id == UINT:
            return cursor.uint()
        if type_id == BYTES:
            return cursor.take()
        if type_id == BOOL:
            return cursor.uint() != 0
        if type_id == INT:
            return cursor.signed()
        if type_id == FLOAT:
            return _float(cursor)
        if type_id == COMPLEX:
            return complex(_float(cursor), _float(cursor))
        if depth > _NESTING_MAX:
            raise GobError("gob: nested too deeply")
        return self._composite(self._types.get(type_id), cursor, depth + 1)

    def _composite(self, kind: _Type | None, cursor: _Cursor, depth: int) -> Any:
        if isinstance(kind, _Struct):
            return self._struct(kind, cursor, depth)
        if isinstance(kind, _Sequence):
            count = cursor.count()
            if kind.length is not None and count != kind.length:
                raise GobError("gob: length mismatch in array")
            element = self._types.get(kind.element)
            if self._rows and isinstance(element, _Struct) and _is_row(element, self._rows):
                rows = functools.partial(_read_rows, element, self._rows, cursor, count)
                return self._repeats.read(element, cursor, count, rows) if self._repeats else rows()
            return [self._value(kind.element, cursor, depth) for _ in range(count)]
        if isinstance(kind, _Map):
            count = cursor.count()
            pairs = functools.partial(self._map, kind, cursor, count, depth)
            if self._repeats and max(kind.key, kind.element) <= STRING:
                return self._repeats.read(kind, cursor, count, pairs)
            return pairs()
        if isinstance(kind, _Opaque):
            return cursor.take()
        raise GobError("gob: type not defined")

    def _map(self, kind: _Map, cursor: _Cursor, count: int, depth: int) -> dict[Any, Any]:
        found: dict[Any, Any] = {}
        for _ in range(count):
            key = _hashable(self._value(kind.key, cursor, depth))
            found[key] = self._value(kind.element, cursor, depth)
        return found

    def _struct(self, kind: _Struct, cursor: _Cursor, depth: int) -> dict[str, Any]:
        found: dict[str, Any] = {}
        index = -1
        while delta := cursor.uint():
            index += delta
            if index >= len(kind.fields):
                raise GobError("gob: unknown field number")
            name, type_id = kind.fields[index]
            found[name] = self._value(type_id, cursor, depth)
        return found


@functools.cache
def _defined_by(definitions: bytes) -> dict[int, _Type]:
    stream = Decoder(definitions + uint_value(0))
    stream.next_raw()
    return stream._types


def _is_row(kind: _Struct, names: tuple[str, ...]) -> bool:
    """Return True if all fields are whole numbers or strings, and one of them is in ``names``."""
    return all(type_id in (INT, UINT, STRING) for _, type_id in kind.fields) and any(
        name in names for name, _ in kind.fields
    )


def _read_rows(
    kind: _Struct, names: tuple[str, ...], cursor: _Cursor, count: int
) -> list[tuple[Any, ...]]:
    """Read ``count`` structs as rows. The loop is inlined, because gossip has thousands of them."""
    data, pos, end = cursor.data, cursor.pos, cursor.end
    places = [names.index(name) if name in names else len(names) for name, _ in kind.fields]
    kinds = [type_id for _, type_id in kind.fields]
    blank: list[Any] = [0] * (len(names) + 1)
    for place, type_id in zip(places, kinds, strict=True):
        blank[place] = "" if type_id == STRING else 0
    last = len(places) - 1
    out: list[tuple[Any, ...]] = []
    number = int.from_bytes
    try:
        for _ in range(count):
            row = blank.copy()
            index = -1
            while delta := data[pos]:
                index += delta
                if index > last:
                    raise GobError("gob: unknown field number")
                value = data[pos + 1]
                pos += 2
                if value > 0x7F:
                    after = pos + 256 - value
                    if after - pos > 8:
                        raise GobError("gob: encoded unsigned integer out of range")
                    value = number(data[pos:after], "big")
                    pos = after
                if (type_id := kinds[index]) == STRING:
                    after = pos + value
                    if after > end:
                        raise _TruncatedError
                    row[places[index]] = data[pos:after].decode("utf-8", "replace")
                    pos = after
                elif type_id == INT:
                    row[places[index]] = ~(value >> 1) if value & 1 else value >> 1
                else:
                    row[places[index]] = value
            pos += 1
            if pos > end:
                raise _TruncatedError
            row.pop()
            out.append(tuple(row))
    except IndexError:
        raise _TruncatedError from None
    cursor.pos = pos
    return out


def _hashable(key: Any) -> Any:
    """Make a map key hashable: structs and arrays become tuples, fields in the struct's order."""
    if isinstance(key, dict):
        return tuple((name, _hashable(value)) for name, value in key.items())
    return tuple(_hashable(item) for item in key) if isinstance(key, list) else key


def _float(cursor: _Cursor) -> float:
    (value,) = _FLOAT.unpack(cursor.uint().to_bytes(8, "big"))
    return float(value)


def _read_type(definition: bytes) -> _Type:
    """Read a definition of a type."""
    body = _Cursor(definition, 0, len(definition))
    variant = body.uint()
    if not 1 <= variant <= 7:
        raise GobError("gob: bad type definition")
    fields = _definition_fields(variant, body)
    if body.uint() != 0:
        raise GobError("gob: bad type definition")
    if body.pos != body.end:
        raise GobError("gob: extra data in buffer")
    return fields


#: A cached :func:`_read_type`, because every stream begins with the same type definitions.
_known_type = functools.lru_cache(maxsize=256)(_read_type)


def _definition_fields(variant: int, body: _Cursor) -> _Type:
    """Read the type that a definition describes: the variant's struct with its end marker."""
    numbers: list[int] = [0, 0]
    listed: tuple[tuple[str, int], ...] = ()
    index = -1
    while delta := body.uint():
        index += delta
        if index == 0:
            _common_type(body)
        elif variant == 3 and index == 1:
            listed = tuple(_field_type(body) for _ in range(body.count()))
        elif variant in (1, 2, 4) and index <= (1 if variant == 2 else 2):
            numbers[index - 1] = body.signed()
        else:
            raise GobError("gob: bad type definition")
    if variant == 3:
        return _Struct(listed)
    if variant == 4:
        return _Map(numbers[0], numbers[1])
    if variant == 2:
        return _Sequence(numbers[0], None)
    return _Sequence(numbers[0], numbers[1]) if variant == 1 else _Opaque()


def _common_type(body: _Cursor) -> tuple[str, int]:
    """Read the name and the id of a definition or a struct field; either may be omitted."""
    name, number, index = "", 0, -1
    while delta := body.uint():
        index += delta
        if index == 0:
            name = body.text()
        elif index == 1:
            number = body.signed()
        else:
            raise GobError("gob: bad type definition")
    return name, number


_field_type = _common_type


def string_map(value: Any) -> dict[str, str]:
    """Return a decoded value if it is a map of strings. Raises GobError for any other value."""
    if not isinstance(value, dict):
        raise GobError("gob: expected a map")
    for key, item in value.items():
        if not isinstance(key, str) or not isinstance(item, str):
            raise GobError("gob: expected a map of strings")
    return value
