"""Compile the BPF programs in native/bpf into C headers, so that a build needs no clang.

A header, native/src/fast_path/NAME_bpf.h, holds each program's instructions and the positions of
the instructions that load a map. Nothing else needs relocation. Run this tool after every change of
a BPF source file; a test checks that the headers match the sources. The tool reads only the
little-endian ELF objects that clang writes.

Ref: elf(5), Documentation/bpf/llvm_reloc.rst.
"""

from __future__ import annotations

import hashlib
import shutil
import struct
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Final

NATIVE: Final = Path(__file__).resolve().parent.parent / "native"
SOURCES: Final = NATIVE / "bpf"
HEADERS: Final = NATIVE / "src" / "fast_path"
_SUFFIX: Final = ".bpf.c"
_PREFIX: Final = "tc_"
#: The programs sum headers word by word, whatever the types of their fields.
_CODE_FLAGS: Final = ("-O2", "-target", "bpf", "-mcpu=v2", "-fno-strict-aliasing")
_FLAGS: Final = (*_CODE_FLAGS, "-Wall", "-Wextra", "-Werror")
_RELOCATIONS: Final = 9  # SHT_REL
_SYMBOLS: Final = 2  # SHT_SYMTAB
_PER_LINE: Final = 5


@dataclass(slots=True, frozen=True)
class Section:
    """One section of an ELF object."""

    name: str
    kind: int
    link: int
    info: int
    data: bytes


@dataclass(slots=True, frozen=True)
class Program:
    """The instructions of a program. ``maps`` are pairs of instruction index and map name."""

    code: tuple[int, ...]
    maps: tuple[tuple[int, str], ...]


def compiler() -> str:
    """Return the major version of clang."""
    done = subprocess.run(["clang", "--version"], capture_output=True, text=True, check=True)
    words = done.stdout.split()
    return words[words.index("version") + 1].partition(".")[0]


def compile_object(source: Path) -> bytes:
    """Compile a source and return the ELF object."""
    triplet = subprocess.run(
        ["clang", "-print-multiarch"], capture_output=True, text=True, check=False
    ).stdout.strip()
    include = f"/usr/include/{triplet or 'x86_64-linux-gnu'}"
    with tempfile.TemporaryDirectory() as directory:
        out = Path(directory, "fast.o")
        subprocess.run(
            ["clang", *_FLAGS, f"-I{include}", "-c", str(source), "-o", str(out)], check=True
        )
        return out.read_bytes()


def sections(elf: bytes) -> list[Section]:
    """Return all sections of an ELF object, in the order of their numbers."""
    offset = struct.unpack_from("<Q", elf, 40)[0]
    size, count, names_at = struct.unpack_from("<HHH", elf, 58)
    raw = [struct.unpack_from("<IIQQQQIIQQ", elf, offset + size * i) for i in range(count)]
    names = elf[raw[names_at][4] :]
    return [
        Section(_text(names, each[0]), each[1], each[6], each[7], elf[each[4] : each[4] + each[5]])
        for each in raw
    ]


def programs(elf: bytes) -> dict[str, Program]:
    """Return all programs of an ELF object by name."""
    found = sections(elf)
    table = next(each for each in found if each.kind == _SYMBOLS)
    names = found[table.link].data
    out = {}
    for number, section in enumerate(found):
        if not section.name.startswith(_PREFIX):
            continue
        maps = []
        for each in found:
            if each.kind != _RELOCATIONS or each.info != number:
                continue
            for at, info in struct.iter_unpack("<QQ", each.data):
                symbol = struct.unpack_from("<I", table.data, (info >> 32) * 24)[0]
                maps.append((at // 8, _text(names, symbol)))
        code = tuple(word for (word,) in struct.iter_unpack("<Q", section.data))
        out[section.name.removeprefix(_PREFIX)] = Program(code, tuple(maps))
    return out


def header(source: Path, version: str) -> str:
    """Return the header with the programs of a source as C."""
    stem = source.name.removesuffix(_SUFFIX)
    made = f"made from native/bpf/{source.name} by tools/make_bpf.py with clang {version}"
    included = sorted((*SOURCES.glob("*.h"), *HEADERS.glob("*_maps.h")))
    digest = hashlib.sha256(b"".join(each.read_bytes() for each in (source, *included))).hexdigest()
    lines = [
        f"/* {stem}_bpf.h - {made}; do not edit. */",
        f"/* SHA-256 of the source: {digest} */",
        f"#ifndef WN_{stem.upper()}_BPF_H",
        f"#define WN_{stem.upper()}_BPF_H",
        "",
        '#include "fast_load.h"',
    ]
    for name, program in programs(compile_object(source)).items():
        words = [f"0x{word:016x}u" for word in program.code]
        lines += ["", f"static const uint64_t {name}_code[] = {{"]
        lines += [
            f"    {', '.join(words[at : at + _PER_LINE])},"
            for at in range(0, len(words), _PER_LINE)
        ]
        lines += ["};", f"static const wn_bpf_use {name}_maps[] = {{"]
        lines += [f"    {{{at}, WN_MAP_{symbol.upper()}}}," for at, symbol in program.maps]
        lines += ["};"]
    return "\n".join([*lines, "", "#endif", ""])


def _text(data: bytes, at: int) -> str:
    return data[at : data.index(b"\0", at)].decode("ascii")


def main(argv: list[str]) -> int:
    """Write the headers, to the directory in ``argv`` if there is one; return the exit code."""
    if shutil.which("clang") is None:
        sys.stderr.write("make_bpf: clang is missing; install it (Debian: apt-get install clang)\n")
        return 1
    for source in SOURCES.glob(f"*{_SUFFIX}"):
        out = Path(argv[0] if argv else HEADERS, source.name.replace(_SUFFIX, "_bpf.h"))
        out.write_text(header(source, compiler()), encoding="utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
