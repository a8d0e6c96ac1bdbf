"""The command ``python -m bench.publish [PART]``, which publishes the results in ``bench/results``.

Exit codes: 0 if the files were written; 1 if not, with the reason.
"""

from __future__ import annotations

import argparse
import sys

from bench.environment import RESULTS, ROOT
from bench.parts import PARTS
from bench.publish.files import publish, publish_part
from weftnet.base.errors import WeftError

if __name__ == "__main__":
    parser = argparse.ArgumentParser(
        prog="python -m bench.publish",
        description="Write the results in bench/results into docs/benchmarks.md and README.md.",
    )
    parser.add_argument("part", nargs="?", choices=PARTS, metavar="PART", help="only this part")
    part = parser.parse_args().part
    try:
        print("\n".join(publish_part(part, RESULTS, ROOT) if part else publish(RESULTS, ROOT)))
    except WeftError as err:
        print(f"bench.publish: {err}", file=sys.stderr)
        sys.exit(1)
