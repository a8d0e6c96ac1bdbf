"""The entry of ``weft``, which ends quietly on Ctrl-C, even during imports."""

from __future__ import annotations

import sys
from typing import Final

from weftnet.cli import quick

EXIT_INTERRUPTED: Final = 130


def main() -> int:
    """Run this process's command line and return the exit code."""
    try:
        code = quick.run(sys.argv[1:])
        if code is not None:
            return code
        from weftnet.base.importing import importing

        with importing():
            from weftnet.cli.main import main as run
        return run()
    except KeyboardInterrupt:
        return EXIT_INTERRUPTED
