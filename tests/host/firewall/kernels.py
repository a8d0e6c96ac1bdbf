"""A wrapper for ``nft`` that returns the errors of a kernel without some parts of nftables."""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

_FAMILIES = ("bridge", "inet", "ip", "ip6")
_SCRIPT = """#!/bin/sh
case " $* " in *" -f - "*) ;; *) exec {nft} "$@" ;; esac
input=$(cat)
refuse() {{
    printf %s "$input" | grep -F '{{"add":' | grep -qFf "{directory}/$1" || return 0
    echo "internal:0:0-0: Error: Could not process rule: $2" >&2
    exit 1
}}
refuse families "Operation not supported"
refuse expressions "No such file or directory"
printf %s "$input" | {nft} "$@"
"""


class FakeNftDirectory:
    """The directory with that ``nft``."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        (directory / "nft").write_text(_SCRIPT.format(nft=shutil.which("nft"), directory=directory))
        (directory / "nft").chmod(0o755)

    def lack(self, *parts: str) -> None:
        """Refuse just these families and expressions from now on."""
        families = (f'"family":"{each}"\n' for each in parts if each in _FAMILIES)
        expressions = (f'"{each}":\n' for each in parts if each not in _FAMILIES)
        (self._directory / "families").write_text("".join(families))
        (self._directory / "expressions").write_text("".join(expressions))


@contextmanager
def lacking(*parts: str) -> Iterator[FakeNftDirectory]:
    """Give this process and its children a kernel without some families and expressions."""
    with tempfile.TemporaryDirectory() as directory, pytest.MonkeyPatch.context() as patch:
        kernel = FakeNftDirectory(Path(directory))
        kernel.lack(*parts)
        patch.setenv("PATH", directory, prepend=os.pathsep)
        yield kernel
