"""Implements ``weft kube-init``, ``kube-node``, ``kube-spare`` and ``kube-uninstall``, for pods.

A pod is configured by its environment, with Weave Net's variable names, so that existing manifests
keep working. This module turns the variables into options of ``weft launch``. The node's control
process reads some of the variables itself (:mod:`weftnet.kube_pod.settings`).
"""

from __future__ import annotations

import os
import shlex
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Annotated, Final

import typer

from weftnet.base.errors import ConfigError, WeftError
from weftnet.cli import options as opt
from weftnet.cli.commands.cni import DEFAULT_CONFIG_DIR, ConfigDir, PluginDir, writable_plugin_dir
from weftnet.cli.hints import has_token
from weftnet.cli.terminal import notify
from weftnet.kube_pod import spare
from weftnet.options import variables
from weftnet.options.common import DEFAULT_BRIDGE, DEFAULT_CONTROL_SOCKET, DEFAULT_PREFIX, PROC
from weftnet.options.declaration import Option
from weftnet.options.variables import DECLARED, METRICS_ADDR, given_node_name, read_flag, read_text

app = typer.Typer()

_NODE = """
Run the node in a Kubernetes pod on the host's network. It starts the same processes as
weft launch, and takes the same options. It also reads the variables listed in the
manual's reference/variables.md.

The node uses the Kubernetes API to find its peers, initialise the address ring and remove deleted
nodes. While the API server is unreachable, the node continues with its last known state. The CNI
configuration is written once the node can serve pods. If Weave Net ran on this host, its bridge and
addresses are taken over (--adopt).

Examples:
  weft kube-node
  NODE_NAME=node1 IPALLOC_RANGE=10.40.0.0/16 weft kube-node --log-format json
"""

_INIT = """
Prepare a Kubernetes host, from an init container. Installs the CNI plugins, loads br_netfilter and
enables IPv4 forwarding. If IPALLOC_RANGE6 is set, it enables IPv6 forwarding too. Raises the limits
of the neighbour tables if they have the kernel's defaults, unless RAISE_NEIGHBOUR_LIMITS is 0.

The standard plugins loopback and bandwidth are copied unless the host has its own. The
node writes the CNI configuration later, once it can serve pods. A failed step causes only a
warning, so that the node can still start. The node installs missing plugins as soon as it can.

Examples:
  weft kube-init
  weft kube-init --plugin-dir /home/kubernetes/bin
"""

_SPARE = """
Run the node from a sidecar while the node's own container is down. Otherwise the sidecar idles.

The node passes its options and environment to the sidecar over the socket that
WEFT_SPARE_SOCKET names in both containers. The node's own container needs --standby to take
over from the sidecar again.

Examples:
  WEFT_SPARE_SOCKET=/run/pod/spare.sock weft kube-spare
"""

_UNINSTALL = """
Remove Weftnet from a Kubernetes host, from a pod of the manifest uninstall.yaml. Removes the CNI
configuration and plugins, the bridge, the firewall rules, the configuration drop-ins, the state and
the Node's condition. Once no host has a pod of weave-net, it also deletes the ConfigMap weave-net.

The command is refused while the DaemonSet weave-net has a pod on this host. You may repeat it.

Examples:
  NODE_NAME=node1 weft kube-uninstall --host-root /host
"""
_DELETE_FIRST: Final = "so nothing was changed; delete the DaemonSet weave-net first"
#: This file is missing if the kernel has no IPv6.
_IPV6: Final = Path("/proc/net/if_inet6")


@app.command(
    "kube-node",
    help=_NODE,
    context_settings={"allow_extra_args": True, "ignore_unknown_options": True},
)
def kube_node(context: typer.Context) -> None:
    """Run the node in a Kubernetes pod."""
    spare.give_head_start()
    try:
        words = _launch_words(context.args)
        weft = context.find_root().command
        raise typer.Exit(weft.main(words, prog_name="weft", standalone_mode=False) or 0)
    except WeftError:
        # Import this late, or the supervisor would keep an unused API client in its memory.
        from weftnet.kube_pod.failures import reporting_failures

        with reporting_failures():
            raise


def _launch_words(given: list[str]) -> list[str]:
    """Return the command line of ``weft launch``, and put the Secret's passwords into variables."""
    from weftnet.host.files import HostFiles
    from weftnet.kube_pod.secret import password_variables
    from weftnet.migration.conflicts import has_weave_net

    adopt = has_weave_net(HostFiles.of(os.environ.get("HOST_ROOT", ""), PROC))
    words = ["launch", *(["--adopt"] if adopt else []), *launch_arguments(os.environ), *given]
    has_file = any(word.partition("=")[0] in ("--password", "--password-file") for word in words)
    os.environ.update(password_variables(os.environ, has_file=has_file))
    return words


def launch_arguments(environ: Mapping[str, str]) -> list[str]:
    """Turn the environment of a pod into options of ``weft launch``.

    Raises:
        ConfigError: a variable has an invalid value.
    """
    return [
        "--kubernetes",
        *_options(environ),
        *_words(variables.EXTRA_ARGS, environ),
        *_words(variables.KUBE_PEERS, environ),
    ]


def _metrics_addr(environ: Mapping[str, str]) -> str:
    """Return the value of ``--metrics-addr``.

    ``:PORT`` means all IPv4 addresses, and all IPv6 addresses too if the cluster uses IPv6.
    """
    given = read_text(METRICS_ADDR, environ)
    if not given.startswith(":"):
        return "" if given.lower() == "off" else given
    has_ipv6 = environ.get("IPALLOC_RANGE6") or ":" in environ.get("KUBERNETES_SERVICE_HOST", "")
    return f"[::]{given}" if has_ipv6 and _IPV6.exists() else f"0.0.0.0{given}"


def _options(environ: Mapping[str, str]) -> Iterator[str]:
    """Yield the options for the variables that only pods read; launch reads the other variables."""
    computed = {METRICS_ADDR.pod: _metrics_addr(environ), "NODE_NAME": given_node_name(environ)}
    for option in (each for each in DECLARED if each.name and each.pod):
        read = read_flag if option.kind is bool else read_text
        if value := computed.get(option.pod, read(option, environ)):
            try:  # The parser would check the text too, but would name the option.
                yield from option.words(option.validate(value) if option.check else value)
            except ConfigError as err:
                raise ConfigError(f"{option.pod}: {err}") from err


def _words(option: Option, environ: Mapping[str, str]) -> list[str]:
    if option is variables.KUBE_PEERS and has_token(environ.get(option.pod, "")):
        raise ConfigError(f"{option.pod}: a token is no peer, and a pod needs none; remove it")
    try:
        return shlex.split(environ.get(option.pod, ""))
    except ValueError as err:
        raise ConfigError(f"{option.pod}: {err}; quote it as for a shell") from err


@app.command("kube-spare", help=_SPARE)
def kube_spare() -> None:
    """Run the node while its own container is down."""
    raise typer.Exit(spare.main())


@app.command("kube-init", help=_INIT)
def kube_init(
    *,
    plugin_dir: PluginDir = None,
    plugins_from: Annotated[
        Path,
        typer.Option(
            "--plugins-from",
            metavar="DIR",
            help="Directory to copy the plugins loopback and bandwidth from.",
        ),
    ] = Path("/usr/lib/cni"),
    host_root: opt.HostRoot = "",
) -> None:
    """Prepare a host for the node's pod."""
    from weftnet.base.address_plan import parse_plan
    from weftnet.base.version import VERSION
    from weftnet.cni import install
    from weftnet.host.files import HostFiles
    from weftnet.kube_pod.failures import post_event, reporting_failures
    from weftnet.kube_pod.prepare import module_risk, prepare
    from weftnet.linux.settings import neighbours

    directory = writable_plugin_dir("kube-init", plugin_dir)
    into = install.Installed()
    with reporting_failures():
        plan = parse_plan(os.environ.get("IPALLOC_RANGE6", ""), os.environ.get("IP_FAMILIES", ""))
        prepare(HostFiles.of(host_root, PROC), into, plan)
        if read_flag(variables.RAISE_NEIGHBOUR_LIMITS, os.environ):
            done, failed = neighbours.raise_limits()
            into.done += done
            into.warnings += failed
    try:
        install.install_plugins(directory, VERSION, into)
        install.install_others(directory, plugins_from, into)
    # Only warn: running pods need the node to start, but do not need the plugins.
    except (ConfigError, OSError) as err:
        into.warnings.append(variables.in_pod_terms(str(err)))
        post_event("PodNetworkFailed", into.warnings[-1])
    if risk := module_risk():
        into.warnings.append(risk)
        post_event("ModuleNotLoadable", risk)
    for line in into.done:
        print(line)
    for line in into.warnings:
        notify(f"kube-init: {line}")


@app.command("kube-uninstall", help=_UNINSTALL)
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
    from weftnet.host.files import HostFiles
    from weftnet.host.firewall import firewalld
    from weftnet.kube_pod import uninstall
    from weftnet.kube_pod.settings import node_name
    from weftnet.state.own_bridge import last_bridge

    api, name = uninstall.api_of(os.environ), node_name(os.environ)
    files = HostFiles.of(host_root, PROC)
    node = Removal("kube-uninstall", db_prefix, control_socket)
    lock = RunLock(control_socket)
    # Check both the API and the lock. A crashing pod holds no lock between its restarts, and the
    # API does not list a pod that was deleted by force.
    if pod := anyio.run(uninstall.find_network_pod, api, name):
        raise ConfigError(f"kube-uninstall: {name} still has the pod {pod}, {_DELETE_FIRST}")
    if lock.holder() is not None:
        raise ConfigError(f"kube-uninstall: a node still runs on {name}, {_DELETE_FIRST}")
    bridge = last_bridge(db_prefix) or DEFAULT_BRIDGE
    node.refuse_other_router(bridge)
    with lock:
        plugins = plugin_directory(plugin_dir)
        node.remove_plugins(plugins, config_dir, weave_nets_too=True)
        # Clean the host before removing the state, because the state records the bridge.
        node.clean_host(bridge, Keep.ZONE)
        node.remove_state(bridge)
        node.remove_pod_files(files, plugins, config_dir)
        _remove_run_files(control_socket.parent)
    if anyio.run(firewalld.knows, bridge):
        command = firewalld.command(bridge, "remove")
        node.warn(f"firewalld still lists the bridge; on the host, run: {command}")
    anyio.run(uninstall.remove_condition, api, name)
    anyio.run(uninstall.remove_annotations, api, name)
    if anyio.run(uninstall.remove_peer_list, api):
        print("the ConfigMap weave-net is deleted")
    print(f"Weftnet is removed from {name}")


def _remove_run_files(directory: Path) -> None:
    """Remove the node's sockets, its locks, and the file that records when it last served."""
    for pattern in ("*.sock", "*.sock.*", "*.lock"):
        for path in directory.glob(pattern):
            path.unlink(missing_ok=True)
