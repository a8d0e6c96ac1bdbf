"""This module stores DELs on disk until they succeed. Such a DEL is a *pending release*.

A DEL gets here in two ways. The stub (the executable that the runtime calls) stores it if the
node's control process does not respond. The control process stores it if the DEL has failed.

Each container and interface has one file, named
``<container id>@<interface>.<hash of plugin and network>``. A file whose name begins with a dot is
still being written.

Ref: docs/protocol/cni.md#pending-releases.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from weftnet.base.errors import RemoteProtocolError
from weftnet.base.files import replace_file
from weftnet.base.log import kv
from weftnet.base.threads import run_in_thread
from weftnet.cni.request import REQUEST_LEN_MAX, CniRequest, decode_request, encode_request

log = logging.getLogger(__name__)

_FNV_OFFSET: Final = 0xCBF29CE484222325
_FNV_PRIME: Final = 0x100000001B3


class PendingRelease(msgspec.Struct, frozen=True):
    """A pending release: the file, and the request for DEL that it holds."""

    path: Path
    request: CniRequest


def file_name(request: CniRequest) -> str:
    """Return the name of a request's file; the stub uses the same name."""
    try:
        config = msgspec.json.decode(request.config)
    except msgspec.DecodeError:
        config = None
    network = config.get("name") if isinstance(config, dict) else None
    words = [request.personality, network if isinstance(network, str) else ""]
    digest = _FNV_OFFSET
    for byte in b"".join(word.encode() + b"\0" for word in words):
        digest = (digest ^ byte) * _FNV_PRIME % 2**64
    variables = request.variables
    return f"{variables['CNI_CONTAINERID']}@{variables['CNI_IFNAME']}.{digest:016x}"


def store_as_del(directory: Path, request: CniRequest, **more: str) -> str:
    """Store in ``directory`` the DEL that would undo the ADD ``request``; return the file's name.

    ``more`` are additional variables.

    Raises:
        OSError: the file cannot be written.
    """
    name = file_name(request)
    fresh = directory / f".{name}"
    undo = replace(request, variables={**request.variables, "CNI_COMMAND": "DEL", **more})
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    fresh.write_bytes(encode_request(undo))
    fresh.replace(directory / name)
    return name


class PendingReleases:
    """The directory of pending releases. Files with other content are ignored, and not deleted."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    async def entries(self) -> list[PendingRelease]:
        """Return all pending releases, oldest first."""
        return await run_in_thread(self._read, self._names())

    async def of_container(self, container_id: str) -> list[PendingRelease]:
        """Return the pending releases of a container, without reading other containers' files."""
        names = [name for name in self._names() if name.partition("@")[0] == container_id]
        return await run_in_thread(self._read, names) if names else []

    def _names(self) -> list[str]:
        try:
            # the directory is almost always empty, so listing it is quicker than a thread switch
            return [name for name in os.listdir(self.directory) if not name.startswith(".")]  # noqa: PTH208
        except FileNotFoundError, NotADirectoryError:
            return []

    def _read(self, names: Iterable[str]) -> list[PendingRelease]:
        found: list[tuple[float, PendingRelease]] = []
        for name in names:
            path = self.directory / name
            try:
                with path.open("rb") as file:
                    body = file.read(REQUEST_LEN_MAX + 1)
                found.append((path.stat().st_mtime, PendingRelease(path, decode_request(body))))
            except FileNotFoundError:
                continue
            except (OSError, RemoteProtocolError) as err:
                log.error(
                    "file ignored, it does not hold a pending release", extra=kv(file=name, err=err)
                )
        return [entry for _, entry in sorted(found, key=lambda pair: pair[0])]

    async def write(self, request: CniRequest) -> None:
        """Write a release to disk, with fsync.

        Raises:
            OSError: the release could not be written.
        """
        await run_in_thread(self._write, file_name(request), encode_request(request))

    def _write(self, name: str, body: bytes) -> None:
        self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        replace_file(self.directory / name, body, writer="control")

    async def done(self, entry: PendingRelease) -> None:
        """Remove a completed release; without fsync, since repeating it does no harm."""
        await run_in_thread(lambda: entry.path.unlink(missing_ok=True))
