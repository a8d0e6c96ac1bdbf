"""Tests of declared options: parsing by typer and the router, and conversion back to arguments."""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import get_args

import pytest
import typer

from weftnet.cli.options import takes
from weftnet.cli.processes import control_argv, router_argv
from weftnet.options.declaration import Option, declared
from weftnet.options.node import ControlOptions, LaunchOptions, RouterOptions
from weftnet.options.parsing import parse_options
from weftnet.router.settings import parse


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
    policy_domain_min_ttl=600,
    policy_resolvers="192.0.2.53,192.0.2.54",
)
PLAIN = LaunchOptions(nickname="n", log_level="info")


def test_every_option_is_given() -> None:
    for field in dataclasses.fields(LaunchOptions):
        assert getattr(GIVEN, field.name) != getattr(PLAIN, field.name), field.name


@pytest.mark.parametrize("options", [GIVEN, PLAIN], ids=["given", "defaults"])
def test_options_of_launch_reach_control_and_router(options: LaunchOptions) -> None:
    passed = _parsed(ControlOptions, control_argv(options)[5:])
    for field in dataclasses.fields(ControlOptions):
        assert getattr(passed, field.name) == getattr(options, field.name), field.name
    assert parse_options(ControlOptions, "weft control", control_argv(options)[5:]) == passed
    router = _parsed(RouterOptions, router_argv(options)[4:])
    for field in dataclasses.fields(RouterOptions):
        assert getattr(router, field.name) == getattr(options, field.name), field.name
    assert parse(router_argv(options)[4:]) == router
    assert "secret" not in repr(options)
    assert "secret" not in " ".join(control_argv(options) + router_argv(options))


def test_the_shape_of_a_command_line() -> None:
    plain = control_argv(PLAIN)
    assert not [word for word in plain if word == "--" or word.startswith("--name=")]
    more = dataclasses.replace(
        PLAIN, peers=["-x"], name="-5", resume=True, allow_overlap=["a", "b"]
    )
    assert [word for word in control_argv(more) if word not in plain] == [
        *("--name=-5", "--resume", "--allow-overlap=a", "--allow-overlap=b", "--", "-x"),
    ]
