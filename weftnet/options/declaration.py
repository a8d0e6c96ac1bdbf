"""Defines :class:`Option`, the declaration of one option or environment variable.

The parser, the variables of a pod, the reference pages and the Helm chart are all derived
from these declarations. The "words" of an option are its arguments on a command line, such
as ``["--port=6783"]``.

This module does not import typer, which would slow down the router's start. It does not import
dataclasses either, which would slow down short commands.
"""

import enum
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

from weftnet.base.errors import ConfigError

#: The name of the pseudo-option that stands for a command's positional arguments.
POSITIONAL: Final = "--"


class Panel(enum.StrEnum):
    """The headings under which the help lists options, in the order of the help."""

    COMMON = "Common options"
    IDENTITY = "Peers and identity"
    SECURITY = "Encryption"
    ADDRESSES = "IP address management"
    NAMES = "DNS"
    HOST = "Host and firewall"
    POLICY = "Network policy, on Kubernetes"
    DATA_PATH = "Data path"
    SERVICE = "Service"
    INTERNAL = "For services, pods and old scripts"  #: in the reference, but not in the help


class Chart(NamedTuple):
    """The Helm chart value that sets an option's variable, with the value's type and limits."""

    path: str  #: ``key`` or ``section.key``
    help: str = ""  #: the description of the value, if it differs from the option's help
    #: More JSON Schema rules; for a list, they apply to each item.
    schema: Mapping[str, object] = {}
    #: If set, the value is a list, and the variable gets the items joined by this separator.
    separator: str = ""
    inverted: bool = False  #: if true, the chart value false sets the flag
    #: If set, the value is a number, and this number leaves the variable unset.
    unset: int | None = None


class Option(NamedTuple):
    """An option of a node. If ``name`` is "", this is a variable that has no option."""

    name: str
    default: Any  #: the default value, or a function that returns the default
    help: str
    panel: Panel = Panel.SERVICE
    metavar: str = ""
    show_default: str = ""  #: what the help shows in place of the default
    min: int | None = None
    max: int | None = None
    choices: tuple[str, ...] = ()
    check: Callable[[Any], Any] | None = None  #: replaces the checks of :meth:`validate`
    short: str = ""  #: a second name, with one letter
    readable: bool = True  #: whether a path that exists has to be readable
    envvar: str = ""  #: the variable that sets the option, on hosts and in pods
    #: A variable, and the default that applies whenever that variable is not empty.
    if_set: tuple[str, Any] | None = None
    pod: str = ""  #: the variable that sets the option only in pods
    pod_default: Any = None  #: the default in pods, if it differs
    pod_show_default: str = ""  #: what the reference shows in place of ``pod_default``
    pod_term: str = ""  #: the name by which messages refer to the option in a pod
    chart: Chart | None = None
    kind: Any = str  #: the value's type; :func:`declared` takes it from the dataclass field

    @property
    def variable(self) -> str:
        """The variable that sets this option; "" if there is none."""
        return self.pod or self.envvar or (self.if_set[0] if self.if_set else "")

    def validate(self, value: Any) -> Any:
        """Return a parsed value in its canonical form. Raises ConfigError if it is invalid."""
        if value is None:
            return None
        if self.check is not None:
            return self.check(value)
        if self.choices and value not in self.choices:
            raise ConfigError(f"{value!r} is not one of {', '.join(self.choices)}")
        if self.min is not None and value < self.min:
            raise ConfigError(f"{value} is less than {self.min}")
        if self.max is not None and value > self.max:
            raise ConfigError(f"{value} is more than {self.max}")
        return value

    def words(self, value: Any) -> list[str]:
        """Return the command-line words that set this option to ``value``; no words for None."""
        if isinstance(value, bool):
            return [self.name] if value else []
        items = value if isinstance(value, list | tuple) else [] if value is None else [value]
        # With "=", a value that begins with "-" is not mistaken for another option.
        return [str(item) if self.name == POSITIONAL else f"{self.name}={item}" for item in items]


def declared(group: Any) -> dict[str, Option]:
    """Return the options that a class of :mod:`weftnet.options.node` declares, by field name."""
    fields = group.__dataclass_fields__.values()
    return {each.name: each.metadata[Option]._replace(kind=each.type) for each in fields}


def words_by_field(options: object, group: type) -> dict[str, list[str]]:
    """Map each field of the class ``group`` to the words for its value in ``options``."""
    return {name: each.words(getattr(options, name)) for name, each in declared(group).items()}
