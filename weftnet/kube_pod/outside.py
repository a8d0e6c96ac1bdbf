"""This module assembles the control process of a host that joins a cluster from outside.

The host is not a Node. It reads the cluster's host keys from the API server, with a kubeconfig.
"""

from __future__ import annotations

import contextlib

from weftnet.control.control import Control, ControlPart
from weftnet.control.membership.mesh_service import MeshService
from weftnet.kube_api.api import Api
from weftnet.kube_api.kubeconfig import read_kubeconfig
from weftnet.kube_api.node_cache import NodeCache
from weftnet.kube_pod.host_keys import ClusterKeys
from weftnet.options.node import ControlOptions
from weftnet.state.store import StateStore


class OutsideControl(Control):
    """A node that reads its members from a cluster's API server."""

    def __init__(self, options: ControlOptions, resources: contextlib.ExitStack) -> None:
        assert options.members_kubeconfig is not None
        self._api = Api(read_kubeconfig(options.members_kubeconfig))
        self._nodes = NodeCache(self._api, "")
        super().__init__(options, resources)

    def _open_members(
        self, options: ControlOptions, mesh: MeshService, store: StateStore
    ) -> ClusterKeys:
        keys = ClusterKeys(mesh, store, options.db_prefix, self._owner_names)
        keys.follow(self._api, self._nodes, self._api.server.namespace())
        return keys

    def parts(self, api: ControlPart) -> list[ControlPart]:
        """List the parts of every node, after the watch of the Nodes."""
        return [ControlPart(self._nodes.run), *super().parts(api)]
