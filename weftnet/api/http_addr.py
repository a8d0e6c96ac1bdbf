"""The listening addresses of the HTTP API: parsing of ``--http-addr``, and opening of the sockets.

Both the node and the command line use this module. The option's value is a comma-separated list of
absolute paths of Unix sockets and of IP addresses with a port, such as
``/run/weave/weave.sock,127.0.0.1:6784``. An empty value disables the API.

A TCP address takes changes only if the operator has named it, and has not appended ``:ro``. Control
gets all options from its supervisor, defaults included, and so cannot see what the operator has
named. :func:`mark_named` therefore appends ``:rw`` to such addresses, and all others only read.

Host names other than localhost are refused, for two reasons. The node would have to guess which
address to listen on. And the API responds with 403 to a TCP request that has such a name in its
Host header (see :mod:`weftnet.api.guard`).
"""

from __future__ import annotations

import contextlib
import errno
import grp
import ipaddress
import socket
from pathlib import Path
from typing import Final

import msgspec

from weftnet.base.errors import OptionError
from weftnet.linux.unix_sockets import listen_unix

OPTION: Final = "--http-addr"
_READ_ONLY: Final = ":ro"
_NAMED: Final = ":rw"


class AddressInUseError(OptionError):
    """A TCP address on which another socket already listens."""


class UnixAddr(msgspec.Struct, frozen=True):
    """A Unix stream socket."""

    path: Path

    def __str__(self) -> str:
        return str(self.path)


class TcpAddr(msgspec.Struct, frozen=True):
    """An IP address of this or another host, and a port from 1 to 65535."""

    ip: ipaddress.IPv4Address | ipaddress.IPv6Address
    port: int
    takes_changes: bool = False

    def __str__(self) -> str:
        return f"[{self.ip}]:{self.port}" if self.ip.version == 6 else f"{self.ip}:{self.port}"


HttpAddr = UnixAddr | TcpAddr


def parse_http_addrs(text: str, option: str = OPTION) -> tuple[HttpAddr, ...]:
    """Return the addresses in ``text``, in order. ``option`` is the name for error messages.

    Raises:
        ConfigError: a part of the text is not an address.
    """
    parts = text.split(",") if text.strip() else ()
    return tuple(_parse(part.strip(), option) for part in parts)


def mark_named(text: str) -> str:
    """Return the operator's ``--http-addr`` with a mark on each TCP address that takes changes."""
    parts = (part.strip() for part in text.split(","))
    return ",".join(
        part + _NAMED if part[-1:].isdigit() and not part.startswith("/") else part
        for part in parts
    )


def _parse(text: str, option: str) -> HttpAddr:
    if text.startswith("/"):
        return UnixAddr(Path(text))
    is_named = text.endswith(_NAMED)
    text = text.removesuffix(_NAMED if is_named else _READ_ONLY)
    host, colon, port = text.rpartition(":")
    try:
        if not (colon and port.isascii() and port.isdigit() and 1 <= int(port) <= 65535):
            raise ValueError
        if host.startswith("[") and host.endswith("]"):
            return TcpAddr(ipaddress.IPv6Address(host[1:-1]), int(port), is_named)
        ip = ipaddress.IPv4Address("127.0.0.1" if host == "localhost" else host)
        return TcpAddr(ip, int(port), is_named)
    except ValueError:
        raise OptionError(
            option,
            f'"{text}" is not an address; give absolute paths of Unix sockets or '
            "IP:PORT, separated by commas",
        ) from None


def parse_group(text: str) -> int | None:
    """Return the group ID of ``--http-group``, a name or a number; None for "".

    Raises:
        ConfigError: there is no such group.
    """
    if not text:
        return None
    try:
        return int(text) if text.isascii() and text.isdigit() else grp.getgrnam(text).gr_gid
    except KeyError:
        raise OptionError(
            "--http-group", f'there is no group "{text}"; create it with: groupadd --system {text}'
        ) from None


def listen_all(
    text: str,
    held: contextlib.ExitStack,
    option: str = OPTION,
    *,
    anywhere: bool = False,
    group: int | None = None,
) -> list[socket.socket]:
    """Listen on every address in ``text``, the value of ``option``, and return the sockets.

    When ``held`` exits, it closes the sockets and removes the files of the Unix sockets.
    ``anywhere`` allows a wildcard address such as 0.0.0.0; set it only for read-only servers.
    ``group`` becomes the group of the Unix sockets' files, whose members may call the API.

    Raises:
        ConfigError: an address is malformed, in use, or not an address of this host.
    """
    addresses = parse_http_addrs(text, option)
    found = []
    for address in addresses:
        if isinstance(address, TcpAddr):
            found.append(_listen(address, held, option, anywhere=anywhere))
            continue
        listener = listen_unix(address.path, 0o660, option, "control", group)
        held.callback(listener.socket.close)
        held.callback(listener.remove)
        found.append(listener.socket)
    return found


def _listen(
    address: TcpAddr, held: contextlib.ExitStack, option: str, *, anywhere: bool
) -> socket.socket:
    if address.ip.is_unspecified and not anywhere:
        raise OptionError(
            option,
            f"{address} would open the API, which has no password, on every interface; "
            "name one address",
        )
    family = socket.AF_INET if address.ip.version == 4 else socket.AF_INET6
    sock = socket.socket(family, socket.SOCK_STREAM | socket.SOCK_CLOEXEC)
    held.callback(sock.close)
    sock.setblocking(False)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    try:
        sock.bind((str(address.ip), address.port))
        sock.listen(socket.SOMAXCONN)
    except OSError as err:
        kind = AddressInUseError if err.errno == errno.EADDRINUSE else OptionError
        raise kind(
            option,
            f"cannot listen on {address} ({err.strerror}); free it, or name other "
            f"addresses, such as {option} /run/weave/weave.sock",
        ) from err
    return sock


def loopback_ports(http_addr: str) -> tuple[int, ...]:
    """Return the ports that the HTTP API listens on at loopback addresses.

    Raises:
        ConfigError: ``http_addr`` contains something that is not an address.
    """
    found = parse_http_addrs(http_addr)
    return tuple(each.port for each in found if isinstance(each, TcpAddr) and each.ip.is_loopback)
