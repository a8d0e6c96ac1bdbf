"""Kubernetes label selectors, and how they match the labels of an object. Sans-IO.

A selector is a list of requirements. It matches an object whose labels meet all of them, so the
empty selector matches everything. ``NotIn`` and ``DoesNotExist`` also match an object that lacks
the label.

Ref: Kubernetes, "Labels and Selectors".
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import msgspec

Labels = Mapping[str, str]

#: The label that each namespace has, with its name as value.
NAME_LABEL: Final = "kubernetes.io/metadata.name"
IN: Final = "In"
NOT_IN: Final = "NotIn"
EXISTS: Final = "Exists"
MISSING: Final = "DoesNotExist"
OPERATORS: Final = (IN, NOT_IN, EXISTS, MISSING)


class Requirement(msgspec.Struct, frozen=True, order=True):
    """A condition on one label. ``operator`` is one of OPERATORS, and ``values`` are sorted."""

    key: str
    operator: str
    values: tuple[str, ...] = ()

    def is_met(self, labels: Labels) -> bool:
        """Return whether an object with these labels meets the condition."""
        if self.operator == IN:
            return labels.get(self.key) in self.values
        if self.operator == NOT_IN:
            return labels.get(self.key) not in self.values
        return (self.key in labels) is (self.operator == EXISTS)

    def __str__(self) -> str:
        values = "|".join(self.values)
        match self.operator:
            case "In":
                return f"{self.key}={values}"
            case "NotIn":
                return f"{self.key}!={values}"
            case "Exists":
                return f"with {self.key}"
            case _:
                return f"without {self.key}"


class Selector(msgspec.Struct, frozen=True):
    """A label selector. Equivalent selectors compare equal."""

    requirements: tuple[Requirement, ...] = ()

    def matches(self, labels: Labels) -> bool:
        """Return whether an object with these labels is selected."""
        return all(requirement.is_met(labels) for requirement in self.requirements)

    def __str__(self) -> str:
        return ", ".join(map(str, self.requirements))


#: The selector that matches all objects.
ALL: Final = Selector()


def selector(*requirements: Requirement) -> Selector:
    """Make a selector; the order of requirements and of their values does not matter."""
    return Selector(
        tuple(
            sorted(
                Requirement(each.key, each.operator, tuple(sorted(set(each.values))))
                for each in set(requirements)
            )
        )
    )
