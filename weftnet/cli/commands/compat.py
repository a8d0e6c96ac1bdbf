"""Implements the commands of Weave Net that are kept for old scripts.

``setup`` and ``docker-bridge-ip`` work as in Weave Net. The other commands were removed by Weave
Net itself, or belonged to its Docker proxy. They print a hint and exit with code 1. The help lists
none of the commands in this module.

Ref: docs/reference/scripting.md#output.
"""

from __future__ import annotations

from typing import Annotated, Final

import typer

from weftnet.base.errors import ConfigError
from weftnet.cli.commands.cni import setup_cni

_ATTACH: Final = "use docker run --net=weave, or connect a running container with weft attach"
_NO_PROXY: Final = "there is no Docker proxy; unset DOCKER_HOST, and use docker run --net=weave"
_DRIVER: Final = "the Docker driver starts with weft launch, and ends with weft stop"

#: The hint that each removed command prints.
REMOVED: Final[dict[str, str]] = {
    **dict.fromkeys(("run", "start", "restart"), f"removed as of Weave Net 2.0; {_ATTACH}"),
    "launch-router": "removed as of Weave Net 2.0; use weft launch",
    "stop-router": "removed as of Weave Net 2.0; use weft stop",
    **dict.fromkeys(("launch-proxy", "stop-proxy"), f"removed as of Weave Net 2.0; {_NO_PROXY}"),
    **dict.fromkeys(("launch-plugin", "stop-plugin"), f"removed as of Weave Net 2.0; {_DRIVER}"),
    "env": _NO_PROXY,
    "config": f"{_NO_PROXY}; for the node's options, see weft set",
}
_ANYTHING: Final = {"allow_extra_args": True, "ignore_unknown_options": True}

app = typer.Typer()
app.command("setup", hidden=True)(setup_cni)


@app.command("docker-bridge-ip", hidden=True)
def docker_bridge_ip(
    bridge: Annotated[str, typer.Option("--docker-bridge", envvar="DOCKER_BRIDGE")] = "docker0",
) -> None:
    """Print the address of Docker's bridge."""
    from weftnet.host.bridge import read

    state = read(bridge)
    if state is None or not state.addresses:
        raise ConfigError(f"docker-bridge-ip: there is no bridge {bridge} with an IPv4 address")
    print(state.addresses[0].ip)


def _removed(context: typer.Context) -> None:
    name = str(context.info_name)
    raise ConfigError(f"{name}: {REMOVED[name]}")


for _name in REMOVED:
    app.command(_name, hidden=True, context_settings=_ANYTHING, add_help_option=False)(_removed)
