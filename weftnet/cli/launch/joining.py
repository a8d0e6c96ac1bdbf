"""``weft launch --join``: the token's way from the user to control.

A token never enters the stored options, or the command line of another process. A running node gets
it over its socket. For a new one it waits in a private file, which control removes.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace

from weftnet.base.errors import ConfigError, OptionError
from weftnet.cli import client
from weftnet.cli.launch.service import WARNING
from weftnet.cli.launch.stored import notify
from weftnet.cli.secret_input import STANDARD_INPUT, read_secret
from weftnet.members.tokens import Token, TokenError, TruncatedTokenError
from weftnet.options.node import LaunchOptions
from weftnet.state import key_files
from weftnet.state.key_files import KeyFiles


def take_token(options: LaunchOptions) -> tuple[LaunchOptions, Token | None]:
    """Return the options without the token, and the token if there is one. Raises ConfigError."""
    given, file, peers = options.join, options.join_file, list(options.peers or ())
    if given is None and file is None:
        return options, None
    if given is not None and file is not None:
        raise OptionError("--join", "cannot be combined with --join-file; use only one of them")
    for other, is_set in (
        ("--static", options.static),
        ("--kubernetes", options.kubernetes),
        ("--no-host-keys", options.no_host_keys),
        ("--members-kubeconfig", options.members_kubeconfig),
    ):
        if is_set:
            raise OptionError("--join", f"cannot be combined with {other}; omit one of them")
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
            "'weft invite --cancel' on its inviter, and give a new one with --join-file",
        )
    return replace(options, peers=peers or None), token


def _parse_words(text: str, peers: list[str]) -> Token:
    """Parse a token. If a shell has split it, take its other parts out of ``peers``."""
    while True:
        try:
            return Token.parse(text)
        except TruncatedTokenError:
            if not (peers and peers[0].isalnum()):
                raise
            text += peers.pop(0)


def join_running(options: LaunchOptions, token: Token) -> None:
    """Have the running node join. Raises WeftError."""
    sockets = client.sockets_of(options.http_addr)
    client.call_json(sockets, "POST", "/members/join", {"Token": token.encode()})
    notify("the running node has joined, and keeps its options; see weft members")


@contextmanager
def offering(token: Token | None, db_prefix: str) -> Iterator[None]:
    """Keep a token ready for control during the block. Raises ConfigError."""
    if token is None:
        yield
        return
    path = KeyFiles(db_prefix).token
    key_files.write(path, token.encode().encode())
    try:
        yield
    finally:
        with suppress(ConfigError):  # the block's own error says more
            key_files.remove(path)
