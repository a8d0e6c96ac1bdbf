"""Commands whose options are one dataclass, with an annotated field for each option.

    @dataclass(frozen=True, kw_only=True)
    class Options:
        port: Annotated[int, typer.Option("--port", min=1)] = 6783

    @app.command()
    @takes(Options)
    def launch(options: Options) -> None: ...

:func:`takes` presents the fields to typer as the command's parameters, so that typer handles help,
environment variables and validation. :func:`arguments` turns such a dataclass back into a command
line.
"""

from __future__ import annotations

import dataclasses
import functools
import inspect
from collections.abc import Callable, Iterator, Sequence
from typing import Any, get_type_hints

from typer.models import ArgumentInfo, Context, OptionInfo


def takes(
    record: type, panels: Sequence[str] = ()
) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Adapt a function that takes one instance of the dataclass ``record`` to typer.

    The help shows ``panels`` in this order, and in each panel the fields in their order. Typer
    alone would order panels by the fields, whose order depends on inheritance. A parameter
    ``context`` of the function gets typer's context.
    """

    def decorate(function: Callable[..., None]) -> Callable[..., None]:
        extra = {"context": Context} if "context" in inspect.signature(function).parameters else {}

        @functools.wraps(function)
        def command(**values: Any) -> None:
            others = {name: values.pop(name) for name in extra}
            function(record(**values), **others)

        found = sorted(_fields(record), key=lambda each: _place(each[1], panels))
        command.__signature__ = inspect.Signature(  # type: ignore[attr-defined]
            [_parameter(field, hint) for field, _, hint in found]
            + [
                inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, annotation=Context)
                for name in extra
            ]
        )
        command.__annotations__ = {field.name: hint for field, _, hint in found} | extra
        return command

    return decorate


def arguments(options: object, record: type) -> list[str]:
    """Return the command line that gives a command of ``record`` these values.

    ``options`` may have further attributes. For a value of None the command uses its own default.
    """
    given: list[str] = []
    words: list[str] = []
    for field, info, _ in _fields(record):
        into = words if isinstance(info, ArgumentInfo) else given
        into.extend(_words(info, getattr(options, field.name)))
    return [*given, "--", *words] if words else given


def words_by_field(options: object, record: type) -> dict[str, list[str]]:
    """Return the words that each field contributes to :func:`arguments`."""
    return {
        each.name: _words(info, getattr(options, each.name)) for each, info, _ in _fields(record)
    }


_Info = ArgumentInfo | OptionInfo


def _words(info: _Info, value: Any) -> list[str]:
    if isinstance(info, ArgumentInfo):
        return [str(one) for one in value or ()]
    if isinstance(value, bool):
        return [_name(info)] if value else []
    each = value if isinstance(value, list | tuple) else [] if value is None else [value]
    # "=" so that a value beginning with "-" is not taken for another option
    return [f"{_name(info)}={one}" for one in each]


def _fields(record: type) -> Iterator[tuple[dataclasses.Field[Any], _Info, Any]]:
    """Yield each field with its typer information and its whole annotation."""
    hints = get_type_hints(record, include_extras=True)
    for field in dataclasses.fields(record):
        hint = hints[field.name]
        (info,) = (each for each in hint.__metadata__ if isinstance(each, _Info))
        yield field, info, hint


def _parameter(field: dataclasses.Field[Any], hint: Any) -> inspect.Parameter:
    default = inspect.Parameter.empty if field.default is dataclasses.MISSING else field.default
    kind = inspect.Parameter.KEYWORD_ONLY
    return inspect.Parameter(field.name, kind, default=default, annotation=hint)


def _place(info: _Info, panels: Sequence[str]) -> int:
    panel = info.rich_help_panel
    return panels.index(panel) + 1 if panel in panels else 0


def _name(info: OptionInfo) -> str:
    # within Annotated the first name is where typer otherwise has the default
    return str(info.default)
