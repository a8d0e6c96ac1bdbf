"""The entry point of ``weft``. It exits quietly on Ctrl-C, even during imports."""

from __future__ import annotations

import signal
import sys


def main() -> int:
    """Run this process's command line and return the exit code."""
    try:
        if {"launch", "control", "docker-node", "kube-node", "kube-spare"}.intersection(
            sys.argv[1:3]
        ):
            from weftnet.linux import core_dumps

            core_dumps.disable()
        if sys.argv[1:] == ["kube-spare"]:  # idles on every node, so it does not load the parser
            from weftnet.kube import spare

            return spare.main()
        from weftnet.base.importing import importing

        with importing():
            from weftnet.cli.main import main as run
        return run()
    except KeyboardInterrupt:
        return 128 + signal.SIGINT
