"""This module reads the host's resolvers and search domains from its resolv.conf."""

from __future__ import annotations

import ipaddress
import logging
import os
from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec

from weftnet.base.errors import ConfigError
from weftnet.base.log import kv
from weftnet.base.resolv_conf import parse_resolver

log = logging.getLogger(__name__)

#: Shortest time between two checks of the file.
CHECK_INTERVAL_S: Final = 1.0
_LEN_MAX: Final = 65536
#: The server that is used if the file names none, as in resolver(5).
_LOCAL: Final = "127.0.0.1"


class Resolvers(msgspec.Struct, frozen=True):
    """The addresses of the ``servers``, and the domains to ``search`` for unqualified names."""

    servers: tuple[str, ...] = ()
    search: tuple[str, ...] = ()


class HostResolvers:
    """The content of a resolver file, which is read again when it has changed.

    ``path`` returns the file's path. If the file cannot be read, the last content stays in use.
    """

    def __init__(self, path: Callable[[], str]) -> None:
        self._path = path
        self._identity: tuple[int, ...] = ()
        self._checked_at = float("-inf")
        self._found = Resolvers()

    def read(self, now: float) -> Resolvers:
        """Return the current content; ``now`` is monotonic, in seconds."""
        if now >= self._checked_at + CHECK_INTERVAL_S:
            self._checked_at = now
            self._reload()
        return self._found

    def _reload(self) -> None:
        try:
            path = self._path()
            seen = os.stat(path)  # noqa: PTH116  called for many queries
            identity = (seen.st_dev, seen.st_ino, seen.st_mtime_ns, seen.st_size)
            if identity == self._identity:
                return
            self._identity = identity
            with Path(path).open("rb") as file:
                found = parse(file.read(_LEN_MAX))
        except (OSError, ValueError, ConfigError) as err:
            if self._identity:
                log.warning(
                    "cannot read the resolver file, keeping the previous servers", extra=kv(err=err)
                )
            self._identity = ()
            return
        if found != self._found:
            log.info("forwarding DNS queries", extra=kv(servers=",".join(found.servers)))
        self._found = found


def parse(content: bytes) -> Resolvers:
    """Return the servers and search domains of a resolver file. Raises ValueError."""
    found = parse_resolver(content)
    servers = filter(None, map(_canonical, found.get("nameservers", ())))
    search = found.get("search") or [found[key] for key in ("domain",) if key in found]
    search = [domain for domain in search if domain != "."]  # systemd-resolved writes "." for none.
    return Resolvers(tuple(dict.fromkeys(servers)) or (_LOCAL,), tuple(dict.fromkeys(search)))


def _canonical(text: str) -> str:
    """Return an IP address in its canonical spelling; "" if the text is not an address."""
    try:
        return str(ipaddress.ip_address(text))
    except ValueError:
        return ""
