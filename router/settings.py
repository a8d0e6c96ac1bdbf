"""Parses and checks the router's command line, before anything on the host is changed.

``weft router`` and ``weft launch`` run the process as ``python -m weftnet.router``. An invalid
value ends the process with a one-line message that names the option and the remedy.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from weftnet.options.node import RouterOptions, parse_host
from weftnet.options.parsing import parse_options


def parse(argv: Sequence[str]) -> RouterOptions:
    """Parse the command line.

    Raises:
        ConfigError: an option is unknown or has an invalid value.
    """
    found = parse_options(RouterOptions, "weft router", argv)
    found.parse_mtu()
    host = parse_host(found.host)
    return replace(found, host="" if host in ("0.0.0.0", "::") else host)
