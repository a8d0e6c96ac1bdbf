"""Helpers that locate the checkout under test, and list its metadata and files."""

from __future__ import annotations

import os
import shutil
import subprocess
import tomllib
from fnmatch import fnmatchcase
from functools import cache
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parent.parent
METADATA: dict[str, Any] = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
#: The command works also in a checkout that belongs to another user.
GIT = ("git", "-c", f"safe.directory={ROOT}", "-C", str(ROOT))
IS_CLONE = (ROOT / ".git").exists() and shutil.which("git") is not None


def tracked(*patterns: str) -> list[Path]:
    """Return the files that git knows; without git or a repository, the :func:`sources`."""
    if not IS_CLONE:
        return sources(*patterns)
    listed = subprocess.check_output([*GIT, "ls-files", "-z", *patterns], text=True)
    return [ROOT / name for name in listed.split("\0") if name]


def sources(*patterns: str) -> list[Path]:
    """Return the files that ``.gitignore`` does not exclude, by patterns as git takes them."""
    return [
        ROOT / name
        for name in _names()
        if any(fnmatchcase(name, each) or name.startswith(f"{each}/") for each in patterns or "*")
    ]


@cache
def _names() -> list[str]:
    rules = (ROOT / ".gitignore").read_text(encoding="utf-8").splitlines()
    ignored = [".git", *(rule.rstrip("/") for rule in rules)]
    names, directories = [], [""]
    while directories:
        directory = directories.pop()
        for entry in os.scandir(ROOT / directory):
            name = directory + entry.name
            if any(fnmatchcase(name if "/" in rule else entry.name, rule) for rule in ignored):
                continue
            if entry.is_dir(follow_symlinks=False):
                directories.append(f"{name}/")
            else:
                names.append(name)
    return sorted(names)
