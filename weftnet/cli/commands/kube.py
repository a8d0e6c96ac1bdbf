"""The commands of the DaemonSet's pods: ``weft kube-init``, ``kube-node`` and ``kube-spare``.

A pod is configured by its environment, with Weave Net's variable names, so that existing manifests
keep working. This module turns the variables into options of ``weft launch``. Control reads some of
them itself (:mod:`weftnet.kube.settings`).
"""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Annotated, Final

import typer

from weftnet.base.errors import ConfigError, WeftError
from weftnet.base.go.booleans import parse_bool
from weftnet.cli.commands.cni import PluginDir, writable_plugin_dir
from weftnet.kube import spare
from weftnet.options import common as opt
from weftnet.options.variables import OPTIONS, given_node_name

app = typer.Typer()

_NODE = """
Run the node in a Kubernetes pod on the host's network. It starts the same processes as weft launch,
and takes the same options.

Peers, the initialisation of the address ring and the removal of deleted nodes come from the
Kubernetes API. While the API server is unreachable, the node continues with its last known state.
The CNI configuration is written once the node can serve pods. If Weave Net ran on this host, its
bridge and addresses are taken over (--adopt).

Environment variables, all optional: NODE_NAME, IPALLOC_RANGE, IPALLOC_RANGE6, IP_FAMILIES,
IPALLOC_INIT, KUBE_PEERS, WEAVE_PASSWORD, WEAVE_PASSWORD_DIR, WEAVE_MTU, WEAVE_PORT, CONN_LIMIT,
FULL_MESH_LIMIT, NO_MASQ_LOCAL, EXPECT_NPC, POLICY_AUDIT, POLICY_OWN_NODE, POLICY_END_CONNECTIONS,
POLICY_RESOLVERS, HAIRPIN_MODE, PORT_SECURITY, CNI_EXTRA_PLUGINS, WEAVE_EXPOSE_IP,
WEAVE_STATUS_ADDR, WEAVE_METRICS_ADDR, ALLOWED_PEERS, CHECK_POD_CIDR, IPTABLES_BACKEND,
FLOOD_LIMIT, NO_MULTICAST_SNOOPING, WEAVE_NO_FASTDP, WEFT_NO_PASSWORD, EXTRA_ARGS.

Examples:

  weft kube-node

  NODE_NAME=node1 IPALLOC_RANGE=10.40.0.0/16 weft kube-node --log-format json
"""

_INIT = """
Prepare a Kubernetes host, from an init container. Installs the CNI plugins, loads br_netfilter and
enables IP forwarding: that of IPv6 too if IPALLOC_RANGE6 is set.

The standard plugins portmap, loopback and bandwidth are copied unless the host has its own. The CNI
configuration is written later, by the node, once it can serve pods.

Examples:

  weft kube-init

  weft kube-init --plugin-dir /home/kubernetes/bin
"""

_SPARE = """
Run the node from a sidecar while its own container is down. Otherwise the sidecar idles.

The node passes its options and environment over the socket that WEFT_SPARE_SOCKET names in both
containers. It needs --standby to take over again.

Examples:

  WEFT_SPARE_SOCKET=/run/pod/spare.sock weft kube-spare
"""

#: Variable → its flag, and the default.
_FLAGS: Final = {
    "NO_MASQ_LOCAL": ("--no-masq-local", True),
    "EXPECT_NPC": ("--expect-npc", False),
    "POLICY_AUDIT": ("--policy-audit", False),
    "POLICY_OWN_NODE": ("--policy-own-node", False),
    "POLICY_END_CONNECTIONS": ("--policy-end-connections", False),
    "NO_MULTICAST_SNOOPING": ("--no-multicast-snooping", False),
    "PORT_SECURITY": ("--port-security", True),
}
_EXTRA_ARGS: Final = "EXTRA_ARGS"
_PEERS: Final = "KUBE_PEERS"
_METRICS: Final = "WEAVE_METRICS_ADDR"
#: As in Weave Net's pod.
_METRICS_DEFAULT: Final = ":6782"
#: Missing if the kernel has no IPv6.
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
        # imported late: the supervisor would keep the API client in its memory for nothing
        from weftnet.kube.failures import reporting_failures

        with reporting_failures():
            raise


def _launch_words(given: list[str]) -> list[str]:
    """Return the words of ``weft launch``, and put the Secret into the environment."""
    from weftnet.host.files import PROC, HostFiles
    from weftnet.kube.secret import password_variables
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
        *_words(environ, _EXTRA_ARGS),
        *_words(environ, _PEERS),
    ]


def _metrics_addr(environ: Mapping[str, str]) -> str:
    """Return the value of ``--metrics-addr``; a port alone is open in the cluster's families."""
    given = environ.get(_METRICS, "").strip() or _METRICS_DEFAULT
    if not given.startswith(":"):
        return "" if given.lower() == "off" else given
    has_ipv6 = environ.get("IPALLOC_RANGE6") or ":" in environ.get("KUBERNETES_SERVICE_HOST", "")
    return f"[::]{given}" if has_ipv6 and _IPV6.exists() else f"0.0.0.0{given}"


def _options(environ: Mapping[str, str]) -> Iterator[str]:
    environ = {**environ, _METRICS: _metrics_addr(environ), "NODE_NAME": given_node_name(environ)}
    for variable, option in OPTIONS.items():
        if value := environ.get(variable, "").strip():
            yield f"{option}={value}"
    for variable, (option, default) in _FLAGS.items():
        text = environ.get(variable, "").strip()
        wanted = parse_bool(text) if text else default
        if wanted is None:
            raise ConfigError(f"{variable}: {text!r} is neither true nor false; give 1 or 0")
        if wanted:
            yield option


def _words(environ: Mapping[str, str], variable: str) -> list[str]:
    try:
        return shlex.split(environ.get(variable, ""))
    except ValueError as err:
        raise ConfigError(f"{variable}: {err}; quote it as for a shell") from err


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
            help="Directory to copy the plugins portmap, loopback and bandwidth from.",
        ),
    ] = Path("/usr/lib/cni"),
    host_root: opt.HostRoot = "",
) -> None:
    """Prepare a host for the node's pod."""
    from weftnet.base.address_plan import parse_plan
    from weftnet.base.version import VERSION
    from weftnet.cni import install
    from weftnet.host.files import PROC, HostFiles
    from weftnet.kube.failures import reporting_failures
    from weftnet.kube.prepare import prepare

    directory = writable_plugin_dir("kube-init", plugin_dir)
    into = install.Installed()
    with reporting_failures():
        install.install_plugins(directory, VERSION, into)
        install.install_others(directory, plugins_from, into)
        plan = parse_plan(os.environ.get("IPALLOC_RANGE6", ""), os.environ.get("IP_FAMILIES", ""))
        prepare(HostFiles.of(host_root, PROC), into, plan)
    for line in into.done:
        print(line)
    for line in into.warnings:
        print(f"weft: kube-init: {line}", file=sys.stderr)
