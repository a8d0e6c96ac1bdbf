"""Tests that common mistakes of new users get an error that names the remedy."""

from __future__ import annotations

import errno
import os
import socket
import sys

import pytest

from weftnet.base.errors import AccessDeniedError, ConfigError, NetlinkError
from weftnet.cli import client, removal
from weftnet.cli.commands import about
from weftnet.cli.errors import print_error
from weftnet.cli.main import main
from weftnet.containers.runtimes import names


@pytest.mark.parametrize(
    ("error", "words", "end"),
    [
        (AccessDeniedError("no"), ["attach", "web 1"], "no (sudo weft attach 'web 1')"),
        (NetlinkError("make", "weave", "no", 1), ["stop"], "no (sudo weft stop)"),
        (AccessDeniedError("no"), ["launch", "--password=x"], "no (repeat it with sudo)"),
        (ConfigError("no"), ["stop"], "weft: no"),
    ],
)
def test_a_forgotten_sudo_is_named(error, words, end, monkeypatch, capsys) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setattr(sys, "argv", ["weft", *words])
    print_error(error)
    assert capsys.readouterr().err.endswith(f"{end}\n")


@pytest.mark.parametrize("command", ["attach web1", "reset --yes", "reset --yes --force"])
def test_a_closed_socket_of_the_node_is_the_only_error(command, monkeypatch, capsys) -> None:
    def refuse(*_: object, **__: object) -> None:
        raise client.NodeUnreachableError("denied", 1, denied=True)

    def unknown(_: str) -> None:
        raise names.UnknownContainerError("unknown")

    monkeypatch.setattr(client, "_request", refuse)
    monkeypatch.setattr(names, "look_up", unknown)
    monkeypatch.setattr(removal, "Removal", lambda *_: None)  # so that nothing can be removed
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setattr(sys, "argv", ["weft", *command.split()])
    bridge = ["--weave-bridge", "none", "--db-prefix", "/none/"] if "reset" in command else []
    assert main([*command.split(), *bridge]) == 1
    assert capsys.readouterr().err == f"weft: denied (sudo weft {command})\n"


@pytest.mark.parametrize("wrapped", [False, True])
def test_any_closed_file_names_sudo(wrapped: bool, monkeypatch, capsys) -> None:
    def refuse() -> None:
        error = PermissionError(13, "Permission denied", "/file")
        if wrapped:
            raise ConfigError("cannot open /file") from error
        raise error

    monkeypatch.setattr(about, "described", refuse)
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setattr(sys, "argv", ["weft", "version"])
    assert main(["version"]) == 1
    text = "cannot open /file" if wrapped else "permission denied for /file; run as root"
    assert capsys.readouterr().err == f"weft: {text} (sudo weft version)\n"


def test_a_group_without_its_command_prints_only_help(capsys) -> None:
    assert main(["policy"]) == 1
    output = capsys.readouterr()
    assert ("explain" in output.out, output.err) == (True, "")


def test_a_runtimes_closed_socket_is_not_an_unknown_container(tmp_path, monkeypatch) -> None:
    def refuse(*_: object) -> None:
        raise PermissionError(errno.EACCES, "Permission denied")

    monkeypatch.setattr(names, "_docker_sockets", lambda _: [tmp_path])
    monkeypatch.setattr(socket.socket, "connect", refuse)
    monkeypatch.setattr(names, "cri_sockets", list)
    monkeypatch.setenv("PATH", "")
    with pytest.raises(AccessDeniedError, match=f"permission denied for {tmp_path}"):
        names.find("no-such-container")


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("attach 10.2.1.1/24 web1 db1", "2 containers cannot share a fixed address"),
        ("attach -h shop --pid 1 web1 db1", "describe one container; give one name"),
        ("dns-add db1 shop", "give the name with -h: weft dns-add db1 -h shop"),
        ("attach 4fa3 net:default db1", "comes last: weft attach net:default 4fa3 db1"),
        ("attach web1 10.2.1.1/24", "the container comes last: weft attach 10.2.1.1/24 web1"),
        ("detach web1 net:default", "the container comes last: weft detach net:default web1"),
        ("attach 10.2.1.1/24", "attach: no container given"),
        ("dns-add 10.1.1.1/24 db1", "give a plain IP address"),
        ("expose web1", "run 'weft expose --network web1'; for a container, use weft attach"),
        ("expose net:shop_front", "run 'weft expose --network shop_front'"),
        ("hide net:shop", "run 'weft hide --network shop'"),
        ("--detach launch h2", "weft: the command comes first: weft launch --detach h2\n"),
        ("--password hush launch", "weft: the command comes first: weft launch ...\n"),
        ("peers status", "weft: the command comes first: weft status peers\n"),
        ("dns-lookup", "weft: Missing argument 'NAME'; see 'weft dns-lookup --help'"),
    ],
)
def test_arguments_in_the_wrong_place(words, said, capsys) -> None:
    assert main(words.split()) == 1
    assert said in capsys.readouterr().err
