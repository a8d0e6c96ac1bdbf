"""Edits a container's /etc/hosts, for ``--rewrite-hosts`` and ``--add-host``.

The runtime writes the file anew at each start, and mounts it into the container, so the node must
change it in place. Each added or disabled line is marked with the interface's name, so that the
change can be undone::

    10.32.0.2   kafka1  # weft ethwe
    # weft ethwe: 172.17.0.2  kafka1

Ref: hosts(5).
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
import stat
from collections.abc import Iterable, Iterator
from ipaddress import ip_address
from typing import BinaryIO, Final

import msgspec

from weftnet.base.errors import ConfigError, PlatformError
from weftnet.host.files import HostFiles

FILE_LEN_MAX: Final = 1 << 20
_NAME: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,252}")


class HostsOptions(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """The changes to a hosts file.

    ``own_names`` are to resolve to the attachment's addresses. ``extra`` has ``NAME:ADDRESS`` for
    further lines. ``path`` is the file's path on the host.
    """

    own_names: tuple[str, ...] = ()
    extra: tuple[str, ...] = ()
    path: str = ""

    def check(self) -> None:
        """Raise ConfigError if a name or an address is not valid."""
        for name in self.own_names:
            if not _NAME.fullmatch(name):
                raise ConfigError(f"--rewrite-hosts: {name[:64]!r} is not a valid host name")
        for text in self.extra:
            parse_extra(text)

    def after(self, earlier: HostsOptions | None) -> HostsOptions:
        """Return these options added to ``earlier`` ones. A repeated name gets its new address."""
        if earlier is None:
            return self
        again = {parse_extra(text)[0] for text in self.extra}
        kept = [text for text in earlier.extra if parse_extra(text)[0] not in again]
        return HostsOptions(self.own_names or earlier.own_names, (*kept, *self.extra), self.path)


def parse_extra(text: str) -> tuple[str, str]:
    """Split ``NAME:ADDRESS`` or ``NAME=ADDRESS``. Raises ConfigError for anything else."""
    name, _, address = text.partition("=" if "=" in text else ":")
    if _NAME.fullmatch(name) and "%" not in address:
        with contextlib.suppress(ValueError):
            return name, str(ip_address(address.removeprefix("[").removesuffix("]")))
    raise ConfigError(f"--add-host: {text[:64]!r} is not NAME:ADDRESS; write it like db:10.2.1.3")


def rewritten(text: str, ifname: str, options: HostsOptions, addresses: Iterable[str]) -> str:
    """Return the text of a hosts file, with an interface's earlier changes replaced by these."""
    added, disabled = f"\t# weft {ifname}", f"# weft {ifname}: "
    own = {name.lower() for name in options.own_names}
    # The node's lines come first, because most resolvers take the first match.
    lines = [f"{address}\t{' '.join(options.own_names)}{added}" for address in addresses if own]
    lines += [f"{address}\t{name}{added}" for name, address in map(parse_extra, options.extra)]
    for each in text.removesuffix("\n").split("\n") if text else ():
        if each.endswith(added) and not each.startswith("#"):
            continue
        line = each.removeprefix(disabled)
        address, *names = line.partition("#")[0].split() or [""]
        others = [name for name in names if name.lower() not in own]
        if others == names:
            lines.append(line)
            continue
        lines.append(disabled + line)
        if others:
            lines.append(f"{address}\t{' '.join(others)}{added}")
    return "".join(f"{line}\n" for line in lines)


@contextlib.contextmanager
def open_hosts(files: HostFiles, pid: int, path: str) -> Iterator[BinaryIO]:
    """Open the hosts file of the container with process ``pid``. ``path`` is its path on the host.

    Raises:
        PlatformError: the file cannot be opened, or an access in the block fails.
    """
    try:
        with os.fdopen(_open(files, pid, path), "r+b", buffering=0) as file:
            yield file
    except OSError as err:
        reason = err.strerror or str(err)
        if err.errno in (errno.EROFS, errno.EACCES):
            reason += "; give the names to the runtime's own --add-host"
        raise PlatformError("write", "the container's /etc/hosts", reason, err.errno or 0) from err


def _open(files: HostFiles, pid: int, path: str) -> int:
    """Open the file through the container's root, which the node's systemd unit leaves writable.

    The container controls these paths, so the function follows no symlink and opens no device.
    """
    with contextlib.ExitStack() as held:
        etc = os.open(f"{files.proc}/{pid}/root/etc", os.O_PATH | os.O_NOFOLLOW | os.O_DIRECTORY)
        held.callback(os.close, etc)
        probe = os.open("hosts", os.O_PATH | os.O_NOFOLLOW, dir_fd=etc)
        held.callback(os.close, probe)
        found = os.fstat(probe)
        if not stat.S_ISREG(found.st_mode) or found.st_size > FILE_LEN_MAX:
            raise OSError(errno.EINVAL, "it is not a regular file of at most 1 MiB")
        if _is_file(files.path("/etc/hosts"), found):
            raise OSError(errno.EINVAL, "it is the host's own file")
        try:
            return os.open(f"/proc/self/fd/{probe}", os.O_RDWR)
        except OSError as err:
            # a container with --read-only has a read-only mount of the runtime's file
            if err.errno != errno.EROFS or not _is_file(files.path(path), found):
                raise
            return os.open(files.path(path), os.O_RDWR | os.O_NOFOLLOW)


def _is_file(path: str, found: os.stat_result) -> bool:
    try:
        return os.path.samestat(os.stat(path), found)  # noqa: PTH116 - "" is not "."
    except OSError:
        return False


def rewrite(file: BinaryIO, ifname: str, options: HostsOptions, addresses: Iterable[str]) -> None:
    """Change an open hosts file as :func:`rewritten` does, unless it is right already."""
    old = file.read(FILE_LEN_MAX)
    new = rewritten(old.decode("latin-1"), ifname, options, addresses)
    if (data := new.encode("latin-1", "replace")) != old:
        file.seek(0)
        file.write(data)  # before the truncation, so that no reader finds an empty file
        file.truncate()
