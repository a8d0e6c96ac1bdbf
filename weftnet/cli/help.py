"""The arrangement of ``weft --help``: commands in groups, each with one sentence."""

from __future__ import annotations

import inspect
from typing import Final

import typer
from typer.models import CommandInfo

_GROUPS: Final = {
    "Node": (
        *("launch", "stop", "status", "ui", "report", "connect", "forget"),
        *("drain", "reset", "hand-back"),
    ),
    "Containers": ("attach", "detach", "ps", "attach-bridge", "bridge-type"),
    "Addresses": ("prime", "rmpeer"),
    "Names of containers": ("dns-add", "dns-remove", "dns-lookup", "dns-args"),
    "Host": ("expose", "hide", "setup-cni"),
    "Diagnosis": ("doctor", "audit", "demo", "version", "help"),
    "Parts of a node, for service managers and Kubernetes": (
        *("control", "router", "kube-init", "kube-node", "kube-spare"),
    ),
}


def arrange(app: typer.Typer) -> None:
    """Group the commands of ``app``, and join the lines of each paragraph of their help."""
    parts = [part.typer_instance for part in app.registered_groups]
    commands = {
        name_of(command): command
        for part in (app, *parts)
        if part is not None
        for command in part.registered_commands
    }
    app.registered_commands = [
        _arranged(commands[name], group) for group, names in _GROUPS.items() for name in names
    ] + [command for command in commands.values() if command.hidden]
    app.registered_groups = []


def add_group(app: typer.Typer, name: str, group: typer.Typer, panel: str) -> None:
    """Add a command that has commands of its own, to one of the groups of ``app``."""
    for command in group.registered_commands:
        _arranged(command, "Commands")
    app.add_typer(group, name=name, short_help=group.info.help, rich_help_panel=panel)


def name_of(command: CommandInfo) -> str:
    """Return the word by which a command is called."""
    if command.name:
        return command.name
    assert command.callback is not None
    return command.callback.__name__.strip("_").replace("_", "-")


def _arranged(command: CommandInfo, group: str) -> CommandInfo:
    text = inspect.cleandoc(command.help or inspect.getdoc(command.callback) or "")
    paragraphs = [" ".join(part.split("\n")) for part in text.split("\n\n")]
    command.help = "\n\n".join(paragraphs)
    command.short_help = paragraphs[0].partition(". ")[0].rstrip(".") + "."
    command.rich_help_panel = group
    return command
