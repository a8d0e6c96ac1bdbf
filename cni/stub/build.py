"""This script compiles the CNI stub: ``python cni/stub/build.py [TARGET]``.

The stub is linked statically, so that it runs on any host of this CPU family, whatever its libc.
If the compiler has no static libc, as on Fedora and RHEL, the stub is linked dynamically. The build
needs only a C compiler. setup.py runs it for a wheel, and tools/setup.sh for the source tree.

``WEFT_SANITIZE`` takes a value for ``-fsanitize``, and builds a sanitised stub for tests.
``WEFT_WERROR=1`` turns warnings into errors.
"""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
TARGET = HERE / "weft-cni"

FLAGS = [
    "-std=c2x",
    "-O2",
    "-Wall",
    "-Wextra",
    "-Wconversion",
    "-Wshadow",
    "-Wpointer-arith",
    "-Wstrict-prototypes",
]


def _can_link_statically(compiler: str) -> bool:
    argv = [*shlex.split(compiler), "-static", "-x", "c", "-o", os.devnull, "-"]
    source = b"int main(void) { return 0; }"
    return subprocess.run(argv, input=source, capture_output=True, check=False).returncode == 0


def build(target: Path, sanitize: str = "", compiler: str = "gcc") -> None:
    """Compile every C file of this directory into the program ``target``.

    Raises:
        subprocess.CalledProcessError: the compiler failed; its reason is on standard error.
    """
    how = ["-Werror"] if os.environ.get("WEFT_WERROR") == "1" else []
    if sanitize:
        how += [f"-fsanitize={sanitize}", "-g", "-fno-sanitize-recover=all"]
    elif _can_link_statically(compiler):
        how.append("-static")
    sources = [str(path) for path in sorted(HERE.glob("*.c"))]
    fresh = target.with_name(f".{target.name}.{os.getpid()}")
    try:
        subprocess.run(
            [*shlex.split(compiler), *FLAGS, *how, "-o", str(fresh), *sources], check=True
        )
        fresh.replace(target)
    finally:
        fresh.unlink(missing_ok=True)


if __name__ == "__main__":
    chosen = Path(sys.argv[1]) if len(sys.argv) > 1 else TARGET
    build(chosen, os.environ.get("WEFT_SANITIZE", ""), os.environ.get("CC", "gcc"))
