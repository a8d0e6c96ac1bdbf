"""Converts the options of ``weft launch`` to the words of a command line, and back."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import typer

from weftnet.base.errors import ConfigError, StartRefusedError
from weftnet.cli.tree import load_command
from weftnet.cli.usage import usage_problem
from weftnet.options.declaration import declared, words_by_field
from weftnet.options.node import LaunchOptions
from weftnet.options.settings import ONCE

#: Maps each field of LaunchOptions that is set to its words on a command line.
Words = dict[str, list[str]]


def parse(words: Sequence[str], path: str = "") -> Any:
    """Parse the arguments of ``weft launch`` and this process's variables; return typer's context.

    Raises:
        ConfigError: an argument is invalid.
        StartRefusedError: an argument is invalid, and the arguments come from the file ``path``.
    """
    try:
        return load_command("launch").make_context("launch", list(words))
    except (typer.TyperException, ConfigError) as err:
        problem = str(err) if isinstance(err, ConfigError) else usage_problem(err)
        if path:
            raise StartRefusedError(f"{path}: {problem}") from err
        raise ConfigError(f"{problem}; see 'weft help options'") from err


def options_of(context: typer.Context) -> LaunchOptions:
    """Return the options that :func:`parse` has found."""
    found = LaunchOptions(**context.params)
    # Convert the paths here, because typer converts values only when it calls a command.
    paths: dict[str, Any] = {
        name: Path(value)
        for name, option in declared(LaunchOptions).items()
        if option.kind in (Path, Path | None) and (value := getattr(found, name)) is not None
    }
    return replace(found, **paths)


def given(options: LaunchOptions, typed: frozenset[str] = frozenset()) -> Words:
    """Return the options to store: no password, and default values only if they were ``typed``."""
    usual = words_by_field(LaunchOptions(), LaunchOptions)
    return {
        name: words
        for name, words in storable(options).items()
        if words and (name in typed or words != usual[name])
    }


def storable(options: LaunchOptions) -> Words:
    """Return the words of all options that may be stored, with absolute paths for the service."""
    paths: dict[str, Any] = {
        name: value.absolute() for name, value in vars(options).items() if isinstance(value, Path)
    }
    if options.adopt_db:  # this path is a str, because "" means no file
        paths["adopt_db"] = str(Path(options.adopt_db).absolute())
    found = words_by_field(replace(options, password=None, **paths), LaunchOptions)
    return {name: words for name, words in found.items() if name not in ONCE}


def command_line(words: Words) -> list[str]:
    """Join options and peers into a command line.

    "--" is inserted before the peers only if necessary, so that people can append options.
    """
    peers = words.get("peers", [])
    options = [word for name, each in words.items() if name != "peers" for word in each]
    return [*options, *(["--"] if any(each.startswith("-") for each in peers) else []), *peers]


def explicit(context: typer.Context) -> frozenset[str]:
    """Return the fields of the options that the command line or a variable sets."""
    return typed_in(context) | _from(context, "ENVIRONMENT")


def typed_in(context: typer.Context) -> frozenset[str]:
    """Return the fields of the options on the command line."""
    return _from(context, "COMMANDLINE")


def _from(context: typer.Context, origin: str) -> frozenset[str]:
    sources = {name: context.get_parameter_source(name) for name in context.params}
    return frozenset(
        name
        for name, source in sources.items()
        if source is not None and source.name == origin and context.params[name] != ()
    )
