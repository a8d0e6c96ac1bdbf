"""Checks new options before they are stored, or before a node's processes are replaced.

A node that has served containers before starts with only a warning if its host lacks something,
such as a free port. These checks treat that as an error if the option is new, because the user can
still correct it.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from weftnet.api.http_addr import TcpAddr, parse_group, parse_http_addrs
from weftnet.base.errors import ConfigError, OptionError, StartRefusedError
from weftnet.cli import client
from weftnet.cli.launch.control import with_shared
from weftnet.cli.launch.host_checks import check_mtu
from weftnet.cli.launch.running import Note
from weftnet.contract.warnings import NodeWarning, WarningCode, from_report
from weftnet.control.password import find_password
from weftnet.ipam.settings import parse_ipam
from weftnet.linux.listeners import is_port_taken
from weftnet.options.declaration import declared
from weftnet.options.node import LaunchOptions

_SERVERS: Final = ("http_addr", "status_addr", "metrics_addr")
_KEPT_FOR_CONTAINERS: Final = ("name", "ipalloc_range", "ipalloc_default_subnet")
_DECLARED: Final = declared(LaunchOptions)


def check_start(options: LaunchOptions, given: frozenset[str], file: str) -> None:
    """Check the options as a starting node would.

    ``given`` are the field names of the options that the user has set. ``file`` is the path of the
    settings file if all options come from there, and otherwise "".

    Raises:
        ConfigError: the node could not run with these options.
        StartRefusedError: the mistake is in ``file``.
    """
    # These imports take a while, and the supervisor does not need them.
    from weftnet.control.membership.peers_file import with_peers_file
    from weftnet.control.option_checks import check_options

    options = with_shared(options, given)
    try:
        check_mtu(options)
        check_options(options)
    except ConfigError as err:
        if file:
            raise StartRefusedError(f"{file}: {err}") from err
        raise
    find_password(options.password_file, os.environ)
    with_peers_file(options)


def check_replacement(options: LaunchOptions, note: Note) -> None:
    """Raise ConfigError if a node with ``options`` could not safely replace the running node.

    ``note`` is the running node's record of its launch.
    """
    if options.http_group != note.value("http_group"):
        parse_group(options.http_group)
    _check_ports(options, note)
    is_new = options.ipalloc_default_subnet != note.value("ipalloc_default_subnet")
    if is_new and options.ipalloc_range is None and (address := note.value("http_addr")):
        with suppress(client.NodeUnreachableError, client.ApiError):  # a broken node is replaced
            if present := (client.report(address)[1].get("IPAM") or {}).get("Range"):
                parse_ipam(present, options.ipalloc_default_subnet, "")


def not_applied(options: LaunchOptions, given: frozenset[str]) -> list[NodeWarning]:
    """Return the running node's warnings of :mod:`weftnet.control.kept_options`."""
    if options.http_addr and not given.isdisjoint(_KEPT_FOR_CONTAINERS):
        with suppress(client.NodeUnreachableError, client.ApiError):  # a broken node is replaced
            found = from_report(client.report(options.http_addr)[1])
            return [e for e in found if e.code is WarningCode.SETTINGS_NOT_APPLIED and e.subject]
    return []


def _check_ports(options: LaunchOptions, note: Note) -> None:
    own = {int(note.value("port"))}
    own.update(each.port for field in _SERVERS for each in _tcp(note.value(field)))
    wanted = [("port", options.host, options.port)]
    for field in _SERVERS:
        wanted += ((field, str(each.ip), each.port) for each in _tcp(getattr(options, field)))
    for field, host, port in wanted:
        if port not in own and is_port_taken((host, port)):
            raise OptionError(_DECLARED[field].name, f"another program listens on port {port}")


def _tcp(addresses: str) -> Iterator[TcpAddr]:
    return (each for each in parse_http_addrs(addresses) if isinstance(each, TcpAddr))
