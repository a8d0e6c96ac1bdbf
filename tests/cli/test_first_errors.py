"""The mistakes of a first day get a line that leads the right way."""

from __future__ import annotations

import os
import sys

import pytest

from weftnet.base.errors import AccessDeniedError, ConfigError, NetlinkError
from weftnet.cli.main import complain, main
from weftnet.containers.runtimes import names
from weftnet.containers.runtimes.docker import SocketDeniedError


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
    complain(error)
    assert capsys.readouterr().err.endswith(f"{end}\n")


def test_a_runtimes_closed_socket_is_not_an_unknown_container(tmp_path, monkeypatch) -> None:
    def refuse(*_: object) -> None:
        raise SocketDeniedError("permission denied")

    monkeypatch.setattr(names, "_docker_sockets", lambda _: [tmp_path])
    monkeypatch.setattr(names, "ask_socket", refuse)
    monkeypatch.setattr(names, "cri_sockets", list)
    monkeypatch.setenv("PATH", "")
    with pytest.raises(AccessDeniedError, match=f"permission denied for {tmp_path}"):
        names.find("no-such-container")


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("attach web1 db1", '"web1" is not an address; give one container, after its addresses'),
        ("attach -h shop web1 db1", "give one container"),
        ("dns-add db1 shop", "give the name with -h: weft dns-add db1 -h shop"),
    ],
)
def test_arguments_in_the_wrong_place(words, said, capsys) -> None:
    assert main(words.split()) == 1
    assert said in capsys.readouterr().err


def test_help_begins_with_what_a_newcomer_needs(capsys) -> None:
    main(["--help"])
    text = capsys.readouterr().out
    assert text.index("weft launch --detach") < text.index("weft status") < text.index("Options")
    main(["launch", "--help"])
    options = capsys.readouterr().out.partition("Common options")[2]
    assert options.index("--detach") < options.index("Peers and identity")
