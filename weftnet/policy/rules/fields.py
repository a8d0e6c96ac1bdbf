"""Parsing of the fields that several kinds of Kubernetes objects share, such as selectors. Sans-IO.

The policy parsers never reject a whole object. A part that they cannot understand allows nothing,
and is recorded in :class:`FieldErrors`. A field of a later Kubernetes version thus fails closed.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from ipaddress import ip_network
from operator import itemgetter

import msgspec

from weftnet.base.ip import Network
from weftnet.policy.rules.addresses import range_of
from weftnet.policy.rules.labels import (
    ALL,
    IN,
    NOT_IN,
    OPERATORS,
    Requirement,
    Selector,
    selector,
)
from weftnet.policy.rules.model import PORT_MAX, Block


class FieldErrors:
    """The parts of an object that could not be understood, each with its path and the reason."""

    def __init__(self) -> None:
        self.found: list[str] = []

    def add(self, path: str, reason: str) -> None:
        """Record a part that could not be understood."""
        self.found.append(f"{path}: {reason}")

    @property
    def text(self) -> str:
        """All errors on one line."""
        return "; ".join(self.found)


class Meta(msgspec.Struct, rename="camel"):
    """The fields of an object's metadata that policies need."""

    name: str = ""
    namespace: str = ""
    uid: str = ""
    labels: dict[str, str] | None = None
    creation_timestamp: str | None = None


class Expression(msgspec.Struct):
    """A requirement of a label selector."""

    key: str = ""
    operator: str = ""
    values: list[str] | None = None


class LabelSelector(msgspec.Struct, rename="camel"):
    """A label selector as the API writes it."""

    match_labels: dict[str, str] | None = None
    match_expressions: list[Expression] | None = None


def read_selector(given: LabelSelector | None, path: str, errors: FieldErrors) -> Selector | None:
    """Convert a label selector from the API. A missing selector matches everything.

    Return None if the selector has a requirement that cannot be understood.
    """
    if given is None:
        return ALL
    found = [Requirement(key, IN, (value,)) for key, value in (given.match_labels or {}).items()]
    for number, each in enumerate(given.match_expressions or ()):
        where = f"{path}.matchExpressions[{number}]"
        values = tuple(each.values or ())
        if not each.key:
            errors.add(where, "it has no key")
        elif each.operator not in OPERATORS:
            errors.add(where, f"the operator {each.operator!r} is none of {', '.join(OPERATORS)}")
        elif bool(values) is not (each.operator in (IN, NOT_IN)):
            needs = "needs values" if each.operator in (IN, NOT_IN) else "takes no values"
            errors.add(where, f"{each.operator} {needs}")
        else:
            found.append(Requirement(each.key, each.operator, values))
            continue
        return None
    return selector(*found)


def read_network(text: str, path: str, errors: FieldErrors) -> Network | None:
    """Parse a CIDR; return None if it is not valid."""
    try:
        if "/" not in text:
            raise ValueError
        return ip_network(text, strict=False)
    except ValueError:
        errors.add(path, f'"{text[:64]}" is not a network; write it as 10.0.0.0/8')
        return None


def block(wanted: Iterable[Network], without: Iterable[Network] = ()) -> Block:
    """Return the addresses of ``wanted`` except those of ``without``."""
    wanted, without = list(wanted), list(without)
    text = " and ".join(map(str, wanted))
    if without:
        text += f" except {', '.join(map(str, without))}"
    holes = merged(map(range_of, without))
    return Block(tuple(subtract(merged(map(range_of, wanted)), holes)), text, without=tuple(holes))


def parse_block(text: str) -> Block:
    """Rebuild a block from the ``text`` that :func:`block` gave it.

    Raises:
        ValueError: the text is malformed.
    """
    wanted, _, without = text.partition(" except ")
    holes = without.split(", ") if without else []
    return block(map(ip_network, wanted.split(" and ")), map(ip_network, holes))


def merged(ranges: Iterable[tuple[int, int]]) -> list[tuple[int, int]]:
    """Merge overlapping and adjacent ranges, and return them sorted."""
    found: list[tuple[int, int]] = []
    for first, last in sorted(ranges):
        if found and first <= found[-1][1] + 1:
            found[-1] = (found[-1][0], max(found[-1][1], last))
        else:
            found.append((first, last))
    return found


def subtract(
    ranges: Iterable[tuple[int, int]], holes: Sequence[tuple[int, int]]
) -> Iterator[tuple[int, int]]:
    """Yield the parts of ``ranges`` outside of ``holes``. Each must be disjoint and sorted."""
    for first, last in ranges:
        start, at = first, bisect_left(holes, first, key=itemgetter(1))
        while at < len(holes) and holes[at][0] <= last:
            if start < holes[at][0]:
                yield start, holes[at][0] - 1
            start, at = holes[at][1] + 1, at + 1
        if start <= last:
            yield start, last


def is_port(number: int) -> bool:
    """Return whether this is a valid port number."""
    return 0 < number <= PORT_MAX
