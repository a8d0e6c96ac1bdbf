"""Implements ``weft setup-cni``, which installs the CNI plugins and their configuration.

:mod:`weftnet.cni.install` writes the files.

Ref: docs/reference/cni.md#installed-files.
"""

from __future__ import annotations

import json
import os
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Any, Final

import typer
from msgspec.structs import replace

from weftnet.base.errors import AccessDeniedError, ConfigError
from weftnet.base.node_container import in_container
from weftnet.cli import options as opt
from weftnet.cli.client import running_bridge
from weftnet.cli.terminal import notify
from weftnet.options.common import DEFAULT_CONTROL_SOCKET, DEFAULT_PREFIX

_POLL_S: Final = 0.5
_STATUS_TIMEOUT_S: Final = 5
_API_SOCKET: Final = "weave.sock"
DEFAULT_CONFIG_DIR: Final = Path("/etc/cni/net.d")

app = typer.Typer()

_SETUP = """
Install the CNI plugins and their network configuration. The plugins are weave-net, weave-ipam and
weft-host-local, for kubelet, containerd and podman 4. The configuration is written last, once the
node is ready, because runtimes use the network as soon as the file exists.

The command also installs the network driver weave for podman 5 and 6, unless Weftnet's package has
installed it.

Weave Net's plugins are replaced in place. A configuration that you wrote yourself is kept.

Examples:
  weft setup-cni --wait 60
  weft setup-cni --now --no-hairpin --weave-bridge wb7
  weft setup-cni --uninstall
"""

PluginDir = Annotated[
    Path | None,
    typer.Option(
        "--plugin-dir",
        metavar="DIR",
        envvar="WEAVE_CNI_PLUGIN_DIR",
        show_default="/opt/cni/bin, or /home/kubernetes/bin if only that exists",
        help="Directory of CNI plugins.",
    ),
]
PodmanDir = Annotated[
    Path | None,
    typer.Option(
        "--podman-plugin-dir",
        metavar="DIR",
        show_default="/usr/local/libexec/netavark, or none if --plugin-dir is given",
        help="Directory of netavark's plugins, for podman 5 and 6.",
    ),
]
ConfigDir = Annotated[
    Path,
    typer.Option("--config-dir", metavar="DIR", help="Directory of CNI network configurations."),
]
Hairpin = Annotated[
    bool,
    typer.Option(
        "--hairpin/--no-hairpin",
        envvar="HAIRPIN_MODE",
        help="Let a container reach itself through its service's address.",
    ),
]
Extra = Annotated[
    str,
    typer.Option(
        "--extra-plugins",
        metavar="JSON",
        envvar="CNI_EXTRA_PLUGINS",
        help='CNI plugins to chain after weave-net, as a JSON list: [{"type": "bandwidth"}].',
    ),
]
Wait = Annotated[
    float,
    typer.Option(
        "--wait",
        metavar="SECONDS",
        min=0,
        help="Maximum time to wait for the node to become ready.",
    ),
]


@app.command("setup-cni", help=_SETUP)
def setup_cni(
    *,
    plugin_dir: PluginDir = None,
    podman_dir: PodmanDir = None,
    config_dir: ConfigDir = DEFAULT_CONFIG_DIR,
    hairpin: Hairpin = True,
    extra_plugins: Extra = "",
    wait: Wait = 0,
    now: Annotated[
        bool, typer.Option("--now", help="Write the configuration even if the node is not ready.")
    ] = False,
    uninstall: Annotated[
        bool, typer.Option("--uninstall", help="Remove the plugins and the configuration.")
    ] = False,
    weave_bridge: Annotated[
        str,
        typer.Option(
            "--weave-bridge",
            metavar="NAME",
            show_default="the node's",
            help="Bridge that containers attach to.",
        ),
    ] = "",
    control_socket: opt.ControlSocket = DEFAULT_CONTROL_SOCKET,
    db_prefix: opt.DbPrefix = DEFAULT_PREFIX,
) -> None:
    """Install or remove the CNI plugins."""
    from weftnet.base.version import VERSION
    from weftnet.cli import pod
    from weftnet.cni import install

    if in_container():
        raise ConfigError("setup-cni: a node's container serves Docker only; install the package")
    pod.refuse_in_pod("setup-cni")
    directory = writable_plugin_dir("setup-cni", plugin_dir)
    into = install.Installed()
    usual = None if plugin_dir else install.PODMAN_DIRECTORIES[0]
    if uninstall:
        install.uninstall(directory, config_dir, into)
        if (chosen := podman_dir or usual) is not None:
            install.uninstall_podman_plugin(chosen, into)
        _print_result(into.done, into.warnings)
        return
    extra = install.parse_plugins(extra_plugins, "--extra-plugins")
    settings = install.ConflistOptions(
        hairpin=hairpin,
        extra=extra,
        router_socket=control_socket.with_name("cni.sock"),
        pending=Path(db_prefix).parent / "pending-del",
    )
    install.install_plugins(directory, VERSION, into)
    if podman_dir is not None:
        install.install_podman_plugin(podman_dir, into)
    elif usual is not None and not install.is_podman_plugin_packaged():
        try:
            install.install_podman_plugin(usual, into)
        except ConfigError as err:  # /usr may be read-only on a host that needs only CNI
            into.warnings.append(f"podman has no driver weave: {err}")
    versions = install.extra_versions(settings, directory, os.environ.get("CNI_PATH", ""))
    api = control_socket.absolute().with_name(_API_SOCKET)

    def network() -> dict[str, Any]:
        bridge = weave_bridge or running_bridge(str(api))
        return install.conflist(replace(settings, bridge=bridge), versions)

    if not now:
        problem = _until_ready(directory / "weave-net", network, wait)
        if problem:
            _print_result(into.done, into.warnings)
            raise ConfigError(
                f"setup-cni: the node is not ready ({problem}), so no network was written; start "
                "it with weft launch and use --wait, or use --now"
            )
    install.write_conflist(config_dir, network(), into)
    _print_result(into.done, into.warnings)


def writable_plugin_dir(command: str, given: Path | None) -> Path:
    """Return the directory of CNI plugins: ``given``, or else the default.

    Raises:
        AccessDeniedError: no directory is given, and the user is not root.
    """
    from weftnet.cni import install

    directory = install.plugin_directory(given)
    if given is None and os.geteuid() != 0:
        raise AccessDeniedError(f"{command}: only root may write to {directory}; run as root")
    return directory


def _print_result(done: list[str], warnings: list[str]) -> None:
    for line in done:
        print(line)
    for line in warnings:
        notify(f"setup-cni: {line}")


def _until_ready(stub: Path, network: Callable[[], dict[str, Any]], wait_s: float) -> str:
    """Poll the plugin's STATUS until the node is ready; return the last problem, or "".

    ``network`` returns the configuration to be installed. It is called for each poll, because the
    node may not have reported its bridge yet.
    """
    deadline = time.monotonic() + wait_s
    while True:
        problem = _problem(stub, network())
        if not problem or time.monotonic() >= deadline:
            return problem
        time.sleep(_POLL_S)


def _problem(stub: Path, conflist: dict[str, Any]) -> str:
    config = {
        **conflist["plugins"][0],
        "cniVersion": "1.1.0",
        "name": conflist["name"],
        "timeout": _STATUS_TIMEOUT_S,
        "statusGrace": 0,  # report the present state, and do not tolerate a short outage
    }
    done = subprocess.run(
        [str(stub)],
        input=json.dumps(config).encode(),
        env={"CNI_COMMAND": "STATUS", "CNI_PATH": str(stub.parent)},
        capture_output=True,
        check=False,
    )
    if done.returncode == 0:
        return ""
    error = json.loads(done.stdout)
    return f"{error['msg']}: {error['details']}" if "details" in error else error["msg"]
