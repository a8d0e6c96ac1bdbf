"""Gives access to the host's files and processes, even if the node runs in a container.

The paths that a container runtime or an operator gives to the node are paths of the host. Outside a
container they need no translation. A node in a container has the host's root directory mounted
somewhere. It also has the host's /proc mounted, because its own /proc shows only its own processes.
:class:`HostFiles` looks up a path below ``/proc`` in the host's /proc, and any other path in the
host's root. It follows symbolic links as the host would.

Files of the network namespace, such as ``/proc/sys/net`` and ``/sys/class/net``, need no
translation: the node runs in the host's network namespace, so its own files show the host's state.

A network namespace is mounted on an empty file, and that mount may not propagate to this process.
iproute2 7 makes ``/run/netns`` a peer group of its own, which reaches no older mount namespace,
such as that of the node's unit or container. dockerd may have a mount namespace of its own, as in
Ubuntu's snap. The network namespace is then opened through the root directory of process 1 or of
dockerd. A pod sees neither process, and uses a descriptor of the directory from the CNI stub.

Ref: docs/reference/commands.md#weft-launch (``--proc-path``, ``--host-root``),
docs/protocol/attachments.md#paths-of-namespaces, docs/protocol/docker.md#dockers-mount-namespace.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, Self

import msgspec

from weftnet.base.errors import ConfigError, PlatformError
from weftnet.linux.errors import NetnsError, NetnsGoneError
from weftnet.linux.netns import Netns, is_namespace
from weftnet.options.common import PROC

#: The limit of symbolic links in one path, as in the kernel.
_LINKS_MAX: Final = 40
#: The form of Docker's ``SandboxKey``, below any ``--exec-root``.
_SANDBOX_KEY: Final = re.compile("/.*/netns/[0-9a-f]{12}")
#: dockerd's PID file: the default path, and the snap's. The file is used instead of the API because
#: the API is not yet available while a starting dockerd restarts its containers.
_DOCKER_PID_FILES: Final = ("/var/run/docker.pid", "/run/snap.docker/docker.pid")
_PID_LEN_MAX: Final = 16


class HostFiles(msgspec.Struct, frozen=True):
    """The locations of the host's files.

    ``root`` is the directory where the host's root is mounted, "" if it is this process's own root.
    ``proc`` is the directory where the host's /proc is mounted. ``lent`` has the descriptors of
    :meth:`borrow_directory`, by the path of the directory.
    """

    root: str = ""
    proc: str = PROC
    lent: dict[Path, int] = {}

    @classmethod
    def of(cls, root: str, proc: str) -> Self:
        """Check the options ``--host-root`` and ``--proc-path`` and return the locations.

        Raises:
            ConfigError: one of them is not a directory, or ``proc`` is not a /proc.
        """
        root, proc = root.rstrip("/"), proc.rstrip("/")
        if root and not (root.startswith("/") and Path(root).is_dir()):
            raise ConfigError(
                f'--host-root: "{root}" is not a directory; give the absolute path where the '
                'host\'s root is mounted, or "" outside of containers'
            )
        if not (proc.startswith("/") and Path(proc, "self").is_symlink()):
            raise ConfigError(
                f'--proc-path: "{proc}" is not a /proc; give the absolute path where that of the '
                "host is mounted"
            )
        return cls(root, proc)

    def path(self, path: str) -> str:
        """Translate an absolute path of the host; return a relative path unchanged.

        Symbolic links are resolved here, since an absolute one, such as ``/var/run``, would lead
        out of ``root``. The path need not exist.

        Raises:
            ConfigError: the path has more than 40 symbolic links, as a loop of links does.
        """
        if not path.startswith("/") or (not self.root and self.proc == PROC):
            return path
        resolved: list[str] = []
        remaining = path.split("/")[::-1]
        links = 0
        while remaining:
            part = remaining.pop()
            if part in ("", "."):
                continue
            if part == "..":
                resolved[-1:] = []
                continue
            resolved.append(part)
            if resolved == ["proc"]:  # the kernel itself resolves links in /proc
                return "/".join([self.proc, *remaining[::-1]])
            target = _target("/".join([self.root, *resolved]))
            if target is not None:
                links += 1
                if links > _LINKS_MAX:
                    raise ConfigError(f"{path}: too many symbolic links")
                resolved = [] if target.startswith("/") else resolved[:-1]
                remaining += target.split("/")[::-1]
        return "/".join([self.root, *resolved]) or "/"

    def netns_path(self, path: str) -> str:
        """Translate as :meth:`path`, but through process 1 if only that sees a namespace there."""
        here = self.path(path)
        if is_namespace(here) is False:
            of_init = HostFiles(f"{self.proc}/1/root", self.proc).path(path)
            return of_init if is_namespace(of_init) else here
        return here

    def borrow_directory(self, netns: str, directory_fd: int) -> None:
        """Keep a descriptor of a namespace's directory, if this process lacks the mounts there.

        A lookup from that descriptor follows the mounts of the process that has opened it. Unlike a
        descriptor of the namespace, it does not keep an ended container's interfaces alive.
        """
        with suppress(ConfigError, OSError):
            if is_namespace(self.netns_path(netns)) is False:
                if (kept := self.lent.get(directory := Path(netns).parent)) is None:
                    self.lent[directory] = os.dup(directory_fd)
                else:  # Keep the number valid, because another thread may be using it.
                    os.dup2(directory_fd, kept, inheritable=False)

    def netns(self, path: str) -> Netns:
        """Open the network namespace at this path of the host, or of its dockerd.

        Raises:
            ConfigError: as :meth:`path`.
            NetnsError, NetnsGoneError, PlatformError: as :meth:`Netns.open`.
        """
        try:
            return Netns.open(path, at=self.netns_path(path))
        except NetnsError, NetnsGoneError:
            if (lent := self.lent.get(Path(path).parent)) is not None:
                return Netns.open(path, at=f"/proc/self/fd/{lent}/{Path(path).name}")
            for root in self._docker_roots() if _SANDBOX_KEY.fullmatch(path) else ():
                try:
                    return Netns.open(path, at=HostFiles(root, self.proc).path(path))
                except NetnsError, NetnsGoneError:
                    continue
                # Raise NetnsError, so that callers still expect that the namespace may appear.
                except PlatformError as err:
                    raise NetnsError(
                        f"{path} is not mounted here, and below {root}: {err}"
                    ) from err
            raise

    def _docker_roots(self) -> Iterator[str]:
        """Yield the root directory of each dockerd."""
        for path in _DOCKER_PID_FILES:
            with suppress(OSError, ValueError):
                process = Path(self.proc, str(int(self.read(path, _PID_LEN_MAX) or b"")))
                if process.stat().st_uid == 0:  # A stale PID may now be another user's process.
                    yield f"{process}/root"

    def read(self, path: str, most: int) -> bytes | None:
        """Read the first ``most`` bytes of a file of the host; return None if it does not exist.

        Raises:
            ConfigError: as :meth:`path`.
            OSError: the file cannot be read.
        """
        try:
            with Path(self.path(path)).open("rb") as file:
                return file.read(most)
        except FileNotFoundError, NotADirectoryError:
            return None


def _target(link: str) -> str | None:
    """Return the target of a symbolic link; None if the path is not a symbolic link."""
    try:
        return str(Path(link).readlink())
    except OSError, ValueError:
        return None
