"""The declaration of an option, from which parsers, variables, reference and Helm chart derive.

This module imports neither typer, which would slow down the router's start, nor dataclasses, which
would slow down short commands.
"""

import enum
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

from weftnet.base.errors import ConfigError

#: The name of the option that takes a command's positional arguments.
POSITIONAL: Final = "--"


class Panel(enum.StrEnum):
    """The panels of the help, in their order."""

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
    """The value of the Helm chart that sets an option's variable, with its type and limits."""

    path: str  #: ``key`` or ``section.key``
    help: str = ""  #: replaces the option's help
    schema: Mapping[str, object] = {}  #: further rules of JSON Schema; in a list, for each item
    separator: str = ""  #: makes the value a list, whose items the variable has joined
    inverted: bool = False  #: false sets the flag
    unset: int | None = None  #: makes the value a number; this one leaves the variable unset


class Option(NamedTuple):
    """An option of a node, or with the name "" a variable that has no option."""

    name: str
    default: Any  #: the value, or a function that returns it
    help: str
    panel: Panel = Panel.SERVICE
    metavar: str = ""
    show_default: str = ""  #: what the help shows in place of the default
    min: int | None = None
    max: int | None = None
    choices: tuple[str, ...] = ()
    check: Callable[[Any], Any] | None = None  #: replaces the checks of :meth:`validate`
    short: str = ""  #: a second name, of one letter
    readable: bool = True  #: whether a path that exists has to be readable
    envvar: str = ""  #: the variable on hosts and in pods
    if_set: tuple[str, Any] | None = None  #: a variable, and the default if it has any text
    pod: str = ""  #: the variable that only pods read
    pod_default: Any = None  #: the default in pods, if it differs
    pod_show_default: str = ""  #: what the reference shows in place of that default
    pod_term: str = ""  #: what a pod's messages call the option
    chart: Chart | None = None
    kind: Any = str  #: the type, which :func:`declared` takes from the field

    @property
    def variable(self) -> str:
        """The variable that sets this option; "" if there is none."""
        return self.pod or self.envvar or (self.if_set[0] if self.if_set else "")

    def validate(self, value: Any) -> Any:
        """Return a parsed value in its usual spelling. Raises ConfigError if it is invalid."""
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
        """Return the words of a command line that give this value; none for None."""
        if isinstance(value, bool):
            return [self.name] if value else []
        each = value if isinstance(value, list | tuple) else [] if value is None else [value]
        # "=" so that a value beginning with "-" is not taken for another option
        return [str(one) if self.name == POSITIONAL else f"{self.name}={one}" for one in each]


def declared(group: Any) -> dict[str, Option]:
    """Return the options of a class of :mod:`weftnet.options.node` by their fields."""
    fields = group.__dataclass_fields__.values()
    return {each.name: each.metadata[Option]._replace(kind=each.type) for each in fields}


def words_by_field(options: object, group: type) -> dict[str, list[str]]:
    """Return the words of a command line for each field of ``options`` that ``group`` has."""
    return {name: each.words(getattr(options, name)) for name, each in declared(group).items()}
