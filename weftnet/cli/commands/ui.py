"""Implements ``weft ui``, which opens the web UI in a browser."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Mapping
from typing import Annotated

import typer

from weftnet.base.errors import ConfigError
from weftnet.cli import client
from weftnet.cli import options as opt
from weftnet.options.common import DEFAULT_HTTP_ADDR

app = typer.Typer()

_UI = """
Open the web UI in a browser, and print its URL. It shows peers, paths, addresses and containers.

On a host without a desktop, forward the port from your own machine: ssh -L 6784:127.0.0.1:6784 HOST

Examples:
  weft ui
  kubectl -n kube-system exec POD -- weft ui --denials
"""


@app.command(help=_UI)
def ui(
    *,
    denials: Annotated[
        bool,
        typer.Option(
            "--denials",
            help="Open no browser, and print a secret link with which the UI also shows denied "
            "connections. The link is valid for 8 hours.",
        ),
    ] = False,
    http_addr: opt.HttpAddr = DEFAULT_HTTP_ADDR,
) -> None:
    """Open the web UI."""
    from weftnet.api.http_addr import TcpAddr, parse_http_addrs

    address = next((one for one in parse_http_addrs(http_addr) if isinstance(one, TcpAddr)), None)
    if address is None:
        raise ConfigError("--http-addr: a browser needs an IP address and a port: 127.0.0.1:6784")
    client.get(http_addr, "/status")  # fails as other commands do if no node runs
    client.check(client.get(str(address), "/ui"))
    url = f"http://{address}/ui"
    if denials:  # open no browser, because every user could read the token in its arguments
        print(f"{url}#token={client.call_json(http_addr, 'POST', '/policy/denied/token')['Token']}")
        return
    print(url, flush=True)
    if not open_page(url, os.environ):
        port = address.port
        print(
            "weft: there is no desktop here; to open the web UI on your own machine, run there: "
            f"ssh -L {port}:{address} {socket.gethostname()}",
            file=sys.stderr,
        )


def open_page(url: str, environ: Mapping[str, str]) -> bool:
    """Open a URL in the browser of the user who ran this command, directly or by sudo.

    Returns False without a desktop, or if that user is root, since browsers refuse to run as root.
    """
    from weftnet.containers.runtimes.docker import User

    opener = shutil.which("xdg-open", path=environ.get("PATH"))
    has_desktop = environ.get("DISPLAY") or environ.get("WAYLAND_DISPLAY")
    user = User.of(environ)
    if opener is None or not has_desktop or user is None:
        return False
    by_sudo = user.uid != os.getuid()
    subprocess.Popen(
        [opener, url],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
        env={**environ, "HOME": str(user.home), "XDG_RUNTIME_DIR": f"/run/user/{user.uid}"},
        user=user.uid if by_sudo else None,
        group=user.gid if by_sudo else None,
        extra_groups=() if by_sudo else None,
    )
    return True
