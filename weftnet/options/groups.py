"""Provides the decorator for the option classes of :mod:`weftnet.options.node`, and their JSON.

Control and router get their parsed options as JSON in one argument, so that they need no typer,
which is slow to import. A supervisor that outlives an upgrade starts a child of the next release.
Therefore a field must keep its name and its type from one release to the next.
"""

import json
from collections.abc import Sequence
from dataclasses import MISSING, dataclass, fields
from pathlib import Path
from typing import Any, dataclass_transform

from weftnet.options.declaration import declared


@dataclass_transform(kw_only_default=True, frozen_default=True)
def group[T](cls: type[T]) -> type[T]:
    """Turn a class into a frozen dataclass. All of its fields must have defaults.

    The class gets no generated ``__repr__``, which could show a password. All groups share one
    ``__init__`` and one ``__eq__``, because generating these methods for each class would take a
    tenth of the router's start-up time.
    """
    for name, method in (("__init__", _init), ("__eq__", _equals), ("__hash__", None)):
        setattr(cls, name, method)
    return dataclass(frozen=True, kw_only=True, init=False, repr=False, eq=False)(cls)


def encode(options: object, cls: type) -> str:
    """Return the fields of ``options`` that the group ``cls`` declares, as a JSON object."""
    values = {name: getattr(options, name) for name in declared(cls)}
    given = {name: value for name, value in values.items() if value not in (None, (), [])}
    return json.dumps(given, separators=(",", ":"), default=str)


def is_encoded(arguments: Sequence[str]) -> bool:
    """Return whether a command's arguments come from :func:`encode`, and are no option words."""
    return len(arguments) == 1 and arguments[0].startswith('{"')


def decode[T](text: str, cls: type[T]) -> T:
    """Reverse :func:`encode`. Unknown fields are ignored, and missing ones get their defaults."""
    values, given = json.loads(text), {}
    for name, option in declared(cls).items():
        if name in values:
            given[name] = Path(values[name]) if option.kind in (Path, Path | None) else values[name]
    return cls(**given)


def _init(self: Any, **given: object) -> None:
    for each in fields(self):
        default = each.default if each.default_factory is MISSING else each.default_factory()
        vars(self)[each.name] = given.pop(each.name, default)
    if given:
        raise TypeError(f"{type(self).__name__} has no option {', '.join(given)}")


def _equals(self: object, other: object) -> bool:
    return type(other) is type(self) and vars(other) == vars(self)
