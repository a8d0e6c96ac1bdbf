"""Write and read requirements.lock, which pins every Python package by version and hashes.

    python tools/lock.py renew [--upgrade]   resolve pyproject.toml again; needs uv next to python
    python tools/lock.py select GROUP...     print the entries of these groups, for pip
    python tools/lock.py pinned GROUP...     the same, even if pyproject.toml has changed since

The groups are ``run`` (the product's dependencies), ``build`` (the build system), the extras and
the dependency groups. One resolution covers them all, for Linux on any CPU and for every supported
Python. The standard format, pylock.toml, is not used because it records download addresses.
"""

from __future__ import annotations

import hashlib
import itertools
import json
import re
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path
from typing import Any, Final

ROOT: Final = Path(__file__).resolve().parent.parent
LOCK: Final = ROOT / "requirements.lock"
_HEAD: Final = """\
# Every Python package of the product, its build and its tests. Written by `make lock`; do not edit.
# `python tools/lock.py select GROUP...` prints a part of it for `pip install --require-hashes`.
"""
#: Every pinned package has a wheel for these, except one that is published as source.
_PYTHONS: Final = ("3.14", "3.15")
_PLATFORMS: Final = ("x86_64-manylinux_2_34", "aarch64-manylinux_2_34")
_SOURCE_ONLY: Final = "python-pytun"
_UV: Final = (str(Path(sys.executable).with_name("uv")), "--quiet", "--no-config", "pip")
#: A pinned package with its hashes, as uv prints it.
_ENTRY: Final = r"^\w.*\n(?: +--hash.*\n)+"


def _project() -> dict[str, Any]:
    return tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))


def _groups() -> dict[str, list[str]]:
    """Return the requirements of pyproject.toml, by group."""
    project = _project()
    return {
        "run": project["project"]["dependencies"],
        "build": project["build-system"]["requires"],
        **project["project"]["optional-dependencies"],
        **project["dependency-groups"],
    }


def _origin() -> str:
    """Return the line by which a lock file names the requirements that it was resolved from."""
    wanted = json.dumps([_project()["project"]["requires-python"], _groups()], sort_keys=True)
    return f"# requirements: sha256:{hashlib.sha256(wanted.encode()).hexdigest()}\n"


def _resolve(requirements: list[str], output: Path, *options: str) -> list[str]:
    """Return the entries for these requirements; versions already in ``output`` are preferred."""
    oldest = _project()["project"]["requires-python"].removeprefix(">=")
    argv = [
        *_UV,
        "compile",
        "-",
        "--universal",
        "--generate-hashes",
        "--no-header",
        "--no-annotate",
    ]
    argv += ["--python", sys.executable, "--python-version", oldest, "--output-file", str(output)]
    subprocess.run([*argv, *options], input="\n".join(requirements), text=True, check=True)
    return re.findall(_ENTRY, output.read_text(encoding="utf-8"), re.MULTILINE)


def _check_wheels(pinned: Path) -> None:
    """Fail if a pinned version lacks a wheel, which a universal resolution does not notice."""
    for python, platform in itertools.product(_PYTHONS, _PLATFORMS):
        argv = [*_UV, "install", "--dry-run", "--require-hashes", "--requirement", str(pinned)]
        argv += ["--target", str(pinned.with_name("nothing")), "--python", sys.executable]
        argv += ["--python-version", python, "--python-platform", platform]
        argv += ["--only-binary", ":all:", "--no-binary", _SOURCE_ONLY]
        if subprocess.run(argv, check=False).returncode != 0:
            sys.exit(f"lock: no wheel for Python {python} on {platform}; limit that requirement")


def renew(*, upgrade: bool) -> None:
    """Write the lock file. Without ``upgrade``, pinned versions stay as far as they still fit."""
    groups = _groups()
    with tempfile.TemporaryDirectory() as directory:
        everything = Path(directory, "all.txt")
        if LOCK.exists() and not upgrade:
            everything.write_bytes(LOCK.read_bytes())
        entries = _resolve([each for group in groups.values() for each in group], everything)
        _check_wheels(everything)
        # A group may need a package on fewer platforms than another, so only its name is compared.
        names = {
            group: {
                entry.partition("==")[0]
                for entry in _resolve(wanted, Path(directory, group), "-c", str(everything))
            }
            for group, wanted in groups.items()
        }
    text = _HEAD + _origin()
    for entry in entries:
        users = [group for group in groups if entry.partition("==")[0] in names[group]]
        text += f"\n# groups: {' '.join(users)}\n{entry}"
    LOCK.write_text(text, encoding="utf-8")


def select(wanted: list[str]) -> str:
    """Return the entries of some groups.

    Raises:
        SystemExit: a group is unknown, or the lock file does not fit pyproject.toml.
    """
    if unknown := set(wanted) - set(_groups()):
        sys.exit(f"lock: no group {min(unknown)}; there are: {' '.join(_groups())}")
    if _origin() not in LOCK.read_text(encoding="utf-8"):
        sys.exit("lock: requirements.lock does not fit pyproject.toml; run make lock")
    return pinned(wanted)


def pinned(wanted: list[str]) -> str:
    """Return the entries of some groups, without comparing the lock file with pyproject.toml."""
    text = LOCK.read_text(encoding="utf-8")
    found = re.findall(rf"^# groups: (.*)\n({_ENTRY})", text, re.MULTILINE)
    return "".join(entry for groups, entry in found if set(groups.split()) & set(wanted))


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["renew"] | ["renew", "--upgrade"]:
            renew(upgrade="--upgrade" in sys.argv)
        case ["select", *chosen] if chosen:
            sys.stdout.write(select(chosen))
        case ["pinned", *chosen] if chosen:
            sys.stdout.write(pinned(chosen))
        case _:
            sys.exit("usage: tools/lock.py renew [--upgrade] | select GROUP... | pinned GROUP...")
