"""Fetch micromamba from conda-forge, as Debian has none: fetch_micromamba.py VERSION DIRECTORY."""

import asyncio
import shutil
import sys
import tempfile
from pathlib import Path

from rattler import Gateway, VirtualPackage, install, solve


async def fetch(version: str, scratch: Path) -> Path:
    """Install micromamba below ``scratch``, and return the program, which needs no other file."""
    records = await solve(
        ["conda-forge"],
        [f"micromamba=={version}"],
        gateway=Gateway(cache_dir=scratch / "index"),
        virtual_packages=VirtualPackage.detect(),
    )
    await install(records, scratch / "prefix", cache_dir=scratch / "packages", show_progress=False)
    return scratch / "prefix/bin/micromamba"


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory:
        shutil.copy(asyncio.run(fetch(sys.argv[1], Path(directory))), sys.argv[2])
