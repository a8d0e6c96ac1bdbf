"""Implements ``weft launch --detach``, which starts or updates a node in the background.

When the command succeeds, the node runs with the given options, whether or not it ran before.

Ref: docs/operate/service.md#stored-options.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

import typer

from weftnet.base.errors import ConfigError
from weftnet.cli.launch import converge, joining, running, service, split_units
from weftnet.cli.launch.converge import Outcome
from weftnet.cli.launch.host_checks import check_mtu, check_take_over
from weftnet.cli.launch.request import UNSTORED, Request
from weftnet.cli.launch.stored import Launch, Stored
from weftnet.cli.legacy import variable_warnings
from weftnet.cli.terminal import notify
from weftnet.control.password import refuse_peers
from weftnet.control.run_lock import already_running
from weftnet.doctor.weave_docker import find_dependents
from weftnet.options.node import LaunchOptions

if TYPE_CHECKING:
    from weftnet.members.tokens import Token


def detach(
    options: LaunchOptions, context: typer.Context, token: Token | None, *, has_stored: bool
) -> None:
    """Start or update the node, and join a network by ``token`` if there is one.

    ``has_stored`` is True for the host's own node. An additional node, which has another control
    socket, stores no options.

    Raises:
        WeftError: the node does not run with these options, or the join has failed.
    """
    check_mtu(options)
    for line in variable_warnings(os.environ, in_pod=False):
        notify(line)
    if options.standby:
        raise ConfigError("--detach: cannot be combined with --standby; omit one of them")
    environ, summary = converge.node_environ(), ""
    with converge.one_at_a_time(options.control_socket):
        launch = Launch.of(context, options, Stored() if has_stored else None)
        own = launch.options()
        if token is None and launch.adds_peers(options):
            refuse_peers(own)
        has_restarted = has_stored and split_units.replace()
        node = running.find(own.control_socket)
        if node is not None and (outcome := _update(node, launch, environ)):
            joined = None if token is None else joining.ask_node(own, token)
        elif running.is_running(own):
            _join_or_confirm(options, context, launch, token)
            return
        else:
            check_take_over(own)
            joined = None if token is None else joining.join_stopped(own, launch.explicit(), token)
            outcome, summary = converge.start(launch, environ)
    if has_restarted:
        outcome.changed, outcome.node = True, "restarted"
    if summary:
        notify(summary)
        # The node logs these warnings too, but nobody reads the log of a detached launch.
        for line in find_dependents(options):
            notify(line)
    if joined is not None or (own.peers and outcome.node != "kept"):
        joining.check_connected(own, joined)
    if joined is not None:
        outcome.record_join(joined.applied)
        if outcome.node != "started":
            joining.announce_running(joined)
    if options.as_json:
        outcome.print_json()


def _update(node: running.Node, launch: Launch, environ: dict[str, str]) -> Outcome | None:
    """Change the service or a background node. Return None for any other node, or if it ends.

    A background node takes over the caller's program and variables.
    """
    request = Request(launch.edit, moves=node.is_in_background())
    if request.moves:
        request.variables = {name: environ[name] for name in UNSTORED if name in environ}
    elif not service.runs(node.pid):
        return None
    with converge.turn_at(node, launch.options().control_socket, environ) as turn:
        if turn is None:
            return None
        outcome = converge.update(launch, turn, request, node.note, is_service=not request.moves)
    outcome.changed |= bool(launch.path) and service.enable()
    return outcome


def _join_or_confirm(
    options: LaunchOptions, context: typer.Context, launch: Launch, token: Token | None
) -> None:
    """Handle a running node that neither our unit nor ``--detach`` have started.

    With a token, the node joins. Otherwise the function confirms that the node has these options,
    or raises ConfigError.
    """
    own, outcome = launch.options(), Outcome()
    node = running.find(own.control_socket)
    if token is not None:
        outcome.record_join(joining.join_running(options, context, token).applied)
    elif node is None or (note := node.note) is None or not note.is_detached:
        raise already_running(node and node.pid)
    elif launch.changes() or node.difference(own, launch.explicit().union(note.typed)):
        raise already_running(node.pid)
    else:  # for example, the user's own systemd unit runs the node
        converge.wait_for_api(own.http_addr)
        notify(converge.KEPT)
    if options.as_json:
        outcome.print_json()
