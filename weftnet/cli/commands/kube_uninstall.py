"""``weft kube-uninstall``, the command of deploy/kubernetes/uninstall.yaml."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

import typer

from weftnet.base.errors import ConfigError
from weftnet.cli import options as opt
from weftnet.cli.commands.cni import DEFAULT_CONFIG_DIR, ConfigDir, PluginDir
from weftnet.options.common import DEFAULT_CONTROL_SOCKET, DEFAULT_PREFIX

app = typer.Typer()

_HELP = """
Remove Weftnet from a Kubernetes host, from a pod of the manifest uninstall.yaml. Removes the CNI
configuration and plugins, the bridge, the rules, the drop-ins, the state and the Node's condition.
Once no host has a pod of weave-net, it also deletes the ConfigMap.

Refused while the DaemonSet weave-net has a pod on this host. It may be repeated.

Examples:

  NODE_NAME=node1 weft kube-uninstall --host-root /host
"""
_DELETE_FIRST: Final = "so nothing was changed; delete the DaemonSet weave-net first"


@app.command("kube-uninstall", help=_HELP)
def kube_uninstall(
    *,
    plugin_dir: PluginDir = None,
    config_dir: ConfigDir = DEFAULT_CONFIG_DIR,
    host_root: opt.HostRoot = "",
    db_prefix: opt.DbPrefix = DEFAULT_PREFIX,
    control_socket: opt.ControlSocket = DEFAULT_CONTROL_SOCKET,
) -> None:
    """Remove Weftnet from a Kubernetes host."""
    import anyio

    from weftnet.cli.removal import Removal
    from weftnet.cni.install import plugin_directory
    from weftnet.control.reset import Keep
    from weftnet.control.run_lock import RunLock
    from weftnet.host.files import PROC, HostFiles
    from weftnet.host.firewall import firewalld
    from weftnet.kube import uninstall
    from weftnet.kube.settings import node_name
    from weftnet.linux.devices import DEFAULT_BRIDGE
    from weftnet.state.own_bridge import last_bridge

    api, name = uninstall.api_of(os.environ), node_name(os.environ)
    files = HostFiles.of(host_root, PROC)
    node = Removal("kube-uninstall", db_prefix, control_socket)
    lock = RunLock(control_socket)
    # a pod between two crashes holds no lock, and one that was deleted by force is not listed
    if pod := anyio.run(uninstall.find_network_pod, api, name):
        raise ConfigError(f"kube-uninstall: {name} still has the pod {pod}, {_DELETE_FIRST}")
    if lock.holder() is not None:
        raise ConfigError(f"kube-uninstall: a node still runs on {name}, {_DELETE_FIRST}")
    with lock:
        plugins = plugin_directory(plugin_dir)
        node.remove_plugins(plugins, config_dir)
        bridge = last_bridge(db_prefix) or DEFAULT_BRIDGE
        node.clean_host(bridge, Keep.ZONE)  # before the state, which names the bridge
        node.remove_state(bridge)
        node.remove_pod_files(files, plugins, config_dir)
        _remove_run_files(control_socket.parent)
    if anyio.run(firewalld.knows, bridge):
        command = firewalld.command(bridge, "remove")
        node.warn(f"firewalld still lists the bridge; on the host, run: {command}")
    anyio.run(uninstall.remove_condition, api, name)
    anyio.run(uninstall.remove_annotation, api, name)
    if anyio.run(uninstall.remove_peer_list, api):
        print("the ConfigMap weave-net is deleted")
    print(f"Weftnet is removed from {name}")


def _remove_run_files(directory: Path) -> None:
    """Remove the node's sockets, its locks and the time at which it last served."""
    for pattern in ("*.sock", "*.sock.*", "*.lock"):
        for path in directory.glob(pattern):
            path.unlink(missing_ok=True)
