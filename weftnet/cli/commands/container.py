"""Implements ``weft docker-node`` and ``docker-uninstall``, for a node in a Docker container.

Ref: docs/start/install.md#a-node-as-a-container.
"""

from __future__ import annotations

import anyio
import typer

from weftnet.base.errors import ConfigError

app = typer.Typer()

_NODE = """
Run the node in a Docker container. It takes the options and peers of weft launch. The container
needs --privileged --net=host --pid=host -v /:/host:rslave, and sees the host's /etc/weft.

Examples:
  weft docker-node --join TOKEN
  weft docker-node --password-file /etc/weft/password 192.0.2.10
"""

_UNINSTALL = """
Remove a node whose container is gone. It does the same as weft reset --force. Run it in a new
container, with the Docker options that weft docker-node needs.

Examples:
  weft docker-uninstall
"""
_REFUSED = {
    "--detach": "give it to docker run, before the image's name",
    "--password": "every user of the host would see it; use --password-file",
}


@app.command(
    "docker-node",
    help=_NODE,
    context_settings={"allow_extra_args": True, "ignore_unknown_options": True},
)
def docker_node(context: typer.Context) -> None:
    """Run the node as a container of Docker."""
    from weftnet.cli.container import installation, lifetime
    from weftnet.cli.launch.host_checks import check_kernel

    check_kernel()
    for option in (word.partition("=")[0] for word in context.args):
        if option in _REFUSED:
            raise ConfigError(f"{option}: {_REFUSED[option]}")
    installation.enter()
    if not installation.RETIRED.exists():
        installation.refuse_other_node(standby="--standby" in context.args)
        installation.install()
    raise typer.Exit(anyio.run(lifetime.run, context.args))


@app.command("docker-uninstall", help=_UNINSTALL)
def docker_uninstall() -> None:
    """Remove a node whose container is gone."""
    from weftnet.cli.commands.leave import reset
    from weftnet.cli.container import installation

    installation.enter()
    installation.refuse_other_node()
    reset(force=True, yes=True)
