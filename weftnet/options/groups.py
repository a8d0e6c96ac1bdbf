"""Provides the decorator for the option classes of :mod:`weftnet.options.node`."""

from dataclasses import MISSING, dataclass, fields
from typing import Any, dataclass_transform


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


def _init(self: Any, **given: object) -> None:
    for each in fields(self):
        default = each.default if each.default_factory is MISSING else each.default_factory()
        vars(self)[each.name] = given.pop(each.name, default)
    if given:
        raise TypeError(f"{type(self).__name__} has no option {', '.join(given)}")


def _equals(self: object, other: object) -> bool:
    return type(other) is type(self) and vars(other) == vars(self)
