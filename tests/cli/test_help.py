"""Tests of the help of all commands: its opening, what it omits, and that it fits the terminal."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

import pytest
import typer

from tests.cli.test_hints import on_a_terminal
from tests.control.processes import weft
from tests.docs.pages import Page
from weftnet.cli import terminal
from weftnet.cli.commands.compat import REMOVED
from weftnet.cli.help import WIDTH, options_of
from weftnet.cli.main import app, main
from weftnet.options.declaration import Panel

ROOT: Any = typer.main.get_command(app)
INTERNAL_COMMANDS = {
    *("control", "router", "reload", "docker-node", "docker-uninstall", "host-uninstall"),
    "host-init",
    *(f"kube-{each}" for each in ("init", "node", "spare", "uninstall")),
}
INTERNAL_OPTIONS = {
    *("--kubernetes", "--ready-file", "--control-socket", "--proc-path", "--host-root", "--loops"),
    *("--print-peer-name", "--capture", "--password", "--legacy-veth-names"),
}


def walk(command: Any, *path: str) -> Iterator[tuple[tuple[str, ...], Any]]:
    """Yield each command that has a help, with the words that run it."""
    yield path, command
    for name, inner in getattr(command, "commands", {}).items():
        if name not in REMOVED:
            yield from walk(inner, *path, name)


def terms(text: str) -> set[str]:
    """Return the words of the left column of a help's lists."""
    found = re.findall(r"(?m)^  (\S+(?: \S+)*)", text)
    return {
        word for term in found if not term.startswith("weft ") for word in re.split(",? ", term)
    }


def printed(capsys: pytest.CaptureFixture[str], *words: str) -> str:
    assert main(list(words)) == 0
    return capsys.readouterr().out


@pytest.mark.parametrize("is_terminal", [False, True], ids=["pipe", "terminal"])
def test_no_name_is_truncated_and_no_example_is_wrapped(is_terminal, capsys, monkeypatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setattr(terminal, "is_terminal", lambda: is_terminal)
    monkeypatch.setattr("sys.stdout.isatty", lambda: is_terminal)
    commands = list(walk(ROOT))
    assert len(commands) > 55
    for path, command in commands:
        text = printed(capsys, *path, "--help")
        if path == ("launch",):
            text += printed(capsys, "help", "options")
        lines = text.splitlines()
        assert max(map(terminal.display_width, lines)) <= WIDTH == 80, path
        names = {name for each in options_of(command) for name in each.opts + each.secondary_opts}
        names |= set(getattr(command, "commands", ())) - INTERNAL_COMMANDS
        hidden = {name for name, each in getattr(command, "commands", {}).items() if each.hidden}
        assert names - hidden <= terms(text), path
        examples = re.findall(r"(?m)^  .*", f"{command.help}\n{command.epilog}")
        assert set(examples) <= set(lines), path


@pytest.mark.slow
def test_a_terminal_gets_the_text_of_a_pipe() -> None:
    code, screen = on_a_terminal("", "launch", "--help")
    plain = re.sub(r"\x1b\[\d+m|\r", "", screen)
    assert (code, plain.strip()) == (0, weft("launch", "--help").stdout.strip())


def test_the_help_begins_with_the_encrypted_join(capsys) -> None:
    text = printed(capsys, "--help")
    assert [line.split("  ")[1] for line in text.splitlines()[5:9]] == [
        "weft launch --detach",
        "weft invite",
        "weft launch --detach --join TOKEN",
        "docker run --net=weave IMAGE",
    ]


def test_no_example_launches_an_open_network_by_address() -> None:
    texts = "\n".join(f"{command.help}\n{command.epilog}" for _, command in walk(ROOT))
    examples = re.findall(r"(?m)^  weft ((?:launch|control|docker-node)\b.*?)(?:  .*)?$", texts)
    assert len(examples) > 8
    for name, *words in map(str.split, examples):
        given = ROOT.commands["launch"].make_context(name, words).params
        assert given["password_file"] or not given["peers"], words


def test_the_help_of_launch_is_one_screen_and_names_the_rest(capsys) -> None:
    text = printed(capsys, "launch", "--help")
    assert len(text.splitlines()) <= 25
    assert text.index("  -d, --detach") < text.index("  --join TOKEN") < text.index("--adopt")
    assert "weft help options" in text
    assert "reference/commands.md" in text
    complete = printed(capsys, "help", "options")
    places = [complete.index(f"\n{panel}:\n") for panel in Panel if panel is not Panel.INTERNAL]
    assert places == sorted(places)


def test_what_only_services_use_is_in_one_table_of_the_reference(capsys) -> None:
    hidden = options_of(ROOT.commands["launch"], hidden=True)
    assert {option.opts[0] for option in hidden} == INTERNAL_OPTIONS
    assert not terms(printed(capsys, "help", "options")) & INTERNAL_OPTIONS
    assert not terms(printed(capsys, "--help")) & INTERNAL_COMMANDS
    table = Page("reference/commands.md", Panel.INTERNAL).text
    rows = set(re.findall(r"(?m)^\| (?:`|<code>)(?:weft )?([\w-]+)", table))
    assert rows >= INTERNAL_COMMANDS | INTERNAL_OPTIONS


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("conect", "did you mean 'weft connect'?"),
        ("kube-nod", "did you mean 'weft kube-node'?"),
        ("launch --pasword", "options: --no-password, --password-file)"),
        ("launch --kubernets", "options: --kubernetes)"),
    ],
)
def test_a_typo_gets_a_hidden_name_only_if_no_other_fits(words, said, capsys) -> None:
    assert main(words.split()) == 1
    assert said in capsys.readouterr().err
