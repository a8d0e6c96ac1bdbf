"""Tests that the C code builds and runs with musl, the C library of Alpine.

Debian has no Python, libsodium or OpenSSL for musl. So the Python module and the ciphers are
compiled and linked, but not run. The programs that run here call nothing in these libraries.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

from tests.delivery.support import run
from tests.tree import ROOT
from weftnet.native.build import LIBRARIES, WARNINGS

pytestmark = [pytest.mark.timeout(600), pytest.mark.xdist_group("musl")]

NATIVE = ROOT / "native"
FUZZ = ROOT / "tests" / "fuzz" / "native"


@pytest.fixture(scope="module")
def built(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a directory with the objects of native/src, and headers for musl-gcc."""
    directory = tmp_path_factory.mktemp("musl")
    system = Path("/usr/include")
    of_cpu = system / run("gcc", "-print-multiarch").strip()
    (directory / "openssl").mkdir()
    for header in (*system.glob("openssl/*"), *of_cpu.glob("openssl/*")):
        (directory / "openssl" / header.name).symlink_to(header)
    for name in ("asm-generic", "linux", "sodium", "sodium.h"):
        (directory / name).symlink_to(system / name)
    (directory / "asm").symlink_to(of_cpu / "asm")
    # musl's own CMSG_NXTHDR converts a sign
    strict = (*WARNINGS, "-Werror", "-Wno-sign-conversion")
    compile_in(directory, *strict, "-fPIC", "-fstack-usage", "-c", *NATIVE.glob("src/**/*.c"))
    return directory


def compile_in(directory: Path, *arguments: str | Path) -> None:
    includes = [f"-I{path}" for path in (NATIVE / "include", NATIVE / "src", FUZZ)]
    flags = ("-std=gnu2x", "-O1", "-isystem", directory, *includes)
    run("musl-gcc", *flags, *arguments, cwd=directory)


def program(built: Path, name: str, *arguments: str | Path) -> Path:
    """Link a program with our objects, and without the libraries of the ciphers."""
    flags = ("-static", "-Wl,--unresolved-symbols=ignore-all")
    compile_in(built, *arguments, *built.glob("*.o"), *flags, "-o", name)
    return built / name


def test_the_library_needs_nothing_that_musl_lacks(built: Path) -> None:
    libraries = [run("gcc", f"-print-file-name=lib{name}.so").strip() for name in LIBRARIES]
    inputs = (*built.glob("*.o"), *libraries)
    compile_in(built, "-shared", "-Wl,--no-undefined", *inputs, "-o", "library.so")
    assert "GLIBC" not in run("readelf", "--dyn-syms", "--wide", built / "library.so")


def test_the_rwlock_prefers_its_writer_and_threads_have_stack_enough(built: Path) -> None:
    threads = program(built, "threads", Path(__file__).with_name("musl.c"), "-Wl,--wrap=epoll_wait")
    frames = [line for file in built.glob("*.su") for line in file.read_text().splitlines()]
    # nothing is recursive, so no chain of calls takes more than all functions together
    assert int(run(threads)) > sum(int(line.split("\t")[1]) for line in frames)


@pytest.mark.parametrize(
    "target", ["checksum", "decap", "encap", "fragment", "frame", "icmp", "sleeve"]
)
def test_the_fuzz_seeds_pass(built: Path, target: str) -> None:
    sources = (FUZZ / f"{target}.c", FUZZ / "replay.c")
    seeds = sorted((FUZZ / "corpus" / target).iterdir())
    assert seeds
    run(program(built, target, "-DWITHOUT_CIPHERS", *sources), *seeds)


def test_the_cni_plugin(tmp_path: Path) -> None:
    plugin = tmp_path / "weave-net"
    run(sys.executable, ROOT / "cni/stub/build.py", plugin, CC="musl-gcc")
    answer = json.loads(run(plugin, stdin="{}", CNI_COMMAND="VERSION"))
    assert "1.1.0" in answer["supportedVersions"]
