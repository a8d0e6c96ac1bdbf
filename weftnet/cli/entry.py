"""The entry point of ``weft``, which prepares the process and then runs the command.

It exits quietly on Ctrl-C, even during imports.
"""

from __future__ import annotations

import os
import signal
import sys

_NODE_COMMANDS = frozenset(("launch", "control", "docker-node", "kube-node", "kube-spare"))


def main() -> int:
    """Run this process's command line and return the exit code."""
    try:
        # An installed bin/weft ignores the PYTHON variables. Unset them so that its children
        # do too.
        if sys.flags.ignore_environment:
            for name in [name for name in os.environ if name.startswith("PYTHON")]:
                del os.environ[name]
        if is_node := not _NODE_COMMANDS.isdisjoint(sys.argv[1:3]):
            from weftnet.linux import core_dumps
            from weftnet.linux.parent import die_with_parent

            die_with_parent()
            core_dumps.disable()
        if sys.argv[1:2] == ["launch"]:  # control pins its files later, after its imports
            from weftnet.base import pinned_files

            pinned_files.pin(pinned_files.SUPERVISOR)
        # The spare, a sidecar of the node's pod, idles on every node. To save memory, it does not
        # load the command-line parser.
        if sys.argv[1:] == ["kube-spare"]:
            from weftnet.kube_pod import spare

            return spare.main()
        from weftnet.base.importing import importing

        if is_node and {"--detach", "-d"}.isdisjoint(sys.argv):
            from weftnet.base.stderr import queue_stderr

            queue_stderr()
        elif is_node:  # like Ctrl-C, these signals must stop a starting node and restore weft.env
            for signum in (signal.SIGTERM, signal.SIGHUP):
                if signal.getsignal(signum) != signal.SIG_IGN:  # nohup ignores SIGHUP
                    signal.signal(signum, lambda number, _: sys.exit(128 + number))
        if sys.argv[1:2] == ["control"]:
            with importing():
                from weftnet.cli.errors import reporting_errors
                from weftnet.cli.launch.control import run_supervised
                from weftnet.options.groups import is_encoded
            if is_encoded(sys.argv[2:]):
                return reporting_errors(lambda: run_supervised(sys.argv[2]))
        with importing():
            from weftnet.cli.main import main as run
        return run()
    except KeyboardInterrupt:
        return 128 + signal.SIGINT
