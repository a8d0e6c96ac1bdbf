"""Bundle Python with the installed packages: ``python tools/runtime.py PREFIX DIRECTORY``.

PREFIX contains a Python from conda-forge. The tool copies the interpreter and the standard library
to DIRECTORY. It also copies every shared library that a file in DIRECTORY is linked with, except
those of glibc. These libraries go into ``lib``, where the interpreter's RPATH finds them.

``licenses`` gets the licences of the conda packages that the copied files come from, and
``licenses/conda.json`` lists those packages.
"""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final

_GLIBC: Final = re.compile(r"(ld-linux.*|lib(c|dl|m|pthread|resolv|rt|util))\.so\.\d+")
#: What a node never imports. The compressors and _uuid are optional, and each has a library.
_UNUSED: Final = shutil.ignore_patterns(
    *("__pycache__", "site-packages", "config-*", "ensurepip", "venv", "pydoc_data", "*.orig"),
    *("idlelib", "tkinter", "_tkinter.*", "turtle*", "curses", "_curses*", "_pyrepl", "readline.*"),
    *("test", "_test*", "*_test.*.so", "xx*", "_xx*", "_bz2.*", "_lzma.*", "_zstd.*", "_uuid.*"),
)
#: GCC's runtime libraries come with the text of their exception only.
_GPL: Final = Path("/usr/share/common-licenses/GPL-3")


def _needed(files: list[Path]) -> set[str]:
    """Return the names of the libraries that these ELF files are linked with."""
    text = subprocess.check_output(["readelf", "--dynamic", *files], text=True)
    return set(re.findall(r"\(NEEDED\).*\[(.+)\]", text))


def _copy_interpreter(prefix: Path, directory: Path) -> Path:
    """Copy the program and the standard library, and return the original program."""
    program = (prefix / "bin/python").resolve()
    shutil.copy(program, directory / "bin")
    for name in ("python", "python3"):
        (directory / "bin" / name).symlink_to(program.name)
    library = Path("lib", program.name)
    shutil.copytree(prefix / library, directory / library, ignore=_UNUSED, dirs_exist_ok=True)
    # Without this file, packages in root's ~/.local would take the place of ours.
    (directory / "pyvenv.cfg").write_text("include-system-site-packages = false\n", "ascii")
    return program


def _copy_libraries(prefix: Path, directory: Path) -> list[Path]:
    """Copy the libraries that the files in the directory lack, and return the originals."""
    originals = []
    while True:
        files = [*directory.rglob("*.so"), *directory.rglob("*.so.*"), directory / "bin/python"]
        lacking = _needed(files) - {file.name for file in files}
        if not (names := [name for name in lacking if not _GLIBC.fullmatch(name)]):
            return originals
        for name in names:
            if not (original := (prefix / "lib" / name).resolve()).exists():
                sys.exit(f"runtime: {prefix} lacks {name}; add its package in tools/setup/needs.sh")
            shutil.copy(original, directory / "lib" / name)
            originals.append(original)


def _copy_licences(prefix: Path, directory: Path, originals: list[Path]) -> None:
    """Copy the licences of the packages that have these files, and list the packages."""
    names = {str(file.relative_to(prefix)) for file in originals}
    packages = []
    for path in sorted(prefix.glob("conda-meta/*.json")):
        record = json.loads(path.read_bytes())
        if names.isdisjoint(record["files"]):
            continue
        packages.append({key: record[key] for key in ("name", "version", "build", "license")})
        texts = [prefix / name for name in record["files"] if name.startswith("share/licenses/")]
        texts += prefix.glob(f"licenses/{path.stem}/*")
        texts += [_GPL] if record["license"].startswith("GPL-3") else []
        for text in texts:
            (target := directory / "licenses" / record["name"]).mkdir(parents=True, exist_ok=True)
            shutil.copy(text, target)
    (directory / "licenses/conda.json").write_text(json.dumps(packages, indent=1), "utf-8")


def main(prefix: Path, directory: Path) -> None:
    """Complete the directory."""
    program = _copy_interpreter(prefix, directory)
    _copy_licences(prefix, directory, [program, *_copy_libraries(prefix, directory)])


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit("usage: tools/runtime.py PREFIX DIRECTORY")
    main(Path(sys.argv[1]).resolve(), Path(sys.argv[2]))
