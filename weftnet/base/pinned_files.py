"""The files of the installation, pinned so that a running process outlives their replacement.

A node imports much at its first use, and an upgrade may have replaced or deleted the files by then.
So each process maps every file that it may still need, without reading it. A mapping takes no
descriptor and no resident memory, and the kernel keeps a deleted file for as long as it is mapped.
Later imports read the file at its path while that is the same file, and the mapping otherwise.

Installers replace a file by a new one. A file that is overwritten in place is not protected.

Source of truth: docs/design/supervision.md#pinned-files.
"""

# os.path, because pathlib would take longer than the system calls
# ruff: noqa: PTH116, PTH118, PTH119, PTH120, PTH123, PTH207

from __future__ import annotations

import ctypes
import glob
import os
import sys
import time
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

#: What each process may import after its start, besides the standard library.
#: tests/base/test_pinned_files.py compares these with the imports in the code.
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
#: An installer is taken to be at work for this long after it has changed a file.
_SETTLE_S: Final = 1.0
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
#: Their replacement shows that Python or Weftnet was upgraded.
_WITNESSES: Final = (os.__file__, __file__)


class Start:
    """The start of a process, noted before it imports the program or changes its environment."""

    #: None in a process that is no part of a node, such as a test that runs a command.
    noted: Start | None = None

    def __init__(self) -> None:
        self.time_s = time.time()
        self.environ = dict(os.environ)
        Start.noted = self


def pin(packages: Iterable[str]) -> None:
    """Pin the standard library and these packages, except for modules that are loaded already.

    If an installer was at work during the :class:`Start`, the loaded modules may be of two
    releases. The process then executes itself again, so call this before it does anything else.
    """
    if (start := Start.noted) is None:
        return
    Start.noted = None
    # A library of cffi passes for a module, and would make all its functions for vars().
    loaded = {
        vars(each).get("__file__") for each in sys.modules.values() if type(each) is ModuleType
    }
    paths = {*_files_of(packages)} - loaded
    changes_s = [_pin(path) for path in paths.union(_WITNESSES)]
    now_s = time.time()
    if any(start.time_s - _SETTLE_S < each <= now_s for each in changes_s):
        time.sleep(_SETTLE_S)
        os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], start.environ)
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
        patterns.add(f"{glob.escape(sys.prefix)}/lib/*.so*")  # those of a bundled Python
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
        patterns.add(f"{glob.escape(os.path.dirname(directory))}/*.libs/*")  # those of wheels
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
    """Return the path by which a package is imported, which in a checkout is not its link."""
    return os.path.realpath(directory) if os.path.islink(directory) else directory  # noqa: PTH114


def _pin(path: str) -> float:
    """Map a file, if that is possible; return the time of its last change."""
    try:
        fd = os.open(path, os.O_RDONLY)
    except OSError:
        return 0.0
    status = os.fstat(fd)
    address = _libc.mmap(None, status.st_size or 1, _PROT_READ, _MAP_PRIVATE, fd, 0)
    os.close(fd)
    if address != _MAP_FAILED:
        _pins[path] = _Pin(status.st_ino, address, status.st_size)
    return status.st_ctime


def _is_replaced(path: str) -> bool:
    try:
        return path in _pins and os.stat(path).st_ino != _pins[path].inode
    except OSError:
        return True


class _Finder:
    """Finds modules among the pinned files, and after an upgrade nowhere else."""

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
        if any(map(_is_replaced, _WITNESSES)):
            raise ModuleNotFoundError(
                f"No module named {name!r} in the release that runs; restart the node", name=name
            )
        return None


class _Loader(SourceFileLoader):
    """Loads a pinned source file, and uses cached bytecode only if that was made from it."""

    def path_stats(self, path: str) -> Mapping[str, float]:
        if _is_replaced(path):  # the cache is then neither read nor written
            raise FileNotFoundError(path)
        return super().path_stats(path)

    def get_data(self, path: str) -> bytes:
        data = read(path)
        # Ref: PEP 552. Python trusts an unchecked hash, though an installer may replace it first.
        is_unchecked = path.endswith(".pyc") and data[4:5] == b"\1"
        if is_unchecked and data[8:16] != source_hash(read(self.path)):
            raise FileNotFoundError(path)
        return data


def _restored(path: str) -> str:
    """Copy a pinned shared object into memory, and load its libraries; return the copy's path."""
    content = read(path)
    for name in [name for name in _libraries if os.fsencode(name) + b"\0" in content]:
        if (library := _libraries.pop(name, path)) != path:
            try:
                ctypes.CDLL(name, os.RTLD_NOLOAD)
            except OSError:
                ctypes.CDLL(_restored(library))
    # The descriptor stays open, since the dynamic linker knows an object by its path.
    if (fd := _libc.memfd_create(os.fsencode(os.path.basename(path)), _MFD_CLOEXEC)) < 0:
        raise ImportError(f"cannot restore {path}: {os.strerror(ctypes.get_errno())}")
    with open(fd, "wb", closefd=False) as file:
        file.write(content)
    return f"/proc/self/fd/{fd}"
