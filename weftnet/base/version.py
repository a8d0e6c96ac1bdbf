"""The program's version, and the commit that it was built from. The build also reads both here.

In an archive or an installation, ``commit.txt`` contains the commit: ``git archive`` and setup.py
fill it in. In a checkout, the file contains git's placeholder, and the commit is read from git.
"""

# This file uses os.path, because importing pathlib would slow down `weft version`.
# ruff: noqa: PTH118, PTH120, PTH123

from __future__ import annotations

import os
from typing import Final

#: Change it with ``make version NEW=...``, which changes the manifests too.
VERSION: Final = "0.7.0.dev0"

_HERE: Final = os.path.dirname(os.path.realpath(__file__))
_SHOWN_LEN: Final = 7


def described() -> str:
    """Return the version as one word; a development version has its commit after ``+g``."""
    found = commit() if ".dev" in VERSION else ""
    return f"{VERSION}+g{found[:_SHOWN_LEN]}" if found else VERSION


def commit() -> str:
    """Return the full hash of the commit; "" if it is not known."""
    return _hash(_read(f"{_HERE}/commit.txt")) or checked_out(os.path.normpath(f"{_HERE}/../.."))


def checked_out(tree: str) -> str:
    """Return the commit that is checked out in the directory ``tree``; "" if there is none.

    It reads git's files, since starting git takes as long as the rest of ``weft version``.
    """
    git = f"{tree}/.git"
    if link := _read(git):  # a worktree or submodule
        git = os.path.join(tree, link.removeprefix("gitdir: "))
    head = _read(f"{git}/HEAD")
    if not head.startswith("ref: "):
        return _hash(head)
    ref = head.removeprefix("ref: ")
    common = os.path.join(git, _read(f"{git}/commondir"))
    if loose := _hash(_read(f"{common}/{ref}")):
        return loose
    for line in _read(f"{common}/packed-refs").splitlines():
        if line.endswith(f" {ref}"):
            return _hash(line.partition(" ")[0])
    return _ask_git(tree)


def _ask_git(tree: str) -> str:
    """Return the commit by running git, for a repository with another ref format (reftable)."""
    import subprocess

    argv = ["git", "-C", tree, "rev-parse", "HEAD"]
    try:
        return _hash(subprocess.run(argv, capture_output=True, text=True, check=False).stdout)
    except OSError:
        return ""


def _hash(text: str) -> str:
    text = text.strip()
    return text if len(text) in (40, 64) and not text.strip("0123456789abcdef") else ""


def _read(path: str) -> str:
    try:
        with open(path, "rb") as file:
            return os.fsdecode(file.read()).strip()
    except OSError:
        return ""
