"""This module reads the Kubernetes settings of the control process from the pod's environment.

The variables have the same names as in Weave Net's manifests. The node's ordinary options are not
read here: ``weft kube-node`` builds them from other variables.
"""

from __future__ import annotations

import socket
from collections.abc import Mapping
from pathlib import Path
from typing import Self

import msgspec

from weftnet.base.errors import ConfigError
from weftnet.base.ip import Network
from weftnet.cni.install import ConflistOptions, parse_plugins
from weftnet.cni.network_lists import NETWORKS
from weftnet.cni.service import CNI_SOCKET
from weftnet.host.address_spec import AddressSpec, parse_specs
from weftnet.kube_api.api import Server
from weftnet.kube_pod.allowed_peers import parse_allowed
from weftnet.options import variables
from weftnet.options.node import ControlOptions
from weftnet.options.variables import given_node_name, read_flag, read_text


def node_name(environ: Mapping[str, str]) -> str:
    """Return the name of this host's Node object."""
    return given_node_name(environ) or socket.gethostname().lower()


class KubeSettings(msgspec.Struct, frozen=True):
    """The settings of a node in a pod of Kubernetes.

    Attributes:
        server: The API server.
        namespace: The pod's namespace.
        node: The name of this host's Node object.
        expose: The addresses that the bridge should have.
        plugins: The directory of the CNI plugins, or None for the default.
        networks: The directory of the CNI network list.
        conflist: The desired content of that list.
        checks_pod_cidr: False if kube-proxy is known to have the pods' range, whatever the Node's
            podCIDR is.
        allowed_peers: The networks that may join besides the Nodes; None if the variable is unset.
        revision: The revision of the pod's template.
    """

    server: Server
    namespace: str
    node: str
    expose: tuple[AddressSpec, ...]
    plugins: Path | None
    networks: Path
    conflist: ConflistOptions
    checks_pod_cidr: bool
    allowed_peers: tuple[Network, ...] | None
    revision: str

    @classmethod
    def of(cls, environ: Mapping[str, str], options: ControlOptions) -> Self:
        """Read the settings; ``options`` say where plugins find this node.

        Raises:
            ConfigError: a variable cannot be read; the message names it.
        """
        plugins = read_text(variables.PLUGIN_DIR, environ)
        expose = read_text(variables.EXPOSE_IP, environ).split()
        extra = read_text(variables.EXTRA_PLUGINS, environ)
        hairpin = read_flag(variables.HAIRPIN_MODE, environ)
        try:
            specs = tuple(parse_specs(expose))
        except ConfigError as err:
            raise ConfigError(f"{variables.EXPOSE_IP.pod}: {err}") from err
        server = Server.of(environ)
        return cls(
            server=server,
            namespace=server.namespace(),
            node=node_name(environ),
            expose=specs,
            plugins=Path(plugins) if plugins else None,
            networks=Path(read_text(variables.CONFIG_DIR, environ) or NETWORKS),
            conflist=ConflistOptions(
                router_socket=options.control_socket.with_name(CNI_SOCKET),
                pending=Path(options.db_prefix).parent / "pending-del",
                bridge=options.bridge,
                hairpin=hairpin,
                extra=parse_plugins(extra, variables.EXTRA_PLUGINS.pod),
            ),
            checks_pod_cidr=read_flag(variables.CHECK_POD_CIDR, environ),
            allowed_peers=parse_allowed(read_text(variables.ALLOWED_PEERS, environ)),
            revision=read_text(variables.REVISION, environ),
        )
