"""The command line of the router process, checked before anything on the host is changed.

``weft router`` and ``weft launch`` run the process as ``python -m weftnet.router``. A wrong value
ends it with one line that names the option and the remedy.
"""

from __future__ import annotations

import argparse
import ipaddress
from collections.abc import Sequence
from dataclasses import replace
from typing import NoReturn, get_args

from weftnet.base.errors import ConfigError, OptionError
from weftnet.options.declaration import declared
from weftnet.options.node import RouterOptions


class _Parser(argparse.ArgumentParser):
    """A parser that raises ConfigError instead of printing the usage and exiting."""

    def error(self, message: str) -> NoReturn:
        raise ConfigError(f"{message}; see `weft router --help`")


def parse(argv: Sequence[str]) -> RouterOptions:
    """Parse the command line by the declared options; without typer, which is slow to import.

    Raises:
        ConfigError: an option is unknown or has an invalid value.
    """
    parser = _Parser(prog="weft router", description="The data plane of a Weftnet node.")
    options = declared(RouterOptions)
    for name, option in options.items():
        kind, *_ = get_args(option.kind) or [option.kind]  # without "| None"
        if kind is bool:
            parser.add_argument(option.name, dest=name, action="store_true")
        elif kind == list[str]:
            parser.add_argument(option.name, dest=name, action="append")
        else:
            parser.add_argument(option.name, dest=name, type=kind)
    given = {}
    for name, value in vars(parser.parse_args(argv)).items():
        try:
            if value is not None:
                given[name] = options[name].validate(value)
        except ConfigError as err:
            raise OptionError(options[name].name, str(err)) from err
    found = RouterOptions(**given)
    found.parse_mtu()
    return replace(found, host=_address(found.host))


def _address(text: str) -> str:
    try:
        address = ipaddress.ip_address(text or "::")
    except ValueError as err:
        raise ConfigError(f'--host: "{text}" is not an IP address') from err
    if isinstance(address, ipaddress.IPv6Address):
        if address.is_link_local or address.scope_id:
            raise ConfigError(f"--host: {text} is valid on one link only; give a routable address")
        address = address.ipv4_mapped or address
    return "" if address.is_unspecified else str(address)
