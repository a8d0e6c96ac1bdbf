"""Rewrites typer's usage errors as one line that begins with the option."""

from __future__ import annotations

from typing import Any

import typer

from weftnet.cli.hints import similar


def usage_problem(err: typer.TyperException) -> str:
    """Return what is wrong with a command line, without a remedy."""
    context = getattr(err, "ctx", None)
    param = getattr(err, "param", None)
    unknown: Any = err
    if getattr(unknown, "possibilities", None) and context is not None:
        unknown.possibilities = _similar_options(unknown.option_name, context.command)
    message = err.message if param is not None and err.message else err.format_message()
    message = " ".join(message.split()).rstrip(".")
    if param is not None and param.param_type_name == "option":
        return f"{param.opts[-1]}: {message}"
    return message


def _similar_options(typo: str, command: Any) -> list[str]:
    options = [each for each in command.params if each.param_type_name == "option"]
    known = {name: each for each in options for name in (*each.opts, *each.secondary_opts)}
    return similar(typo, ["--help", *(name for name in known if not known[name].hidden)], known)
