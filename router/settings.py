"""Decodes and checks the router's options, before anything on the host is changed.

``weft router`` and ``weft launch`` run the process as ``python -m weftnet.router``. An invalid
value ends the process with a one-line message that names the option and the remedy.
"""

from __future__ import annotations

from dataclasses import replace

from weftnet.options.groups import decode
from weftnet.options.node import RouterOptions, parse_host


def parse(encoded: str) -> RouterOptions:
    """Decode the router's argument. Raises OptionError if the MTU or the address is invalid."""
    found = decode(encoded, RouterOptions)
    found.parse_mtu()
    host = parse_host(found.host)
    return replace(found, host="" if host in ("0.0.0.0", "::") else host)
