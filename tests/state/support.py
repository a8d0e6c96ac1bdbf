"""Helpers that restore the state directories in ``stored/``.

Earlier releases wrote these directories, and :mod:`tests.state.record` recorded them.
"""

from __future__ import annotations

import hashlib
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from weftnet.state.database import supports_strict

STORED = Path(__file__).parent / "stored"
BOOT = "00000000-0000-4000-8000-000000000000"
#: What stands for the run directory of the lab's host in podman's files.
RUN = "/run/weave"
DOCKER_NETWORKS = "/var/lib/docker/network/files/local-kv.db"
PREFIX = "fd00:32::/56"
DOMAIN = "lab.internal"
PASSWORD = "only for the nodes of this lab"
#: The directories of one network with host keys, in the order of a lab's hosts.
ROLES = ("admin", "member", "revoked")


def write_host_key(role: str, directory: Path) -> None:
    """Write the test key of one of :data:`ROLES`. It is derived, so that no key is stored."""
    key = Ed25519PrivateKey.from_private_bytes(hashlib.sha256(role.encode()).digest())
    (file := directory / "weft-host.key").touch(mode=0o600)
    file.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))


def restore_dump(dump: Path, directory: Path) -> None:
    """Make the state file of an SQL dump in ``directory``."""
    if not supports_strict():
        pytest.skip("needs SQLite 3.37, to make such a file")
    with TemporaryDirectory() as scratch:  # SQLite cannot open a path into a lab's mounts
        with closing(sqlite3.connect(f"{scratch}/weft-data.db")) as file:
            file.executescript(dump.read_text(encoding="utf-8"))
        shutil.copy(f"{scratch}/weft-data.db", directory)


def restore(name: str, directory: Path) -> None:
    """Fill ``directory`` with a stored state directory, such as ``133686b/host``."""
    dumps = shutil.ignore_patterns("*.sql")
    shutil.copytree(STORED / name, directory, ignore=dumps, dirs_exist_ok=True)
    restore_dump(STORED / name / "weft-data.sql", directory)
    if (role := Path(name).name) in ROLES:
        write_host_key(role, directory)
