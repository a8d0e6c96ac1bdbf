"""Converts the declarations in :mod:`weftnet.options` into typer's parameters."""

import functools
import inspect
import os
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Any

import typer

from weftnet.base.errors import ConfigError
from weftnet.options import common
from weftnet.options.declaration import POSITIONAL, Option, Panel, declared


def takes(group: type) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Return a decorator for a command that takes its options as one instance of ``group``.

    Typer sees one parameter for each field of ``group``. If the command has a parameter
    ``context``, that parameter gets typer's context.
    """

    def decorate(function: Callable[..., None]) -> Callable[..., None]:
        extra = {"context"}.intersection(inspect.signature(function).parameters)

        @functools.wraps(function)
        def command(**values: Any) -> None:
            others = {name: values.pop(name) for name in extra}
            function(group(**values), **others)

        keyword = functools.partial(inspect.Parameter, kind=inspect.Parameter.KEYWORD_ONLY)
        own = inspect.get_annotations(group)
        options = sorted(declared(group).items(), key=lambda item: item[0] not in own)
        parameters = [keyword(name, annotation=typer.Context) for name in extra] + [
            keyword(name, annotation=each.kind, default=_parameter(each, _default(each)))
            for panel in Panel  # the help shows panels in the order of their first options
            for name, each in options
            if each.panel is panel
        ]
        command.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
        command.__annotations__ = {each.name: each.annotation for each in parameters}
        return command

    return decorate


def _default(option: Option) -> Any:
    if option.if_set is None:
        return option.default
    # Read the variable here: typer would parse it, but Weave Net treats even "0" as true.
    variable, value = option.if_set
    return lambda: value if os.environ.get(variable) else option.default


def _parameter(option: Option, *default: Any) -> Any:
    """Return typer's declaration of an option.

    The options of a class pass a ``default``. Options within ``Annotated`` do not, because typer
    accepts none there. Only the options of a class are numerous enough to need headings (panels).
    """

    def validate(value: Any) -> Any:
        try:
            return option.validate(value)
        except ConfigError as err:
            raise typer.BadParameter(str(err)) from err

    if option.name == POSITIONAL:
        return typer.Argument(None, metavar=option.metavar, show_default=False, help=option.help)
    return typer.Option(
        *default,
        *filter(None, (option.name, option.short)),
        help=option.help,
        rich_help_panel=option.panel.value if default else None,
        hidden=option.panel is Panel.INTERNAL,
        metavar=option.metavar or "|".join(option.choices) or None,
        show_default=option.show_default or option.kind is not bool,
        min=option.min,
        max=option.max,
        readable=option.readable,
        envvar=option.envvar or None,
        callback=validate if option.check or option.choices else None,
        autocompletion=(lambda: list(option.choices)) if option.choices else None,
    )


_NODE_BRIDGE = common.BRIDGE._replace(
    help="Bridge that containers attach to.", show_default="the node's"
)
NodeBridge = Annotated[str | None, _parameter(_NODE_BRIDGE)]
DbPrefix = Annotated[str, _parameter(common.DB_PREFIX)]
HostRoot = Annotated[str, _parameter(common.HOST_ROOT)]
ControlSocket = Annotated[Path, _parameter(common.CONTROL_SOCKET)]
HttpAddr = Annotated[str, _parameter(common.HTTP_ADDR._replace(help="Where to reach the node."))]
Networks = Annotated[
    list[str] | None,
    typer.Option("--network", metavar="NAME", help="Name of a network. Repeatable."),
]
AsJson = Annotated[bool, typer.Option("--json", help="Print JSON.")]
