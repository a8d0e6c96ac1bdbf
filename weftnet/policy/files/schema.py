"""Converts parsed YAML or JSON to typed structures, as kubectl and the API server do. Sans-IO.

Their treatment of null is surprising, and is reproduced here:

- A field or a label whose value is null is dropped. So ``matchLabels: {app: }`` selects everything.
- A null item in a list becomes the empty value of its type. So a lone ``-`` below ``ingress`` is a
  rule that allows everything. In a custom resource, a null item is an error instead.

Field names are case-sensitive.
"""

from __future__ import annotations

import difflib
from collections.abc import Callable, Collection
from enum import Enum, auto
from functools import cache
from typing import Any, Final

import msgspec
from msgspec import inspect

from weftnet.policy.files.documents import FieldError, Path

#: The types of values, in the terms of YAML.
_NAMES: Final[dict[type, str]] = {
    str: "text",
    bool: "true or false",
    int: "a number",
    float: "a fraction",
    list: "a list",
    dict: "a mapping",
}
_PYTHON: Final[dict[type, type]] = {
    inspect.StrType: str,
    inspect.BoolType: bool,
    inspect.IntType: int,
    inspect.ListType: list,
    inspect.DictType: dict,
    inspect.StructType: dict,
}
_KNOWN_SHOWN_MAX: Final = 6


class Schema(Enum):
    """How much of an object a structure describes."""

    #: The whole of a built-in object. Any other field is refused.
    BUILT_IN = auto()
    #: The whole of a custom resource. Null items in lists are refused too.
    CUSTOM = auto()
    #: Only some fields. Others are ignored, unless they differ from one of these only in case.
    PARTIAL = auto()


def decode[T](value: Any, kind: type[T], path: Path, schema: Schema = Schema.BUILT_IN) -> T:
    """Convert the part of a document at ``path``.

    Raises:
        FieldError: a value has the wrong type, or a field is not known.
    """
    return msgspec.convert(_checked(value, _type_info(kind), path, schema), kind)


def similar(name: str, known: Collection[str]) -> str:
    """Return the known name that was probably meant; "" if there is none."""
    by_lower = {each.lower(): each for each in known}
    found = difflib.get_close_matches(name[:80].lower(), by_lower, n=1, cutoff=0.8)
    return by_lower[found[0]] if found else ""


_type_info: Final[Callable[[Any], inspect.Type]] = cache(inspect.type_info)


def _checked(value: Any, wanted: inspect.Type, path: Path, schema: Schema) -> Any:
    """Check a value's type, and return it without nulls and without ignored fields."""
    if isinstance(wanted, inspect.AnyType):
        return value
    choices = wanted.types if isinstance(wanted, inspect.UnionType) else (wanted,)
    types = {_PYTHON[type(each)]: each for each in choices if type(each) in _PYTHON}
    if value is None and (schema is not Schema.CUSTOM or not isinstance(path[-1], int)):
        value = next(iter(types))()
    if isinstance(value, float) and value.is_integer():
        value = int(value)  # kubectl sends 80.0 as 80
    given = next((each for each in _NAMES if isinstance(value, each)), type(None))
    match types.get(given):
        case None:
            raise FieldError(path, _wrong_type(given, types))
        case inspect.StructType(fields=fields):
            return _struct(value, {each.encode_name: each.type for each in fields}, path, schema)
        case inspect.ListType(item_type=item):
            return [_checked(each, item, (*path, at), schema) for at, each in enumerate(value)]
        case inspect.DictType(value_type=item):
            return {
                _text(key): _checked(each, item, (*path, key), schema)
                for key, each in value.items()
                if each is not None
            }
        case _:
            return _text(value) if given is str else value


def _struct(
    value: dict[str, Any], fields: dict[str, inspect.Type], path: Path, schema: Schema
) -> dict[str, Any]:
    found = {}
    by_lower = {name.lower(): name for name in fields}
    for name, each in value.items():
        if name in fields:
            if each is not None:
                found[name] = _checked(each, fields[name], (*path, name), schema)
        elif schema is not Schema.PARTIAL or name.lower() in by_lower:
            meant = by_lower.get(name.lower())
            if meant is None and len(fields) > _KNOWN_SHOWN_MAX:
                meant = similar(name, fields)
            hint = f"write {meant}" if meant else f"known are {', '.join(fields)}"
            raise FieldError((*path, name), f"there is no such field; {hint}")
    return found


def _text(value: str) -> str:
    """Replace unpaired surrogates, which JSON can express but UTF-8 cannot."""
    return value if value.isascii() else value.encode(errors="replace").decode()


def _wrong_type(given: type, wanted: Collection[type]) -> str:
    names = " or ".join(_NAMES[each] for each in wanted)
    quotes = "; write it in quotes" if names == "text" and given in (bool, int, float) else ""
    return f"this is {_NAMES.get(given, 'empty')}, but it has to be {names}{quotes}"
