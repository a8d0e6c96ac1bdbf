"""This program makes pytest rewrite the assertions of all test modules once, on all cores.

    python -m tests.tiers.compile

Without it, all pytest workers in a fresh clone would rewrite the same modules at the same time.
"""

from __future__ import annotations

import os
import subprocess
import sys
import zlib
from pathlib import Path

_SHARE = "WEFT_COMPILE_SHARE"
_PROCESSES = min(len(os.sched_getaffinity(0)), 4)


def pytest_ignore_collect(collection_path: Path) -> bool | None:
    """Leave out the modules of the other processes."""
    share = zlib.crc32(bytes(collection_path)) % _PROCESSES
    return (collection_path.suffix == ".py" and str(share) != os.environ[_SHARE]) or None


def main() -> None:
    """Compile. The suites report a module that cannot be imported."""
    argv = [sys.executable, "-m", "pytest", "--collect-only", "-qq", "-p", "tests.tiers.compile"]
    environ = os.environ | {"PYTEST_ADDOPTS": ""}
    processes = [
        subprocess.Popen(argv, env=environ | {_SHARE: str(share)}, stdout=subprocess.DEVNULL)
        for share in range(_PROCESSES)
    ]
    for process in processes:
        process.wait()


if __name__ == "__main__":
    main()
