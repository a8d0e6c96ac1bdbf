"""This program runs the suites of one tier; see docs/internals/testing.md.

python -m tests.tiers [--coverage] TIER [SUBJECT...]
"""

from __future__ import annotations

import argparse
import os
import signal
import sys
from contextlib import suppress

from coverage import Coverage, CoverageException

from tests.tiers import reports, skips
from tests.tiers.runner import Runner
from tests.tiers.suites import SUBJECTS, TIERS, daily
from tests.tree import ROOT


def _report(coverage: Coverage) -> str:
    try:
        coverage.load()
        percent = coverage.html_report()
    except CoverageException as err:
        return f"coverage: {err}"
    where = coverage.get_option("html:directory")
    return f"coverage: {percent:.1f} % of statements ran inside pytest; see {where}/index.html"


def main() -> int:
    """Run the tier, and print one summary, also after a failure or Ctrl-C."""
    parser = argparse.ArgumentParser(prog="tests.tiers", description="Run a tier of tests.")
    parser.add_argument("--coverage", action="store_true", help="report the coverage, too")
    parser.add_argument("tier", choices=TIERS)
    parser.add_argument("subjects", nargs="*", help="of the tier daily, run only these subjects")
    options = parser.parse_args()
    if options.subjects and options.tier != "daily":
        parser.error("only the tier daily has subjects")
    if unknown := sorted(set(options.subjects).difference(SUBJECTS)):
        sys.exit(f"SUBJECT: {unknown[0]} is unknown; choose from {', '.join(SUBJECTS)}")
    os.chdir(ROOT)
    # Simulations repeat with the same seed; another number gives other runs.
    os.environ.setdefault("PYTHONHASHSEED", "0")
    # Otherwise each worker of each suite rewrites the assertions of all test modules again.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    # A shell's background job ignores these, and so would the programs that tests interrupt.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGQUIT, signal.SIG_DFL)

    coverage = Coverage()
    if options.coverage:
        coverage.erase()
    directory = reports.begin_run(reports.STORE, options.tier)
    runner = Runner(
        daily(*options.subjects) if options.subjects else TIERS[options.tier],
        directory,
        why_no_nodes=skips.why_no_nodes(),
        coverage=options.coverage,
    )
    with suppress(KeyboardInterrupt):
        runner.run()
    if options.coverage:
        print(_report(coverage))
    summary = runner.summary()
    (directory / "summary.txt").write_text(f"{summary}\n")
    print(f"reports and the logs of nodes: {directory}\n{summary}")
    if options.tier == "test":
        print("These were the quick tests. For lint and the slower suites, as root: make test-ci")
    return 0 if runner.passed else 1


if __name__ == "__main__":
    sys.exit(main())
