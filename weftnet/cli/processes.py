"""Builds the command lines of control and router. They never contain a secret.

``-P`` keeps the working directory out of the import path, so that a package in that directory
cannot run in place of ours.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Container, Sequence
from dataclasses import replace
from typing import NoReturn

from weftnet.base.importing import with_our_code
from weftnet.options.groups import encode
from weftnet.options.node import ControlOptions, RouterOptions


def router_argv(options: RouterOptions) -> list[str]:
    """Return the command line of the router."""
    return [sys.executable, "-P", "-m", "weftnet.router", encode(options, RouterOptions)]


def control_argv(options: ControlOptions) -> list[str]:
    """Return the command line of control."""
    return [sys.executable, "-P", "-m", "weftnet.cli", "control", encode(options, ControlOptions)]


def with_named_addresses(options: ControlOptions, given: Container[str]) -> ControlOptions:
    """Let the API's TCP addresses take changes if ``--http-addr`` is among the ``given`` fields."""
    from weftnet.api.http_addr import mark_named

    # The supervisor of 0.6.0 sets this variable, and passes even the default of --http-addr.
    if "http_addr" not in given or "WEFT_SUPERVISED" in os.environ:
        return options
    return replace(options, http_addr=mark_named(options.http_addr))


def replace_process(argv: Sequence[str]) -> NoReturn:
    """Replace this process with ``argv``, with this program's code on the import path."""
    sys.stdout.flush()
    os.execve(argv[0], list(argv), with_our_code(os.environ))
