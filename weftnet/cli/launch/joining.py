"""Implements ``weft launch --join``, which joins a network by a token from ``weft invite``.

If the node runs, the command passes the token to it, and the node joins. Otherwise the command
itself joins before it starts the node (:mod:`weftnet.cli.launch.first_join`).

A token is never written to the stored options, to a file, or to another process's command line.

Ref: docs/guides/members.md#join.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Container, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import Final

import msgspec
import typer

from weftnet.api.views.printable import printable
from weftnet.base.errors import ConfigError, OptionError, StartRefusedError, WeftError
from weftnet.base.ip import join_host_port, split_host_port
from weftnet.base.text import list_some
from weftnet.base.timer_scale import scaled
from weftnet.cli import client
from weftnet.cli.launch import running
from weftnet.cli.launch.arguments import explicit
from weftnet.cli.launch.service import WARNING
from weftnet.cli.secret_input import STANDARD_INPUT, read_secret
from weftnet.cli.terminal import notify
from weftnet.contract.members import TOKEN_SHOWN_LEN, JoinResult
from weftnet.contract.warnings import WarningCode, from_report
from weftnet.members import storage
from weftnet.members.tokens import Token, TokenError, TruncatedTokenError
from weftnet.options.node import LaunchOptions
from weftnet.state.key_files import KeyFiles

#: Maximum time for a new member's first connection. It is long enough for the fallback to TCP if
#: UDP is blocked.
CONNECT_S: Final = max(scaled(45.0), 20.0)
_QUIET_S: Final = 7.0
_POLL_S: Final = 0.1
_REQUEST_S: Final = 180.0
_SHOWN_MAX: Final = 20
#: The warnings that a new member is shown.
_OF_JOINING: Final = (
    WarningCode.MEMBER_REPLACED,
    WarningCode.PASSWORD_MISMATCH,
    WarningCode.ADDRESS_CONFLICT,
)
#: Maximum wait for a connection once this host's IPAM ring was rejected because it was initialised
#: separately. In that time, the network's ring may replace it.
_RING_S: Final = 15.0
#: Time to wait after the first connection, so that conflicts over this host's addresses can appear
#: as warnings.
_CLAIMS_S: Final = 2.0


def take_token(options: LaunchOptions) -> tuple[LaunchOptions, Token | None]:
    """Return the options without the token, and the token if there is one. Raises ConfigError."""
    given, file, peers = options.join, options.join_file, list(options.peers or ())
    if given is None and file is None:
        return options, None
    if given is not None and file is not None:
        raise OptionError("--join", "cannot be combined with --join-file; use only one of them")
    _check_kind(options, "omit one of them")
    options = replace(options, join=None, join_file=None)
    if file is not None and not os.path.lexists(file) and KeyFiles(options.db_prefix).has_list:
        notify(f"{WARNING}--join-file: there is no {file}, but this host has joined before")
        return options, None
    option = "--join" if file is None else "--join-file"
    try:
        if given is None or given == STANDARD_INPUT:
            return options, Token.parse(read_secret(file or STANDARD_INPUT, option, "Token: "))
        token = _parse_words(given, peers)
    except TokenError as err:
        raise OptionError(option, str(err)) from err
    if token.is_reusable:
        raise OptionError(
            "--join",
            "this token has several uses, and every user can read a command line; cancel it with "
            f"'weft invite --cancel {token.id.hex()[:TOKEN_SHOWN_LEN]}' on its inviter, and give a "
            "new one with --join-file",
        )
    return replace(options, peers=peers or None), token


def _check_kind(options: LaunchOptions, remedy: str) -> None:
    for other, is_set in (
        ("--kubernetes", options.kubernetes),
        ("--no-host-keys", options.no_host_keys),
        ("--members-kubeconfig", options.members_kubeconfig),
    ):
        if is_set:
            raise OptionError("--join", f"cannot be combined with {other}; {remedy}")


def _parse_words(text: str, peers: list[str]) -> Token:
    """Parse a token. If a shell has split it, take its other parts out of ``peers``."""
    while True:
        try:
            return Token.parse(text)
        except TruncatedTokenError:
            if not (peers and peers[0].isalnum()):
                raise
            text += peers.pop(0)


def join_running(options: LaunchOptions, context: typer.Context, token: Token) -> JoinResult:
    """Have the running node join without a restart; wait until it connects. Raises WeftError."""
    running.check_options(options, explicit(context) - {"peers"})
    node = running.find(options.control_socket)
    note = node and node.note
    had = note.options.get("peers", []) if note else []
    joined = ask_node(options, token)
    if new_peers := [each for each in options.peers or () if each not in had]:
        client.call(options.http_addr, "POST", "/connect", [("peer", peer) for peer in new_peers])
    check_connected(options, joined)
    announce_running(joined)
    return joined


def announce_running(joined: JoinResult) -> None:
    """Print whether the running node has used the token."""
    done = "has joined" if joined.applied else "is a member already, and needs no token"
    notify(f"the running node {done}; see weft members")


def ask_node(options: LaunchOptions, token: Token) -> JoinResult:
    """Give the token to the running node. Raises WeftError."""
    sockets = client.sockets_of(options.http_addr)
    body = {"Token": token.encode(), "Peers": _peers(options, token)}
    with _explaining_wait():
        found = client.call_json(sockets, "POST", "/members/join", body, timeout_s=_REQUEST_S)
    return _announced(msgspec.convert(found, JoinResult))


def join_stopped(
    options: LaunchOptions, given: frozenset[str], token: Token, *, insists: bool = True
) -> JoinResult:
    """Join before the node starts. ``given`` are the field names of the options that are set.

    If ``insists`` is False and the host is a member already, a failed join is only a warning.

    Raises:
        ConfigError: the join has failed.
    """
    _check_kind(options, "take it out of the stored options, or add --no-stored-options")
    known = storage.load(KeyFiles(options.db_prefix))
    if known is not None and token.id in known.history.tokens:
        return JoinResult(applied=False)
    # Imported late, since a repeated launch needs no TLS.
    from weftnet.cli.launch.first_join import FirstJoin

    with _explaining_wait():
        return _announced(FirstJoin(options, given, token).run(_peers(options, token), insists))


def join_before_start(options: LaunchOptions, given: frozenset[str], token: Token) -> None:
    """Join before a foreground node starts. Raises WeftError.

    If this node is a standby and the host is no member yet, the running node joins instead.
    """
    if not (options.standby and running.is_running(options)):
        try:
            join_stopped(options, given, token, insists=False)
        except ConfigError as err:  # StartRefusedError keeps systemd from retrying for ever
            raise StartRefusedError(str(err)) from err
    elif not KeyFiles(options.db_prefix).has_list:
        ask_node(options, token)


def _peers(options: LaunchOptions, token: Token) -> list[str]:
    """List the user's peers as ``HOST:PORT``.

    A peer without a port is listed with both the inviter's port and this node's port.
    """
    ports = dict.fromkeys((token.addresses[0][1], options.port))
    split = map(split_host_port, options.peers or ())
    return [
        join_host_port(host, port)
        for host, given in split
        for port in ([given] if given else ports)
    ]


def _announced(joined: JoinResult) -> JoinResult:
    if joined.warning:
        notify(f"{WARNING}{printable(joined.warning)}")
    if joined.left:
        others = printable(list_some(joined.left, _SHOWN_MAX))
        notify(f"this host has left its former network, and with it {others}")
    return joined


@contextmanager
def _explaining_wait() -> Iterator[None]:
    text = (
        "waiting for the inviter, for a minute; if this host cannot reach it, as behind NAT, run "
        "'weft connect' with this host's address there"
    )
    timer = threading.Timer(_QUIET_S, notify, [text])
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
        timer.join()


def check_connected(options: LaunchOptions, joined: JoinResult | None) -> None:
    """Check that the node is a member, and connected if it has just ``joined``.

    After a launch without a token, only warn if the node's peers refuse it.

    Raises:
        WeftError: the node is no member, or has no connection in time.
    """
    if not options.http_addr:
        return
    if joined is None:
        with suppress(WeftError):
            _show_warnings(options, (WarningCode.NOT_A_MEMBER,))
        return
    deadline = time.monotonic() + CONNECT_S
    while True:
        report = client.report(options.http_addr)[1]
        warnings = {each.code: each for each in from_report(report)}
        connections = report["Router"]["Connections"] or ()
        is_connected = any(e["State"] == "established" and e["HostKey"] for e in connections)
        as_clone = (
            None if is_connected or joined.applied else warnings.get(WarningCode.NAME_COLLISION)
        )
        if refusal := warnings.get(WarningCode.NOT_A_MEMBER, as_clone):
            raise ConfigError(f"--join: the node runs, but {refusal}")
        if not joined.applied:
            return
        if is_connected:
            break
        if WarningCode.RING_REJECTED in warnings:
            deadline = min(deadline, time.monotonic() + _RING_S)
        if time.monotonic() > deadline:
            tried = [f"{each['Address']}: {each['State']} {each['Info']}" for each in connections]
            cause = warnings.get(WarningCode.RING_REJECTED) or list_some(tried, separator="; ")
            raise ConfigError(
                "--join: this host is a member now, and its node runs, but has no connection "
                f"({cause or 'no host has dialled it'}); see weft status"
            )
        time.sleep(_POLL_S)
    if report.get("IPAM", {}).get("ActiveIPs"):
        time.sleep(_CLAIMS_S)
    _show_warnings(options, _OF_JOINING)


def _show_warnings(options: LaunchOptions, codes: Container[WarningCode]) -> None:
    for each in from_report(client.report(options.http_addr)[1]):
        if each.code in codes:
            notify(f"{WARNING}{printable(str(each))}")
