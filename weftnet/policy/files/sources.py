"""Finds and opens the manifests that ``--file`` names, in the same way as ``kubectl apply -f``.

A file that is named explicitly is always read, whatever its suffix. In a directory, the files that
end in ``.json``, ``.yaml`` or ``.yml`` are read in the order of their names.
"""

from __future__ import annotations

import glob
import os
import re
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from http.client import HTTPException, InvalidURL
from itertools import islice
from pathlib import Path
from typing import BinaryIO, Final, cast
from urllib.parse import urlsplit

from weftnet.base.errors import ConfigError
from weftnet.policy.files.json_reader import CHUNK_LEN
from weftnet.policy.files.kinds import KUSTOMIZATION
from weftnet.policy.files.manifests import ManifestReader
from weftnet.policy.files.records import Manifests

STDIN: Final = "-"
FILE_LEN_MAX: Final = 4 << 30
_SUFFIXES: Final = (".json", ".yaml", ".yml")
_SCHEMES: Final = ("http://", "https://")
_TIMEOUT_S: Final = 30
#: Maximum number of files that are checked to find out whether a subdirectory has manifests.
_PEEK_MAX: Final = 1000
_SUBDIRECTORY: Final = "the manifests of this subdirectory are left out; --recursive reads them"


def load_manifests(
    paths: Sequence[str],
    *,
    recursive: bool = False,
    namespace: str = "",
    base: Manifests | None = None,
) -> Manifests:
    """Read files, directories, URLs and standard input, and return ``base`` with their objects.

    ``namespace`` is the default for objects without a namespace. ``base`` itself is not changed.

    Raises:
        ConfigError: a file, or an object in it, cannot be read.
    """
    reader = ManifestReader(namespace, base)
    for given in paths:
        if given == STDIN:
            _read(reader, "standard input", lambda: nullcontext(sys.stdin.buffer))
        elif given.startswith(_SCHEMES):
            _read(reader, _without_secrets(given), partial(_download, given))
        else:
            try:
                files = [
                    manifest
                    for path in _expand(given)
                    for manifest in _files(path, reader, recursive=recursive)
                ]
            except OSError as err:
                raise _unreadable(err.filename or given, err) from err
            for file in files:
                _read(reader, str(file), partial(_open, file))
    return reader.result()


def is_manifest_path(word: str) -> bool:
    """Return whether a positional argument is a manifest rather than a pod or a port.

    The shell expands ``-f app/*`` to several paths, of which only the first belongs to ``-f``. An
    argument counts as a path if it is an existing file with a manifest's suffix, or a directory
    written with a trailing slash. ``shop/db`` is a pod, even if there is such a directory.
    """
    path = Path(word)
    try:
        return path.is_dir() if word.endswith("/") else word.endswith(_SUFFIXES) and path.is_file()
    except OSError:
        return False


def _expand(given: str) -> list[Path]:
    """Return the paths that one argument stands for: itself, a list with commas, or a pattern."""
    if not given:
        raise ConfigError("--file: the name is empty")
    if os.path.lexists(given):
        return [Path(given)]
    if "," in given:
        return [path for part in given.split(",") for path in _expand(part)]
    return [Path(each) for each in sorted(glob.glob(given)) or [given]]  # noqa: PTH207 - absolute


def _files(path: Path, reader: ManifestReader, *, recursive: bool) -> list[Path]:
    """Return a file, or the manifests in a directory. Add a note for any that are left out."""
    if not path.is_dir():
        return [path]
    found = []
    for each in _walk(path, recursive=recursive):
        if each.is_dir():
            if _has_manifests(each):
                reader.note(_SUBDIRECTORY, partial(ConfigError, f"{each}: {_SUBDIRECTORY}"))
        elif each.stem == "kustomization":  # recognised by its name, since it need not have a kind
            reader.note(KUSTOMIZATION, partial(ConfigError, f"{each}: {KUSTOMIZATION}"))
        else:
            found.append(each)
    if not found:
        remedy = "" if recursive else "; --recursive reads its subdirectories"
        raise ConfigError(f"--file: {path}: it has no manifest ({', '.join(_SUFFIXES)}){remedy}")
    return found


def _walk(directory: Path, *, recursive: bool) -> Iterator[Path]:
    """Yield the manifests of a directory, and the subdirectories that are not entered."""
    for each in sorted(directory.iterdir()):
        if not each.is_dir():
            if each.name.endswith(_SUFFIXES):
                yield each
        elif not recursive:
            yield each
        elif not each.is_symlink():
            yield from _walk(each, recursive=True)


def _has_manifests(directory: Path) -> bool:
    files = (name for _, _, names in os.walk(directory) for name in names)
    return not directory.name.startswith(".") and any(
        name.endswith(_SUFFIXES) for name in islice(files, _PEEK_MAX)
    )


def _read(
    reader: ManifestReader, name: str, opener: Callable[[], AbstractContextManager[BinaryIO]]
) -> None:
    try:
        with opener() as file:
            reader.read(name, _chunks(name, file))
    except (OSError, HTTPException) as err:
        raise _unreadable(name, err) from err


def _chunks(name: str, file: BinaryIO) -> Iterator[bytes]:
    length = 0
    while chunk := file.read(CHUNK_LEN):
        length += len(chunk)
        _check_length(name, length)
        yield chunk
    # Check for missing bytes: read(n), unlike read(), does not raise if an HTTP response
    # ends early.
    if getattr(file, "length", None):
        raise ConfigError(f"--file: {name}: the response is incomplete")


def _open(path: Path) -> BinaryIO:
    _check_length(str(path), path.stat().st_size)
    return path.open("rb")


def _download(url: str) -> BinaryIO:
    from urllib.error import HTTPError
    from urllib.request import urlopen

    from weftnet.base.tls import client_context

    try:
        if urlsplit(url).username is not None:
            raise ConfigError("--file: a URL with a user name is not supported; pipe it from curl")
        return cast("BinaryIO", urlopen(url, timeout=_TIMEOUT_S, context=client_context()))
    except HTTPError as err:
        err.close()
        raise
    except (ValueError, InvalidURL) as err:
        raise ConfigError(f"--file: {_without_secrets(url)}: it is not a valid URL") from err


def _without_secrets(url: str) -> str:
    return re.sub(r"(?<=//)[^/]*@|\?.*", "", url)


def _check_length(name: str, length: int) -> None:
    if length > FILE_LEN_MAX:
        raise ConfigError(f"{name}: it is too large; a file may have {FILE_LEN_MAX >> 30} GiB")


def _unreadable(name: str, err: Exception) -> ConfigError:
    reason = getattr(err, "strerror", None) or str(getattr(err, "reason", err))
    return ConfigError(f"--file: {name}: {reason.lower()}")
