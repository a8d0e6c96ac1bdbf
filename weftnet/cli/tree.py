"""Lists the commands of ``weft``, and imports a command's module only when it is needed.

To add a command, register it with the ``app`` of a module in :mod:`weftnet.cli.commands`, and list
it in :data:`COMMANDS`. ``typer.main.get_command(weftnet.cli.main.app).commands`` is a mapping of
all commands, in the order of the help, for completion and for the generated reference.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator, Mapping
from importlib import import_module
from typing import Any, Final

import typer
from typer.core import TyperGroup

from weftnet.base.errors import ConfigError
from weftnet.base.importing import importing
from weftnet.cli.help import help_text, summary
from weftnet.cli.hints import command_first, joining, refuse_stray_tokens, similar
from weftnet.options.declaration import Panel

#: The variable that names the settings file to a service or a background node.
ENV_FILE_VARIABLE: Final = "WEFT_ENV_FILE"
#: The variable in which a supervisor passes its state to the release that it executes.
INHERITED_VARIABLE: Final = "WEFT_INHERITED"

_NODE: Final = "Node"
_MEMBERS: Final = "Members"
_CONTAINERS: Final = "Containers"
_ADDRESSES: Final = "IP address management"
_DNS: Final = "DNS"
_HOST: Final = "Host"
_DIAGNOSIS: Final = "Diagnostics"
#: The heading of the commands that the help omits. The reference and the man pages list them.
_SERVICES: Final = Panel.INTERNAL

#: Maps each command to its module and its heading in ``weft --help``, in the order of the help.
COMMANDS: Final = {
    "launch": ("launch", _NODE),
    "set": ("settings", _NODE),
    **dict.fromkeys(("stop", "status"), ("node", _NODE)),
    "ui": ("ui", _NODE),
    **dict.fromkeys(("report", "connect", "forget"), ("node", _NODE)),
    "backup": ("backup", _NODE),
    **dict.fromkeys(("drain", "reset", "hand-back"), ("leave", _NODE)),
    **dict.fromkeys(("invite", "members", "revoke", "admin"), ("members", _MEMBERS)),
    **dict.fromkeys(("attach", "detach"), ("attach", _CONTAINERS)),
    **dict.fromkeys(("ps", "network"), ("networks", _CONTAINERS)),
    **dict.fromkeys(("attach-bridge", "bridge-type"), ("attach", _CONTAINERS)),
    **dict.fromkeys(("prime", "rmpeer"), ("ipam", _ADDRESSES)),
    **dict.fromkeys(
        ("dns-add", "dns-remove", "dns-claim", "dns-lookup", "dns-args"), ("names", _DNS)
    ),
    **dict.fromkeys(("expose", "hide"), ("host", _HOST)),
    "setup-cni": ("cni", _HOST),
    "ping": ("ping", _DIAGNOSIS),
    "doctor": ("doctor", _DIAGNOSIS),
    "audit": ("attach", _DIAGNOSIS),
    "policy": ("policy", _DIAGNOSIS),
    "demo": ("demo", _DIAGNOSIS),
    **dict.fromkeys(("version", "help"), ("about", _DIAGNOSIS)),
    **dict.fromkeys(("control", "router"), ("daemons", _SERVICES)),
    "reload": ("settings", _SERVICES),
    "host-init": ("daemons", _SERVICES),
    **dict.fromkeys(("docker-node", "docker-uninstall"), ("container", _SERVICES)),
    **dict.fromkeys(("kube-init", "kube-node", "kube-spare"), ("kube", _SERVICES)),
    "kube-uninstall": ("kube", _SERVICES),
    "host-uninstall": ("leave", _SERVICES),
}
_LISTED: Final = [name for name, (_, panel) in COMMANDS.items() if panel != _SERVICES]
#: The module of all other commands, which are kept for Weave Net's scripts.
_HIDDEN: Final = "compat"


class _Context(typer.Context):
    def get_help(self) -> str:
        """Return the command's help in our format, because typer's format truncates long names."""
        return help_text(self.command, self.command_path)


class Root(TyperGroup):
    """The command ``weft`` itself."""

    context_class = _Context

    def __init__(self, **settings: Any) -> None:
        settings["commands"] = _Commands()
        super().__init__(**settings)

    def list_commands(self, ctx: Any) -> list[str]:  # noqa: ARG002
        """Return the names of the visible commands, without importing them."""
        return _LISTED

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Parse the arguments. Raises ConfigError for a stray token, or text that is not UTF-8."""
        if not ctx.resilient_parsing:
            refuse_stray_tokens(args)
        for word in args:
            if not word.isascii() and any("\ud800" <= char <= "\udfff" for char in word):
                raise ConfigError(f"{ascii(word)[1:-1]}: this argument is not valid UTF-8")
        return super().parse_args(ctx, args)

    def resolve_command(self, ctx: Any, args: list[str]) -> tuple[str | None, Any, list[str]]:
        """Find the command. Raises ConfigError, with similar names, if it does not exist."""
        if args[0] not in self.commands and not ctx.resilient_parsing:
            if hint := command_first(args, COMMANDS):
                raise ConfigError(hint)
            if args[0] == "join":
                raise ConfigError(f"No such command 'join'; {joining()}")
            meant = " or ".join(f"'weft {name}'" for name in similar(args[0], _LISTED, COMMANDS))
            hint = f"; did you mean {meant}?" if meant else ""
            raise ConfigError(f"No such command '{args[0]}'{hint}; see 'weft --help'")
        return super().resolve_command(ctx, args)


class _Commands(Mapping[str, Any]):
    def __getitem__(self, name: str) -> Any:
        return load_command(name)

    def __iter__(self) -> Iterator[str]:
        return iter((*COMMANDS, *_load(_HIDDEN)))

    def __len__(self) -> int:
        return len(COMMANDS) + len(_load(_HIDDEN))


def load_command(name: str) -> Any:
    """Return the command of this name. Raises KeyError if there is none."""
    return _load(COMMANDS[name][0] if name in COMMANDS else _HIDDEN)[name]


@functools.cache
def _load(module: str) -> Mapping[str, Any]:
    """Import a module of :mod:`weftnet.cli.commands`, and return its commands by name."""
    with importing():
        app = import_module(f"weftnet.cli.commands.{module}").app
        commands = typer.main.get_group(app).commands
    for name, command in commands.items():
        _prepare(command, COMMANDS[name][1] if name in COMMANDS else None)
    return commands


def _prepare(command: Any, panel: str | None) -> None:
    """Give a command our help format, its heading, and its first sentence as its summary."""
    command.short_help = summary(command.help or "")
    command.context_class, command.rich_help_panel = _Context, panel
    for inner in getattr(command, "commands", {}).values():
        _prepare(inner, "Commands")
