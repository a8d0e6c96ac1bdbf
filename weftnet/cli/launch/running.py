"""A ``weft launch`` next to a running node, which has noted its options in its lock file.

Source of truth: docs/operate/service.md#stored-options.
"""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Iterable
from dataclasses import replace
from typing import Final

import msgspec

from weftnet.base.errors import ConfigError, OptionError
from weftnet.cli.launch import service
from weftnet.cli.launch.stored import Launch, Words, storable
from weftnet.control.run_lock import RunLock, already_running
from weftnet.options.common import DEFAULT_RANGE
from weftnet.options.declaration import declared
from weftnet.options.node import LaunchOptions

#: Options that say only how a node has started.
_OF_START: Final = frozenset(("standby", "ready_file"))
_START_S: Final = 30.0
_POLL_S: Final = 0.1


class _Note(msgspec.Struct):
    """A node's options, those ``typed`` on its command line, and whether it runs as a service."""

    options: Words
    typed: list[str]
    is_detached: bool


def describe(options: LaunchOptions, typed: Iterable[str]) -> str:
    """Return the note of a node with these options."""
    words = _words(options)
    note = _Note(words, sorted(words.keys() & set(typed)), "NOTIFY_SOCKET" in os.environ)
    return msgspec.json.encode(note).decode()


def is_running(options: LaunchOptions) -> bool:
    """Return whether a node runs here, even one of two services. Raises ConfigError."""
    if RunLock(options.control_socket).holder() is not None:
        return True
    with socket.socket(socket.AF_UNIX) as probe:
        try:
            probe.connect(str(options.control_socket.with_name("cni.sock")))
        except OSError:
            return False
    return True


def is_described(options: LaunchOptions) -> bool:
    """Return whether the running node has left a note, as none of release 0.4 does."""
    return _read(options) is not None


def check_options(options: LaunchOptions, given: Iterable[str]) -> None:
    """Raise OptionError if the running node has another value for one of the ``given`` options."""
    if (note := _read(options)) is not None and (field := _difference(options, given, note)):
        raise OptionError(
            declared(LaunchOptions)[field].name,
            "the running node has another value, and cannot change it; run 'weft stop', and then "
            "this command again",
        )


def new_peers(options: LaunchOptions) -> list[str]:
    """List the given peers that the running node was not launched with."""
    had = note.options.get("peers", []) if (note := _read(options)) else []
    return [each for each in options.peers or () if each not in had]


def is_repeated(options: LaunchOptions, given: frozenset[str], planned: Launch | None) -> bool:
    """Return True if the same launch has started the running node; False if none runs.

    Raises:
        ConfigError: another node runs, or the same one does not become ready.
    """
    if (pid := RunLock(options.control_socket).holder()) is None:
        return False
    note = _read(options)
    if note is None or not note.is_detached or (planned is not None and planned.changed()):
        raise already_running(pid)
    if _difference(options, given.union(note.typed), note):
        raise already_running(pid)
    _wait_until_ready(options)
    if planned is not None and (units := service.units()):
        service.enable(units)
    return True


def _wait_until_ready(options: LaunchOptions) -> None:
    from weftnet.cli import client

    deadline = time.monotonic() + _START_S
    while options.http_addr:
        try:
            client.get(options.http_addr, "/status")
        except client.NodeUnreachableError:
            if time.monotonic() > deadline or RunLock(options.control_socket).holder() is None:
                raise
            time.sleep(_POLL_S)
        else:
            return


def _words(options: LaunchOptions) -> Words:
    if options.ipalloc_range is None:
        options = replace(options, ipalloc_range=DEFAULT_RANGE)
    return {field: words for field, words in storable(options).items() if field not in _OF_START}


def _difference(options: LaunchOptions, fields: Iterable[str], note: _Note) -> str:
    """Return the first of these fields in which the running node differs; "" if there is none."""
    words = _words(options)
    shared = sorted(words.keys() & set(fields))
    return next((each for each in shared if words[each] != note.options.get(each)), "")


def _read(options: LaunchOptions) -> _Note | None:
    try:
        return msgspec.json.decode(RunLock(options.control_socket).note(), type=_Note)
    except (msgspec.DecodeError, ConfigError):
        return None
