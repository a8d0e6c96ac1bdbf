"""Implements ``weft backup``, which reads the node's files, and so needs no running node.

Ref: docs/operate/automation.md#backups.
"""

from __future__ import annotations

import glob
import io
import tarfile
from contextlib import suppress
from pathlib import Path
from typing import Annotated

import typer

from weftnet.base.errors import ConfigError
from weftnet.base.files import replace_file
from weftnet.cli import options as opt
from weftnet.options.common import DEFAULT_PREFIX

app = typer.Typer()

_BACKUP = """
Save this host's settings, keys and state. The node may keep running. FILE becomes a tar archive,
compressed with gzip, that only its owner can read. To restore it, unpack it in / and launch the
node.

Examples:
  weft backup /srv/weft-backup.tar.gz
"""


@app.command(help=_BACKUP)
def backup(
    file: Annotated[Path, typer.Argument(metavar="FILE", show_default=False)],
    db_prefix: opt.DbPrefix = DEFAULT_PREFIX,
) -> None:
    """Save this host's settings, keys and state."""
    target = file.resolve()
    if target.exists() and not target.is_file():
        raise ConfigError(f"backup: {file} is not a regular file; name the archive to write")
    if not db_prefix.startswith("/"):
        raise ConfigError(f'--db-prefix: "{db_prefix}" is not an absolute path')
    try:
        replace_file(target, _archive(db_prefix, target))
    except OSError as err:
        raise ConfigError(f"backup: {err.filename or file}: {err.strerror}") from err


def _archive(prefix: str, target: Path) -> bytes:
    """Return the archive, without the earlier one at ``target``. Raises ConfigError or OSError."""
    from weftnet.cli.launch.stored import ENV_FILE
    from weftnet.state.database import RESTORED
    from weftnet.state.file import wal_path
    from weftnet.state.snapshot import snapshot
    from weftnet.state.store import state_path

    state, content = state_path(prefix), io.BytesIO()
    directory = glob.escape(str(state.parent))
    patterns = [f"{ENV_FILE.parent}/**", directory, f"{glob.escape(prefix)}*"]
    patterns += [f"{directory}/{name}/**" for name in ("cni", "cni-*", "pending-del")]
    with tarfile.open(fileobj=content, mode="w:gz", dereference=True) as archive:
        members: dict[Path, tuple[tarfile.TarInfo, bytes]] = {}

        def read_files() -> None:
            # Unlike Path.glob, this leaves out the temporary files, whose names begin with a dot.
            found = (Path(name) for each in patterns for name in glob.glob(each, recursive=True))  # noqa: PTH207
            for path in (each for each in found if each.is_file() or each.is_dir()):
                with suppress(FileNotFoundError):  # the node has just removed it
                    if path.resolve() != target and path != wal_path(state):
                        info = archive.gettarinfo(path)
                        members[path] = info, path.read_bytes() if info.isfile() else b""

        # The node replaces its other files atomically. They are read before and after the state
        # file, so that each address in it has the CNI record by which the address is released.
        read_files()
        with snapshot(prefix) as copy:
            read_files()
            copy.set_setting(RESTORED, "")
            copy.close()
            members[state] = members[state][0], copy.path.read_bytes()
        # The empty log overwrites that of a crashed node, which would damage the restored file.
        members[wal_path(state)] = archive.gettarinfo(state, str(wal_path(state))), b""
        for info, data in members.values():
            info.size = len(data)
            archive.addfile(info, io.BytesIO(data))
    return content.getvalue()
