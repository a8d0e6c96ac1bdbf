"""Converts parsed YAML or JSON to typed structures, as kubectl and the API server do. Sans-IO.

Their treatment of null is surprising, and is reproduced here:

- A field or a label whose value is null is dropped. So ``matchLabels: {app: }`` selects everything.
- A null item in a list becomes the empty value of its type. So a lone ``-`` below ``ingress`` is a
  rule that allows everything.

Field names are case-sensitive.
"""

from __future__ import annotations

import difflib
from collections.abc import Callable, Collection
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


def decode[T](value: Any, kind: type[T], path: Path, *, partial: bool = False) -> T:
    """Convert the part of a document at ``path``.

    With ``partial``, the structures describe only some fields. Others are then ignored, unless they
    differ from one of these only in case.

    Raises:
        FieldError: a value has the wrong type, or a field is not known.
    """
    return msgspec.convert(_checked(value, _type_info(kind), path, partial), kind)


def similar(name: str, known: Collection[str]) -> str:
    """Return the known name that was probably meant; "" if there is none."""
    by_lower = {each.lower(): each for each in known}
    found = difflib.get_close_matches(name[:80].lower(), by_lower, n=1, cutoff=0.8)
    return by_lower[found[0]] if found else ""


_type_info: Final[Callable[[Any], inspect.Type]] = cache(inspect.type_info)


def _checked(value: Any, wanted: inspect.Type, path: Path, partial: bool) -> Any:
    """Check a value's type, and return it without nulls and without ignored fields."""
    if isinstance(wanted, inspect.AnyType):
        return value
    if type(value) is str and isinstance(wanted, inspect.StrType):  # the most frequent case
        return _text(value)
    choices = wanted.types if isinstance(wanted, inspect.UnionType) else (wanted,)
    types = {_PYTHON[type(each)]: each for each in choices if type(each) in _PYTHON}
    if value is None:
        value = next(iter(types))()
    if isinstance(value, float) and value.is_integer():
        value = int(value)  # kubectl sends 80.0 as 80
    given = type(value)
    match types.get(given):
        case None:
            raise FieldError(path, _wrong_type(given, types))
        case inspect.StructType(cls=kind):
            return _struct(value, kind, path, partial)
        case inspect.ListType(item_type=item):
            return [_checked(each, item, (*path, at), partial) for at, each in enumerate(value)]
        case inspect.DictType(value_type=item):
            return {
                _text(key): _checked(each, item, (*path, key), partial)
                for key, each in value.items()
                if each is not None
            }
        case _:
            return _text(value) if given is str else value


@cache
def _fields(kind: type) -> tuple[dict[str, inspect.Type], dict[str, str]]:
    """Return the types of a structure's fields by name, and these names by their lower case."""
    fields = {each.encode_name: _type_info(each.type) for each in msgspec.structs.fields(kind)}
    return fields, {name.lower(): name for name in fields}


def _struct(value: dict[str, Any], kind: type, path: Path, partial: bool) -> dict[str, Any]:
    found = {}
    fields, by_lower = _fields(kind)
    for name, each in value.items():
        if name in fields:
            if each is not None:
                found[name] = _checked(each, fields[name], (*path, name), partial)
        elif not partial or name.lower() in by_lower:
            meant = by_lower.get(name.lower())
            if meant is None and len(fields) > _KNOWN_SHOWN_MAX:
                meant = similar(name, fields)
            hint = f"write {meant}" if meant else f"known are {', '.join(fields)}"
            raise FieldError((*path, name), f"there is no such field; {hint}")
    return found


def _text(value: str) -> str:
    """Escape control characters, since names and labels are shown in a terminal and in SVG."""
    return value if value.isprintable() else repr(value)[1:-1]


def _wrong_type(given: type, wanted: Collection[type]) -> str:
    names = " or ".join(_NAMES[each] for each in wanted)
    quotes = "; write it in quotes" if names == "text" and given in (bool, int, float) else ""
    return f"this is {_NAMES[given]}, but it has to be {names}{quotes}"
