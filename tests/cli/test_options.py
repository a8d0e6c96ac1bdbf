"""Tests of declared options: their parsing, and their way to control and the router."""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import get_args

import pytest
import typer

from tests.control.processes import Running
from weftnet.base.standby import UNREADY
from weftnet.cli.launch.arguments import command_line
from weftnet.cli.options import takes
from weftnet.cli.processes import control_argv, router_argv
from weftnet.options.declaration import Option, declared, words_by_field
from weftnet.options.groups import decode
from weftnet.options.node import ControlOptions, LaunchOptions, RouterOptions


def _parsed[R](record: type[R], argv: list[str]) -> R:
    """Return the record that a command with these arguments receives."""
    seen: list[R] = []
    app = typer.Typer()
    app.command()(takes(record)(seen.append))
    typer.main.get_command(app).main(argv, standalone_mode=False)
    return seen[0]


def _other_value(option: Option) -> object:
    """Return a valid value that is not the default; a text looks like an option."""
    if option.choices:
        return next(each for each in option.choices if each != option.default)
    kind, *_ = get_args(option.kind) or [option.kind]
    if kind is int:
        return option.max or (option.default or 0) + 1
    text = f"{option.name} x"
    return {bool: True, str: text, Path: Path(text), list[str]: ["-a", text]}[kind]


#: Every option with a value of its own.
GIVEN = dataclasses.replace(
    LaunchOptions(**{name: _other_value(each) for name, each in declared(LaunchOptions).items()}),
    bridge="br",
    host="10.0.0.1",
    mtu="1400",
    password="secret",
    ipalloc_range="",
    http_addr="",
    no_masq_cidrs="192.0.2.0/24,2001:db8::/64",
    policy_domain_min_ttl=600,
    policy_resolvers="192.0.2.53,192.0.2.54",
)
PLAIN = LaunchOptions(nickname="n", log_level="info")


def test_every_option_is_given() -> None:
    for field in dataclasses.fields(LaunchOptions):
        assert getattr(GIVEN, field.name) != getattr(PLAIN, field.name), field.name


@pytest.mark.parametrize("options", [GIVEN, PLAIN], ids=["given", "defaults"])
def test_words_mean_their_options(options: LaunchOptions) -> None:
    assert _parsed(LaunchOptions, command_line(words_by_field(options, LaunchOptions))) == options


@pytest.mark.parametrize("options", [GIVEN, PLAIN], ids=["given", "defaults"])
def test_options_of_launch_reach_control_and_router(options: LaunchOptions) -> None:
    for group, argv in ((ControlOptions, control_argv), (RouterOptions, router_argv)):
        passed = decode(argv(options)[-1], group)
        assert vars(passed) == {name: getattr(options, name) for name in declared(group)}
        assert "secret" not in " ".join(argv(options))
    assert "secret" not in repr(options)


def test_a_path_need_not_be_utf_8() -> None:
    options = ControlOptions(password_file=Path("/caf\udce9"))
    assert decode(control_argv(options)[-1], ControlOptions) == options


def test_the_options_of_another_release_are_understood() -> None:
    assert decode('{"port":7000,"retired":true}', RouterOptions) == RouterOptions(port=7000)


@pytest.mark.slow
def test_control_sends_a_refusal_to_its_supervisor(tmp_path: Path) -> None:
    options = ControlOptions(control_socket=tmp_path / "router.sock", adopt_db="x")
    with Running(tmp_path, control_argv(options)[1:]) as control:
        assert control.wait() == 1
        refusal = control.stderr.removeprefix("weft: ").strip()
        assert refusal.startswith("--adopt-db: ")
        assert control.notified(f"{UNREADY}={refusal}") == 1
