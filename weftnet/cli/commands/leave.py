"""Implements ``weft drain``, ``reset``, ``hand-back`` and ``host-uninstall``.

With these commands a host gives up its addresses, or leaves the network altogether.

Ref: docs/operate/service.md#start-and-stop,
docs/reference/scripting.md#output, docs/protocol/addresses.md#leaving.
"""

from __future__ import annotations

import os
import sys
import time
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from weftnet.base.errors import AccessDeniedError, ConfigError, WeftError
from weftnet.base.text import list_some
from weftnet.cli import client, pod
from weftnet.cli import options as opt
from weftnet.cli.client import running_bridge
from weftnet.cli.commands.cni import DEFAULT_CONFIG_DIR, ConfigDir, PluginDir
from weftnet.cli.commands.ipam import ipam_error
from weftnet.options.common import (
    DEFAULT_BRIDGE,
    DEFAULT_CONTROL_SOCKET,
    DEFAULT_HTTP_ADDR,
    DEFAULT_PREFIX,
    PROC,
)

if TYPE_CHECKING:
    from weftnet.cli.removal import Removal

app = typer.Typer()

#: Time for other peers to learn of the handed-over addresses before this node stops, as in
#: Weave Net.
GOSSIP_S: Final = 0.5
_HAND_OVER_TIMEOUT_S: Final = 20.0
_DOCKER_TIMEOUT_S: Final = 120.0
#: Maximum number of containers listed in the confirmation prompt.
_NAMES_MAX: Final = 10
_ID_SHOWN_LEN: Final = 12
#: The owner names of the bridge's own addresses. These addresses do not prevent a drain.
_OF_BRIDGE: Final = ("weave:expose", "weave:network")
_WEAVE_NET_PORT: Final = 6783
_EXIT_NODE_STAYS: Final = 3
#: Why a node still has its state file open after the command has tried to stop it.
_NOT_STOPPED: Final = "weft launch did not start it, or gave it another --control-socket"

_DRAIN = """
Hand this node's addresses over to a peer, and stop allocating. The node keeps running, and stays
drained across restarts until weft drain --undo.

The command is refused while containers on this host have addresses: detach them first. With --force
they keep running, and the peer allocates their addresses only after they are detached.

Examples:
  weft drain
  weft drain --force
  weft drain --undo
"""

_RESET = """
Remove this host from the network permanently. Hands its addresses over to a peer, takes its key out
of the member list, and stops the node. Then removes the node's state and everything that it created
on the host. On a terminal, you are asked to confirm if containers would lose their connection, or
if this host is the network's only admin.

If the node is not running, --force is needed. Its addresses then stay reserved until you run weft
rmpeer on another host. On a host without any trace of a node, nothing happens.

The command is refused while another router, such as Weave Net's, listens on the node's port. It is
also refused in the node's own pod; on Kubernetes, use the manifest uninstall.yaml.

Examples:
  weft reset
  weft reset --force
  weft reset --kubernetes
"""

_HAND_BACK = """
Roll this host back to Weave Net. Stops the node, and removes its state and everything that it
created. Weave Net gets a state file with this host's part of the address range, and the
addresses in use. The command first lists what Weave Net cannot take over, and on a terminal asks
you to confirm.

Containers stay attached, and the command prints how to start Weave Net. With --kubernetes, pods
lose their network instead: drain the Kubernetes node and delete its weave-net pod first.

Examples:
  weft hand-back
  weft hand-back --kubernetes
"""

_HOST_UNINSTALL = """
Stop the node of this installation, and disable its service. The node's key, state and options stay.
The package and install.sh run this before they remove the program. It does not touch Weave Net, or
a node that belongs to a container, a pod or another installation. In a chroot it changes nothing.
It exits with 3 if another node or installation remains on the host.

Examples:
  weft host-uninstall
"""

_Force = Annotated[
    bool, typer.Option("--force", help="Continue even if containers lose their addresses.")
]


@app.command(help=_DRAIN)
def drain(
    *,
    force: _Force = False,
    undo: Annotated[
        bool,
        typer.Option(
            "--undo", help="Allocate addresses again, also after a restore without peers."
        ),
    ] = False,
    as_json: opt.AsJson = False,
    http_addr: opt.HttpAddr = DEFAULT_HTTP_ADDR,
) -> None:
    """Hand this node's addresses over to a peer."""
    import json

    client.refuse_other_api("drain", http_addr)
    try:
        if undo:
            client.call(http_addr, "POST", "/peer", [])
            return
        response = client.check(client.get(http_addr, "/ip", client.JSON))
        owned: list[dict[str, Any]] = response.json()["owned"] or []
        owners = [each["containerid"] for each in owned if each["containerid"] not in _OF_BRIDGE]
        if owners and not force:
            shown = ", ".join(owners[:3]) + (", ..." if len(owners) > 3 else "")
            one = len(owners) == 1
            counted = "1 container still has" if one else f"{len(owners)} containers still have"
            them = "it" if one else "them"
            raise ConfigError(
                f"drain: {counted} an address here ({shown}); detach {them} first, or give --force"
            )
        client.call(
            http_addr,
            "DELETE",
            "/peer",
            query=[("lasting", "true")],
            timeout_s=_HAND_OVER_TIMEOUT_S,
        )
    except client.ApiError as err:
        raise ipam_error("drain", err) from err
    if as_json:
        print(json.dumps({"Drained": True, "Abandoned": owners}))


@app.command(help=_RESET)
def reset(
    *,
    force: _Force = False,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")] = False,
    kubernetes: Annotated[
        bool,
        typer.Option(
            "--kubernetes",
            help="Also remove the CNI plugins and configuration, and Weave Net's state.",
        ),
    ] = False,
    plugin_dir: PluginDir = None,
    config_dir: ConfigDir = DEFAULT_CONFIG_DIR,
    db_prefix: opt.DbPrefix = DEFAULT_PREFIX,
    weave_bridge: opt.NodeBridge = None,
    control_socket: opt.ControlSocket = DEFAULT_CONTROL_SOCKET,
    http_addr: opt.HttpAddr = DEFAULT_HTTP_ADDR,
) -> None:
    """Remove this host from the network permanently."""
    from weftnet.cli.commands.stop import require_stoppable
    from weftnet.cli.removal import Membership, Removal
    from weftnet.cni.install import plugin_directory
    from weftnet.control.reset import Keep
    from weftnet.host.files import HostFiles
    from weftnet.state.database import StateInUseError
    from weftnet.state.own_bridge import last_bridge

    pod.refuse_in_pod("reset")
    node = Removal("reset", db_prefix, control_socket)
    require_stoppable("reset", control_socket, force=force)
    if sockets := client.unix_sockets(http_addr):
        # Check access first. Without access to the socket, this command would mistake the node for
        # a router that is not ours.
        client.check_access(sockets)
    bridge = weave_bridge or last_bridge(db_prefix)
    node.refuse_other_router(bridge or DEFAULT_BRIDGE, http_addr)
    membership = Membership(db_prefix)
    if last_admin := membership.last_admin():
        node.warn(last_admin)
    if names := _attached(http_addr):
        _eprint(f"These containers will lose their connection: {list_some(names, _NAMES_MAX)}")
        _eprint("If this host joins a network later, create or attach them again.")
    asks = (names or last_admin) and not yes and _has_terminal()
    if asks and not typer.confirm("Remove this host from the network?", err=True):
        raise ConfigError("reset: nothing was done")
    bridge = weave_bridge or running_bridge(http_addr) or bridge
    handed_over = _hand_over(http_addr, force or _is_absent(db_prefix, bridge or DEFAULT_BRIDGE))
    try:
        client.call(http_addr, "DELETE", "/docker/networks", timeout_s=_DOCKER_TIMEOUT_S)
    except WeftError as err:
        # Warn only if the node refused. A node that is down cannot remove Docker's networks.
        if isinstance(err, client.ApiError) and err.exit_code == client.EXIT_REFUSED:
            node.warn(f"{err}; remove those with the driver weave by 'docker network rm'")
    if kubernetes:  # remove the plugins before the node stops, so that no new pods are added
        if count := len([*node.directory.glob("cni-pods/[!.]*@*")]):
            node.warn(
                f"{count} pods of this host are still on the network and cannot be deleted without "
                "it; run kubectl drain first, or delete their sandboxes"
            )
        node.remove_plugins(plugin_directory(plugin_dir), config_dir, weave_nets_too=True)
    if handed_over:
        time.sleep(GOSSIP_S)
    if remains := membership.leave(http_addr):
        node.warn(remains)
    node.stop()
    # A node without a router reports no bridge, so read the name from the state file.
    bridge = bridge or last_bridge(db_prefix) or DEFAULT_BRIDGE
    try:
        node.remove_state(bridge)
    except StateInUseError as err:
        done = "addresses were handed over; now " if handed_over else ""
        raise ConfigError(
            f"reset: {done}stop the node and run weft reset --force; {_NOT_STOPPED}"
        ) from err
    if kubernetes:
        node.remove_pod_files(HostFiles(), plugin_directory(plugin_dir), config_dir)
    node.clean_host(bridge, Keep.NOTHING)
    node.remove_container_files()


@app.command("hand-back", help=_HAND_BACK)
def hand_back(
    *,
    kubernetes: Annotated[
        bool, typer.Option("--kubernetes", help="Also remove the bridge and the pods' interfaces.")
    ] = False,
    no_fastdp: Annotated[
        bool,
        typer.Option(
            "--no-fastdp", help="Give this if you will start Weave Net with WEAVE_NO_FASTDP."
        ),
    ] = False,
    mtu: Annotated[
        int | None,
        typer.Option(
            "--mtu",
            metavar="BYTES",
            min=576,
            max=65535,
            show_default="Weave Net's",
            help="The WEAVE_MTU that Weave Net will be started with.",
        ),
    ] = None,
    plugin_dir: PluginDir = None,
    config_dir: ConfigDir = DEFAULT_CONFIG_DIR,
    host_root: opt.HostRoot = "",
    db_prefix: opt.DbPrefix = DEFAULT_PREFIX,
    weave_bridge: opt.NodeBridge = None,
    control_socket: opt.ControlSocket = DEFAULT_CONTROL_SOCKET,
) -> None:
    """Roll this host back to Weave Net."""
    from weftnet.cli.commands.stop import require_stoppable
    from weftnet.cli.removal import WEAVE_NET_STATE, Removal
    from weftnet.cli.rollback import Rollback
    from weftnet.cni.install import PLUGIN_DIRECTORIES
    from weftnet.control.reset import Keep
    from weftnet.control.run_lock import RunLock
    from weftnet.host.files import HostFiles
    from weftnet.kube_pod.prepare import remove_drop_ins
    from weftnet.linux.devices import index_of
    from weftnet.linux.listeners import is_port_taken
    from weftnet.migration.hand_back import fit_containers, make_datapath
    from weftnet.migration.take_over import adopted_path
    from weftnet.state.database import StateInUseError
    from weftnet.state.own_bridge import last_bridge

    pod.refuse_in_pod("hand-back")
    files = HostFiles.of(host_root, PROC)
    node = Removal("hand-back", files.path(db_prefix), Path(files.path(str(control_socket))))
    if kubernetes and RunLock(node.control_socket).holder() is not None:
        raise ConfigError(
            "hand-back: the node runs, and the kubelet would start it again; apply Weave Net's "
            "manifest and delete this node's weave-net pod first"
        )
    require_stoppable("hand-back", node.control_socket)
    rollback = Rollback(node, files)
    if not kubernetes:
        _confirm_losses(node, rollback.losses())
    node.stop()
    bridge = weave_bridge or last_bridge(node.db_prefix) or DEFAULT_BRIDGE
    is_running = is_port_taken(("", _WEAVE_NET_PORT))
    try:
        with nullcontext() if kubernetes else rollback.returning(is_running=is_running):
            node.remove_state(bridge)
    except StateInUseError as err:
        raise ConfigError(f"hand-back: stop the node; {_NOT_STOPPED}") from err
    for directory in PLUGIN_DIRECTORIES if plugin_dir is None else (plugin_dir,):
        plugins, configs = (Path(files.path(str(each))) for each in (directory, config_dir))
        node.remove_plugins(plugins, configs, weave_nets_too=False)
    keep = Keep.WEAVE_NET if kubernetes else Keep.WEAVE_NET | Keep.CONTAINERS
    if kubernetes:
        adopted_path(node.directory / WEAVE_NET_STATE).unlink(missing_ok=True)
        remove_drop_ins(files)
    if is_running:
        node.warn(f"TCP port {_WEAVE_NET_PORT} is already in use, so no interface is changed")
        keep |= Keep.LINKS
    node.clean_host(bridge, keep)
    node.remove_container_files(for_weave_net=True)
    if kubernetes or Keep.LINKS in keep:
        return
    fast = not no_fastdp
    if index_of(bridge):
        fast = fast and make_datapath()
        for line in fit_containers(bridge, files, mtu, fast=fast):
            node.warn(line)
    settings = ("" if fast else "WEAVE_NO_FASTDP=1 ") + (f"WEAVE_MTU={mtu} " if mtu else "")
    print(f"Start Weave Net with its previous options: {settings}weave launch PEER...")


@app.command("host-uninstall", help=_HOST_UNINSTALL)
def host_uninstall() -> None:
    """Reset the node of this installation."""
    from weftnet.cli.uninstall import uninstall

    if os.geteuid() != 0:
        raise AccessDeniedError("host-uninstall: only root may remove a node; run as root")
    if not uninstall():
        raise typer.Exit(_EXIT_NODE_STAYS)


def _has_terminal() -> bool:
    return sys.stdin is not None and sys.stdin.isatty()


def _confirm_losses(node: Removal, losses: list[str]) -> None:
    """List what a rollback loses; on a terminal, ask the user to confirm.

    Raises:
        ConfigError: the user declines.
    """
    for line in losses:
        node.warn(line)
    if losses and _has_terminal() and not typer.confirm("Roll back to Weave Net?", err=True):
        raise ConfigError("hand-back: nothing was done")


def _attached(http_addr: str) -> list[str]:
    """Return the names of the containers that are attached, or will be at their next start."""
    rows = []
    with suppress(WeftError):  # only a running node can list the containers
        found = client.call_json(http_addr, "GET", "/attach")
        rows = found["Attachments"] + [row for row in found.get("Stopped", ()) if row["Lasting"]]
    return [row["Label"] or row["Container"][:_ID_SHOWN_LEN] for row in rows]


def _eprint(line: str) -> None:
    print(line, file=sys.stderr)


def _is_absent(db_prefix: str, bridge: str) -> bool:
    """Return True if this host has neither the state of a node that has run, nor its bridge."""
    from weftnet.host.bridge import read
    from weftnet.state.store import StateStore, state_path

    if read(bridge) is not None:
        return False
    if not state_path(db_prefix).exists():
        return True
    with suppress(ConfigError), StateStore.open(db_prefix) as store:
        return store.is_new  # for example after a failed join
    return False


def _hand_over(http_addr: str, force: bool) -> bool:
    """Have the node hand its addresses over to a peer, and return whether it did."""
    try:
        client.call(http_addr, "DELETE", "/peer", timeout_s=_HAND_OVER_TIMEOUT_S)
    except client.NodeUnreachableError as err:
        if err.denied:
            raise
        if not force:
            raise ConfigError(
                f"reset: {err}; or use --force, which does not hand over addresses"
            ) from err
        return False
    except client.ApiError as err:
        if not force:
            raise ipam_error("reset", err) from err
        _eprint(f"weft: addresses were not handed over: {err}")
        return False
    return True
