"""Tests that a join token in the wrong argument is never printed, stored or sent.

The error shows the correct command instead.
"""

from __future__ import annotations

import hashlib
from pathlib import Path

import pytest

from tests.cli.launch.test_stored import launch
from weftnet.base.errors import ConfigError
from weftnet.cli import client
from weftnet.cli.commands import launch as launch_command
from weftnet.cli.commands.kube import launch_arguments
from weftnet.cli.hints import has_token, refuse_stray_tokens
from weftnet.cli.main import main
from weftnet.members.tokens import ADDRESSES_MAX, Token


def token(addresses: int = 1) -> str:
    random = hashlib.sha512(bytes([addresses])).digest()
    return Token(random[:32], random[32:48], (("192.0.2.1", 6783),) * addresses).encode()


TOKEN = token()
FORMS = {
    "whole": TOKEN,
    "upper": TOKEN.upper(),
    "capitalised": TOKEN.capitalize(),
    "cut": TOKEN[:70],
    "first characters": TOKEN[:18],
    "headless": TOKEN[3:],
    "mistyped": f"{TOKEN[:7]}0{TOKEN[8:]}",
    "quoted": f"\u201c{TOKEN}\u201d",
    "not UTF-8": f"{TOKEN}\udcff",
}


@pytest.fixture(autouse=True)
def nothing_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    for module, name in ((client, "_request"), (launch_command, "check_kernel")):
        monkeypatch.setattr(module, name, lambda *_, **__: pytest.fail("the command has run"))


@pytest.mark.parametrize("text", FORMS.values(), ids=FORMS)
@pytest.mark.parametrize(
    "line",
    [
        *("{}", "join {}", "help {}", "--join {}", "launch {}", "launch --detach -- {}"),
        *("launch --join-file {}", "launch --token={}", "launch --join{}", "launch --port {}"),
        *("connect {}", "connect --join {}", "forget {}", "ping {}", "status {}", "stop {}"),
        *("invite {}", "network {}", "control {}"),
    ],
)
def test_a_stray_token_gets_the_right_command(line: str, text: str, capsys) -> None:
    assert main([word.format(text) for word in line.split()]) == 1
    hint = "to join a network, run 'weft launch --detach --join TOKEN'"
    assert capsys.readouterr() == ("", f"weft: a token is no peer, name or file; {hint}\n")


@pytest.mark.parametrize(
    "line",
    ["--join {} launch", "--join={} launch", "invite --cancel --uses {}", "version --password={}"],
)
def test_a_usage_error_does_not_quote_a_token(line: str, capsys) -> None:
    assert main(line.format(TOKEN).split()) == 1
    said = capsys.readouterr().err
    assert said.count("\n") == 1
    assert TOKEN[5:25] not in said


def test_the_error_of_a_variable_does_not_quote_a_token(capsys, monkeypatch) -> None:
    monkeypatch.setenv("WEAVE_PORT", TOKEN)
    assert main(["launch"]) == 1
    assert "'TOKEN'" in capsys.readouterr().err


def test_a_token_among_a_pods_peers() -> None:
    with pytest.raises(ConfigError, match=r"^KUBE_PEERS: a token is no peer, [a-z ;]+$"):
        launch_arguments({"KUBE_PEERS": f"192.0.2.1 {TOKEN}"})


def test_a_token_among_the_stored_options(tmp_path: Path, capsys) -> None:
    with pytest.raises(ConfigError, match=r"weft\.env: a token is no peer"):
        launch(tmp_path, TOKEN, "")
    assert launch(tmp_path, TOKEN, "--no-stored-options h2") == launch(tmp_path, "", "h2")
    assert TOKEN[5:25] not in capsys.readouterr().err


def test_the_hint_for_a_container() -> None:
    with pytest.raises(ConfigError, match="create the node's container with --join TOKEN"):
        refuse_stray_tokens(["docker-node", TOKEN])


@pytest.mark.parametrize(
    "line",
    [
        f"launch --detach --join {TOKEN} h2",
        f"launch --join={TOKEN}",
        f"launch --join {TOKEN[:20]} {TOKEN[20:]}",
        f"docker-node --join {TOKEN}",
        f"invite --cancel {TOKEN}",
        f"launch --password {TOKEN}",
        "connect weft1 weft12.example.org weft1database weft1headquarters",
        f"attach {'234567abcdef' * 6} {'x' * 100}",
    ],
)
def test_what_is_no_stray_token(line: str) -> None:
    refuse_stray_tokens(line.split())


def test_the_beginning_of_any_token_is_recognised() -> None:
    assert all(has_token(token(count)[:18]) for count in range(1, ADDRESSES_MAX + 1))


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("join", "run 'weft launch --detach --join TOKEN'"),
        ("network create shop", "run 'docker network create -d weave --ipam-driver weave NAME'"),
    ],
)
def test_commands_of_other_tools_get_a_hint(line: str, said: str, capsys) -> None:
    assert main(line.split()) == 1
    assert said in capsys.readouterr().err
