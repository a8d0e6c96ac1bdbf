"""The command ``weft demo``, which builds a cluster on one machine, measures it, and removes it.

The exit code is 0 if every pair of containers works. It is 1 if a pair fails or the demo cannot
run; a line on standard error gives the reason. After signal n it is 128 + n, so 130 after Ctrl-C.

With ``--json``, standard output has only one object (:class:`weftnet.lab.demo.results.Summary`).
Progress goes to standard error.
"""

from __future__ import annotations

import argparse
import signal
import sys
from collections.abc import Sequence

from weftnet.base.errors import WeftError
from weftnet.base.importing import importing


def _arguments(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="weft demo", add_help=False)  # weftnet.cli has the help
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--topology", default="mesh")
    parser.add_argument("--seconds", type=int, default=1)
    parser.add_argument("--encrypted", action="store_true")
    parser.add_argument("--no-password", action="store_true")
    parser.add_argument("--ipv6", action="store_true")
    parser.add_argument("--details", action="store_true")
    parser.add_argument("--json", action="store_true")
    return parser.parse_args(argv)


def main(argv: Sequence[str] | None = None) -> int:
    """Run the demo and return its exit code."""
    options = _arguments(argv)
    try:
        with importing():  # The import is slow, and Ctrl-C during it must not print a traceback.
            from weftnet.lab.demo import run as demo_run
        return demo_run.main(
            demo_run.Options(
                nodes=options.nodes,
                topology=options.topology,
                seconds=options.seconds,
                encrypted=options.encrypted,
                no_password=options.no_password,
                ipv6=options.ipv6,
                details=options.details,
                as_json=options.json,
            )
        )
    except WeftError as err:
        print(f"weft demo: {err}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 128 + signal.SIGINT


if __name__ == "__main__":
    sys.exit(main())
