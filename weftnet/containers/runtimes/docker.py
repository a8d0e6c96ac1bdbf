"""Inspects a Docker or podman container, through a Unix socket or with the command ``podman``.

The same request suits every release of both runtimes, because the fields that are read here have
never changed.

Ref: Docker Engine API, "Inspect a container"; podman-container-exists(1) for the exit codes.
"""

from __future__ import annotations

import json
import os
import pwd
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

import msgspec

from weftnet.containers.runtimes.api_client import (
    TIMEOUT_S,
    Docker,
    EngineError,
    NoResponseError,
    one_line,
)

#: podman's exit codes: 125 for a command that failed, and 1 if ``container exists`` finds none.
_FAILED: Final = 125
_UNKNOWN: Final = 1


class User(msgspec.Struct, frozen=True):
    """A user other than root who runs containers, with sockets and storage of their own."""

    name: str
    uid: int
    gid: int
    home: Path

    @classmethod
    def of(cls, environ: Mapping[str, str]) -> User | None:
        """Find the user who ran this command, directly or by sudo; return None for root."""
        text = environ.get("SUDO_UID", "") or str(os.getuid())
        try:
            entry = pwd.getpwuid(int(text))
        except ValueError, KeyError, OverflowError:
            return None
        if entry.pw_uid == 0:
            return None
        return cls(entry.pw_name, entry.pw_uid, entry.pw_gid, Path(entry.pw_dir))

    def runtime_directory(self, users: Path) -> Path:
        """Return the directory of this user's sockets; ``users`` is the directory /run/user."""
        return users / str(self.uid)


def inspect_by_socket(
    socket: Path, name: str, prefix: str = "", *, may_start: bool = False
) -> dict[str, Any] | None:
    """Inspect a container; return None if the runtime at ``socket`` does not know the container.

    ``prefix`` comes before the request's path, and chooses another API. For ``may_start`` and the
    errors, see :class:`Docker`.
    """
    target = f"{prefix}/containers/{quote(name)}/json"
    return Docker(socket, may_start=may_start).get(target, dict[str, Any])


def inspect_by_podman(podman: str, name: str, user: User | None = None) -> dict[str, Any] | None:
    """Inspect a container with the command ``podman``; return None if podman does not know it.

    ``user``: search the containers of this user, not those of the calling user.

    Raises:
        NoResponseError: the command cannot be run, takes too long, or fails for every request.
        EngineError: podman has failed for this container.
    """
    done = _run(user, podman, "inspect", "--type", "container", "--format", "json", name)
    if done.returncode == 0 and (found := _object(done.stdout)) is not None:
        return found
    if (
        done.returncode == _FAILED
        and _run(user, podman, "container", "exists", name).returncode == _UNKNOWN
    ):
        return None
    lines = done.stderr.strip().splitlines()
    message = one_line(lines[-1] if lines else f"exit status {done.returncode}")
    if _run(user, podman, "ps", "--quiet").returncode != 0:
        # Every podman command fails on this host, so podman can have no containers.
        raise NoResponseError(message)
    raise EngineError(message)


def _run(user: User | None, *argv: str) -> subprocess.CompletedProcess[str]:
    as_user: dict[str, Any] = {}
    if user is not None:
        environment = {
            "HOME": str(user.home),
            "USER": user.name,
            "PATH": os.environ.get("PATH", os.defpath),
            "XDG_RUNTIME_DIR": f"/run/user/{user.uid}",
        }
        groups = os.getgrouplist(user.name, user.gid)
        as_user = {"user": user.uid, "group": user.gid, "extra_groups": groups, "cwd": "/"}
        as_user["env"] = environment
    try:
        return subprocess.run(
            argv,
            capture_output=True,
            text=True,
            errors="replace",
            check=False,
            timeout=TIMEOUT_S,
            **as_user,
        )
    except subprocess.TimeoutExpired as err:
        raise NoResponseError(f"no response in {TIMEOUT_S:g} s") from err
    except OSError as err:
        raise NoResponseError(err.strerror or str(err)) from err


def _object(text: str) -> dict[str, Any] | None:
    try:
        found = json.loads(text)
    except ValueError:
        return None
    if isinstance(found, list) and len(found) == 1:
        found = found[0]
    return found if isinstance(found, dict) else None
