"""Access to entries of the user's build cache. tools/cache.sh names and expires the entries."""

from __future__ import annotations

import fcntl
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path

from tests.tree import ROOT


def cached(name: str, key: str, fill: Callable[[Path], None]) -> Path:
    """Return the directory for a key. The first call has ``fill`` write it, under another name."""
    argv = ["bash", "-ec", 'source tools/cache.sh; entry_path "$@"', "bash", name, key]
    entry = Path(subprocess.check_output(argv, cwd=ROOT, text=True).strip())
    entry.parent.mkdir(parents=True, exist_ok=True)
    with Path(f"{entry}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not entry.exists():
            new = Path(f"{entry}.new")
            shutil.rmtree(new, ignore_errors=True)
            new.mkdir()
            fill(new)
            new.rename(entry)
    return entry
