"""The command lines of control and router, which never contain a secret.

``-P`` keeps the working directory out of the import path: a directory named ``router`` in it must
not run instead of the router.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from typing import NoReturn

from weftnet.base.importing import code_directory
from weftnet.cli.dataclass_options import arguments
from weftnet.options.node import ControlOptions, RouterOptions


def router_argv(options: RouterOptions) -> list[str]:
    """Return the command line of the router."""
    return [sys.executable, "-P", "-m", "weftnet.router", *arguments(options, RouterOptions)]


def control_argv(options: ControlOptions) -> list[str]:
    """Return the command line of control."""
    return [
        *(sys.executable, "-P", "-m", "weftnet.cli", "control"),
        *arguments(options, ControlOptions),
    ]


def replace_process(argv: Sequence[str]) -> NoReturn:
    """Replace this process with ``argv``, with this program's code on the import path."""
    others = [part for part in os.environ.get("PYTHONPATH", "").split(os.pathsep) if part]
    os.environ["PYTHONPATH"] = os.pathsep.join([code_directory(), *others])
    sys.stdout.flush()
    os.execv(argv[0], list(argv))
