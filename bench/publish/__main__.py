"""The command ``python -m bench.publish [NAME]...``, which publishes ``bench/results``.

Exit codes: 0 if the files were written; 1 if not, with the reason.
"""

from __future__ import annotations

import argparse
import sys

from bench.environment import RESULTS, ROOT
from bench.publish.files import publish
from weftnet.base.errors import WeftError

if __name__ == "__main__":
    parser = argparse.ArgumentParser(
        prog="python -m bench.publish",
        description="Write the results in bench/results into docs/benchmarks.md and README.md.",
    )
    parser.add_argument("names", nargs="*", metavar="NAME", help="only these parts or measurements")
    try:
        print(publish(RESULTS, ROOT, parser.parse_args().names))
    except WeftError as err:
        print(f"bench.publish: {err}", file=sys.stderr)
        sys.exit(1)
