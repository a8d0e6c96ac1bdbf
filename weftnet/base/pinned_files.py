"""Pinning of installed files, so that a running node can still import them after an upgrade.

A node imports many modules only when it first needs them. An upgrade may have replaced or deleted
their files in the meantime. Each process therefore *pins* every file that it may still need: it
maps the file into memory without reading it. A mapping takes no descriptor and no resident memory,
and the kernel keeps a deleted file for as long as it is mapped. A later import reads the file at
its path if the inode is unchanged, and otherwise reads the mapping.

This works because installers replace a file by a new one. Pinning does not protect a file that is
overwritten in place.

Ref: docs/design/supervision.md#pinned-files.
"""

# This file uses os.path, because pathlib would take longer than the system calls themselves.
# ruff: noqa: PTH116, PTH118, PTH119, PTH120, PTH123, PTH207

from __future__ import annotations

import ctypes
import glob
import os
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from importlib.machinery import (
    EXTENSION_SUFFIXES,
    ExtensionFileLoader,
    ModuleSpec,
    PathFinder,
    SourceFileLoader,
)
from importlib.util import source_hash, spec_from_file_location
from types import ModuleType
from typing import Final, NamedTuple

#: The packages that each process may import after its start, besides the standard library.
#: tests/base/test_pinned_files.py compares these lists with the imports in the code.
SUPERVISOR: Final = ("anyio", "weftnet/base", "weftnet/api", "weftnet/linux")
ROUTER: Final = ("anyio", "uvloop", "pyroute2", "weftnet/base", "weftnet/capture", "weftnet/linux")
CONTROL: Final = (
    *("weftnet", "anyio", "msgspec", "uvloop", "pyroute2", "pytun"),
    *("dns", "idna", "yaml", "truststore"),
    *("starlette", "uvicorn", "httptools", "click", "h11", "httpcore2", "prometheus_client"),
    *("cffi", "_cffi_backend", "cryptography", "nacl", "OpenSSL", "typing_extensions"),
)
#: Directories from which a node imports nothing.
_UNUSED: Final = frozenset(
    {"__pycache__", "site-packages", "dist-packages", "lab", "test", "venv", "curses"}
    | {"distutils", "ensurepip", "idlelib", "lib2to3", "pydoc_data", "tkinter", "turtledemo"}
)
_SUFFIXES: Final = ("/__init__.py", *EXTENSION_SUFFIXES, ".py")
_PROT_READ: Final = 1
_MAP_PRIVATE: Final = 2
_MAP_FAILED: Final = ctypes.c_void_p(-1).value
_MFD_CLOEXEC: Final = 1

_libc: Final = ctypes.CDLL(None, use_errno=True)
_libc.mmap.restype = ctypes.c_void_p
_libc.mmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t, *[ctypes.c_int] * 3, ctypes.c_long)


class _Pin(NamedTuple):
    inode: int
    address: int
    size: int


_pins: Final[dict[str, _Pin]] = {}
#: The paths of the pinned shared libraries that may not be loaded yet, by file name.
_libraries: Final[dict[str, str]] = {}
#: If one of these files has been replaced, Python or Weftnet has been upgraded. They are always
#: pinned, so that a new file cannot get the same inode.
_UPGRADE_MARKERS: Final = (os.__file__, __file__)


def pin(packages: Iterable[str]) -> None:
    """Pin the standard library and these packages, except for modules that are loaded already."""
    # Compare the exact type: a cffi library claims to be a module, and vars() would make it build
    # all its functions.
    loaded = {
        vars(each).get("__file__") for each in sys.modules.values() if type(each) is ModuleType
    }
    for path in ({*_files_of(packages)} - loaded).union(_UPGRADE_MARKERS):
        _pin(path)
    sys.meta_path.insert(sys.meta_path.index(PathFinder), _Finder)


def read(path: str) -> bytes:
    """Return a file of the installation as it was when it was pinned. Raises OSError."""
    pinned = _pins.get(path)
    try:
        with open(path, "rb") as file:
            if pinned is None or os.fstat(file.fileno()).st_ino == pinned.inode:
                return file.read()
    except OSError:
        if pinned is None:
            raise
    return ctypes.string_at(pinned.address, pinned.size)


def _files_of(packages: Iterable[str]) -> Iterator[str]:
    standard = os.path.dirname(os.__file__)
    yield from _walk(standard)
    patterns = set()
    for each in sys.path:
        if os.path.basename(each) == "lib-dynload" and os.path.dirname(each) != standard:
            yield from _walk(each)
    if os.path.exists(f"{sys.prefix}/pyvenv.cfg"):  # noqa: PTH110
        patterns.add(f"{glob.escape(sys.prefix)}/lib/*.so*")  # libraries of a bundled Python
    for package in packages:
        name, _, part = package.partition("/")
        module = sys.modules.get(name)
        spec = PathFinder.find_spec(name) if module is None else module.__spec__
        if spec is None or spec.origin is None:
            continue
        if not spec.submodule_search_locations:
            yield spec.origin
            continue
        directory = os.path.dirname(spec.origin)
        yield from _walk(_followed(os.path.join(directory, part)) if part else directory)
        patterns.add(f"{glob.escape(os.path.dirname(directory))}/*.libs/*")  # libraries of wheels
    for pattern in patterns:
        for path in glob.glob(pattern):
            _libraries[os.path.basename(path)] = path
            yield path


def _walk(directory: str) -> list[str]:
    found = []
    with suppress(OSError), os.scandir(directory) as entries:
        is_data = directory.endswith("/assets")
        for entry in entries:
            if is_data or entry.name.endswith((".py", ".so")):
                found.append(entry.path)
            elif entry.name not in _UNUSED and entry.is_dir():
                found += _walk(_followed(entry.path))
    return found


def _followed(directory: str) -> str:
    """Return the path by which a package is imported: in a checkout, the target of its link."""
    return os.path.realpath(directory) if os.path.islink(directory) else directory  # noqa: PTH114


def _pin(path: str) -> None:
    """Map a file into memory if possible."""
    try:
        fd = os.open(path, os.O_RDONLY)
    except OSError:
        return
    status = os.fstat(fd)
    address = _libc.mmap(None, status.st_size or 1, _PROT_READ, _MAP_PRIVATE, fd, 0)
    os.close(fd)
    if address != _MAP_FAILED:
        _pins[path] = _Pin(status.st_ino, address, status.st_size)


def _is_replaced(path: str) -> bool:
    try:
        return path in _pins and os.stat(path).st_ino != _pins[path].inode
    except OSError:
        return True


class _Finder:
    """An import finder for the pinned files. After an upgrade, it refuses all other modules."""

    @staticmethod
    def find_spec(
        name: str, path: Sequence[str] | None, _target: object = None, /
    ) -> ModuleSpec | None:
        tail = name.rpartition(".")[2]
        for directory in sys.path if path is None else path:
            for suffix in _SUFFIXES:
                if (file := f"{directory}/{tail}{suffix}") not in _pins:
                    continue
                if suffix.endswith(".py"):
                    return spec_from_file_location(name, file, loader=_Loader(name, file))
                file = _restored(file) if _is_replaced(file) else file
                return spec_from_file_location(name, file, loader=ExtensionFileLoader(name, file))
        if any(map(_is_replaced, _UPGRADE_MARKERS)):
            raise ModuleNotFoundError(
                f"No module named {name!r} in the release that runs; restart the node", name=name
            )
        return None


class _Loader(SourceFileLoader):
    """A loader for a pinned source file. It ignores bytecode that was made from other source."""

    def path_stats(self, path: str) -> Mapping[str, float]:
        if _is_replaced(path):  # The error makes Python neither read nor write cached bytecode.
            raise FileNotFoundError(path)
        return super().path_stats(path)

    def get_data(self, path: str) -> bytes:
        data = read(path)
        # Python does not compare an unchecked hash-based .pyc file with its source (PEP 552). An
        # installer may replace the .pyc file before the source, so compare the hash here.
        is_unchecked = path.endswith(".pyc") and data[4:5] == b"\1"
        if is_unchecked and data[8:16] != source_hash(read(self.path)):
            raise FileNotFoundError(path)
        return data


def _restored(path: str) -> str:
    """Copy a pinned shared object to a memfd, and return the path of the copy.

    The pinned libraries that the object needs are loaded first.
    """
    content = read(path)
    for name in [name for name in _libraries if os.fsencode(name) + b"\0" in content]:
        if (library := _libraries.pop(name, path)) != path:
            try:
                ctypes.CDLL(name, os.RTLD_NOLOAD)
            except OSError:
                ctypes.CDLL(_restored(library))
    # The descriptor stays open. The dynamic linker identifies an object by its path, so the number
    # in that path must not be reused.
    if (fd := _libc.memfd_create(os.fsencode(os.path.basename(path)), _MFD_CLOEXEC)) < 0:
        raise ImportError(f"cannot restore {path}: {os.strerror(ctypes.get_errno())}")
    with open(fd, "wb", closefd=False) as file:
        file.write(content)
    return f"/proc/self/fd/{fd}"
