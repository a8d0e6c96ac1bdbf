"""Parses and checks the router's command line, before anything on the host is changed.

``weft router`` and ``weft launch`` run the process as ``python -m weftnet.router``. An invalid
value ends the process with a one-line message that names the option and the remedy.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Sequence
from dataclasses import replace

from weftnet.base.errors import ConfigError
from weftnet.options.node import RouterOptions
from weftnet.options.parsing import parse_options


def parse(argv: Sequence[str]) -> RouterOptions:
    """Parse the command line.

    Raises:
        ConfigError: an option is unknown or has an invalid value.
    """
    found = parse_options(RouterOptions, "weft router", argv)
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
