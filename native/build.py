"""This module builds the extension module ``weftnet.native._datapath`` from the C code, with cffi.

The binding uses cffi's API mode: cffi generates a small C file and compiles it together with our
sources. Sizes and constants therefore come from the compiler, and the GIL is released around every
call. Functions, types and constants are declared only once, in the headers in ``native/include``.
:func:`declarations` converts these headers for cffi, and :func:`type_stub` for the type checker.

Our C code is compiled with many warnings enabled. ``WEFT_WERROR=1`` turns them into errors, which
is meant only for tests, because a user's compiler may be newer and warn about more. Code that is
not ours would trigger these warnings too. So ``PREAMBLE`` disables some of them in cffi's generated
file, and Python's headers are included as system headers.

The build does not use ``-march``, so the module runs on any CPU of the architecture. The C code
selects its SIMD implementations at run time.

Run as a script, this module builds the extension in ``native/``. With
``WEFT_SANITIZE=address,undefined`` it builds a separate copy in ``build/sanitize/weftnet/native``;
to use that copy, put ``build/sanitize`` first on ``PYTHONPATH``. With the argument ``types``, the
script only writes ``_datapath.pyi``.
"""

from __future__ import annotations

import keyword
import os
import re
import shlex
import subprocess
import sys
import sysconfig
from pathlib import Path

from cffi import FFI

ROOT = Path(__file__).resolve().parent.parent
NATIVE = ROOT / "native"
SANITIZE_DIR = ROOT / "build" / "sanitize"

#: The headers that declare what Python may call, ordered so that each type precedes its use.
HEADERS = tuple(
    f"weft_{name}.h"
    for name in (
        "native",
        "datapath",
        "crypto",
        "fast",
        "flows",
        "floods",
        "echoes",
        "conntrack",
        "workers",
    )
)
#: Declares the number of counters to cffi, which cannot parse the macros in weft_counters.h.
COUNTERS = "#define WN_C__COUNT ...\n"

WARNINGS = [
    "-Wall",
    "-Wextra",
    "-Wconversion",
    "-Wshadow",
    "-Wpointer-arith",
    "-Wstrict-prototypes",
]

#: libsodium and OpenSSL implement every cipher. Intel's IPsec-MB library has a faster AES-GCM with
#: wide SIMD instructions, and is linked too if it is installed when the module is built.
LIBRARIES = ["sodium", "crypto"]
IPSEC_MB_HEADER = "intel-ipsec-mb.h"

PREAMBLE = """
#pragma GCC diagnostic ignored "-Wconversion"
#pragma GCC diagnostic ignored "-Wsign-conversion"
#pragma GCC diagnostic ignored "-Wsign-compare"
#pragma GCC diagnostic ignored "-Wunused-parameter"
#pragma GCC diagnostic ignored "-Wshadow"
#include "weft_native.h"
"""


def flags(sanitize: str) -> tuple[list[str], list[str]]:
    """Return compiler and linker flags; ``sanitize`` is the value for ``-fsanitize``, or ""."""
    compile_flags = ["-std=gnu2x", "-fvisibility=hidden", "-fno-strict-aliasing", *WARNINGS]
    if os.environ.get("WEFT_WERROR") == "1":
        compile_flags.append("-Werror")
    for kind in ("include", "platinclude"):
        compile_flags += ["-isystem", sysconfig.get_path(kind)]
    link_flags: list[str] = []
    if sanitize:
        compile_flags += [
            "-O1",
            "-g",
            "-fno-omit-frame-pointer",
            f"-fsanitize={sanitize}",
            "-fno-sanitize-recover=all",
        ]
        link_flags.append(f"-fsanitize={sanitize}")
    else:
        compile_flags += ["-O3", "-g1"]
    return compile_flags, link_flags


def has_ipsec_mb() -> bool:
    """Return True if the compiler finds IPsec-MB, unless ``WEFT_IPSEC_MB=0`` excludes it."""
    if os.environ.get("WEFT_IPSEC_MB") == "0":
        return False
    compiler = shlex.split(os.environ.get("CC") or "cc")
    probe = f"#include <{IPSEC_MB_HEADER}>\n"
    found = subprocess.run(
        [*compiler, "-E", "-x", "c", "-"], input=probe, text=True, capture_output=True, check=False
    )
    return found.returncode == 0


def declarations() -> str:
    """Return the contents of the headers in the form that cffi reads.

    Comments and preprocessor lines are removed. The values of constants become ``...``, which makes
    cffi ask the compiler for them. Where an array argument has a named constant as its length, that
    length is removed too.
    """
    text = "".join((NATIVE / "include" / name).read_text(encoding="utf-8") for name in HEADERS)
    text = re.sub(r"/\*.*?\*/", "", text, flags=re.DOTALL)
    text = re.sub(r"^#define (WN_\w+) .*$", r"@define \1 ...", text, flags=re.MULTILINE)
    text = re.sub(r"^#.*\n", "", text, flags=re.MULTILINE).replace("@define", "#define")
    return COUNTERS + re.sub(r"\[WN_\w+\]", "[]", text)


def type_stub() -> str:
    """Return a stub file with the types of all constants and functions of the module.

    Pointers are ``Any``, because cffi's handles have no types of their own.
    """
    text = declarations()
    constants = re.findall(r"^#define (\w+)", text, re.MULTILINE)
    for members in re.findall(r"enum \{(.*?)\}", text, re.DOTALL):
        constants += re.findall(r"WN_\w+", members)
    lines = [
        '"""Types of the C module, made by native/build.py from native/include; do not edit."""',
        "from typing import Any, Final",
        "from cffi import FFI",
        "ffi: FFI",
        "class _Lib:",
        *(f"    {name}: Final[int]" for name in constants),
    ]
    for result, name, arguments in re.findall(r"^(\w.*?)(wn_\w+)\(([^)]*)\);", text, re.MULTILINE):
        types = ["self"]
        for argument in arguments.split(",") if arguments != "void" else []:
            word = re.findall(r"\w+", argument.partition("[")[0])[-1]
            kind = "Any" if re.search(r"[*[]", argument) else "int"
            types.append(f"{word}{'_' if keyword.iskeyword(word) else ''}: {kind}")
        returned = "Any" if "*" in result else "None" if result == "void " else "int"
        lines.append(f"    def {name}({', '.join(types)}, /) -> {returned}: ...")
    return "\n".join([*lines, "lib: _Lib", ""])


def make_builder(sanitize: str, root: Path = Path()) -> FFI:
    """Return the cffi builder of the module; ``sanitize`` is the value for ``-fsanitize``, or "".

    ``root`` is prepended to the paths of the C files. setuptools needs the default, relative paths.
    """
    builder = FFI()
    builder.cdef(declarations())
    compile_flags, link_flags = flags(sanitize)
    libraries = list(LIBRARIES)
    if has_ipsec_mb():
        libraries.append("IPSec_MB")
        compile_flags.append("-DWEFT_IPSEC_MB")
    found = sorted(
        path.relative_to(ROOT)
        for directory in ("include", "src")
        for path in (NATIVE / directory).rglob("*.[ch]")
    )
    builder.set_source(
        "weftnet.native._datapath",
        PREAMBLE,
        sources=[str(root / path) for path in found if path.suffix == ".c"],
        depends=[str(root / path) for path in found if path.suffix == ".h"],
        include_dirs=[str(root / "native" / directory) for directory in ("include", "src")],
        libraries=libraries,
        extra_compile_args=compile_flags,
        extra_link_args=link_flags,
    )
    return builder


def link_mirror() -> None:
    """Mirror the package in ``build/sanitize/weftnet`` by symlinks, except the compiled module."""
    package = SANITIZE_DIR / "weftnet"
    mirror = package / "native"
    mirror.mkdir(parents=True, exist_ok=True)
    for link in [*package.iterdir(), *mirror.iterdir()]:
        if link.is_symlink():
            link.unlink()
    for entry in (ROOT / "weftnet").iterdir():
        if entry.name not in (NATIVE.name, "__pycache__"):
            (package / entry.name).symlink_to(entry)
    for path in NATIVE.iterdir():
        if path.suffix in (".py", ".pyi"):
            (mirror / path.name).symlink_to(path)


def main() -> None:
    """Build the variant that ``WEFT_SANITIZE`` names; intermediate files stay in ``build``."""
    (NATIVE / "_datapath.pyi").write_text(type_stub(), encoding="utf-8")
    if sys.argv[1:] == ["types"]:
        return
    sanitize = os.environ.get("WEFT_SANITIZE", "")
    target = NATIVE
    if sanitize:
        link_mirror()
        target = SANITIZE_DIR / "weftnet" / "native"
    work = ROOT / "build" / ("native-sanitized" if sanitize else "native")
    work.mkdir(parents=True, exist_ok=True)
    built = Path(make_builder(sanitize, ROOT).compile(tmpdir=str(work), verbose=False))
    built.replace(target / built.name)
    # Remove the results of earlier builds for another ABI, since Python might import them instead.
    for stale in target.glob("_datapath*.so"):
        if stale.name != built.name:
            stale.unlink()


ffibuilder = make_builder(os.environ.get("WEFT_SANITIZE", ""))

if __name__ == "__main__":
    main()
