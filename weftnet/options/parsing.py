"""Parses the command lines that the supervisor passes to control and router.

``weft launch`` has already applied the variables and Weave Net's legacy options. The two processes
can therefore use argparse in place of typer, which is slow to import.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from typing import NoReturn, get_args

from weftnet.base.errors import ConfigError, OptionError
from weftnet.options.declaration import POSITIONAL, declared


class _Parser(argparse.ArgumentParser):
    """A parser that raises ConfigError instead of printing the usage and exiting."""

    def error(self, message: str) -> NoReturn:
        raise ConfigError(f"{message}; see `{self.prog} --help`")


def parse_options[T](group: type[T], command: str, argv: Sequence[str]) -> T:
    """Parse the arguments of ``command`` into a class of :mod:`weftnet.options.node`.

    Raises:
        ConfigError: an option is unknown or has an invalid value.
    """
    parser = _Parser(prog=command, add_help=False)
    # Add the options to a group, because parser.add_argument would format each one's help.
    add = parser.add_argument_group().add_argument
    options = declared(group)
    for name, option in options.items():
        kind, *_ = get_args(option.kind) or [option.kind]  # strip "| None" from the type
        if option.name == POSITIONAL:
            add(name, nargs="*")
        elif kind is bool:
            add(option.name, dest=name, action="store_true")
        elif kind == list[str]:
            add(option.name, dest=name, action="append")
        else:
            add(option.name, dest=name, type=kind)
    given = {}
    for name, value in vars(parser.parse_args(argv)).items():
        try:
            if value not in (None, []):
                given[name] = options[name].validate(value)
        except ConfigError as err:
            raise OptionError(options[name].name, str(err)) from err
    return group(**given)
