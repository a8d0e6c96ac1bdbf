"""This module removes a node's traces from the Kubernetes API, for ``weft kube-uninstall``.

All requests raise ApiError if the server does not respond, or refuses.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import msgspec

from weftnet.kube_api.api import Api, Server
from weftnet.kube_api.errors import NOT_FOUND, ApiError
from weftnet.kube_api.nodes import ANNOTATIONS, PATH, UNAVAILABLE
from weftnet.kube_api.own_node import patch_node
from weftnet.kube_api.peer_list import NAME

#: The prefixes of the ``reason`` in our NetworkUnavailable condition, and in Weave Net's.
_REASONS: Final = ("Weft", "Weave")


def api_of(environ: Mapping[str, str]) -> Api:
    """Return the client for a pod's environment. Raises ConfigError outside of a pod."""
    return Api(Server.of(environ))


async def find_network_pod(api: Api, node: str = "") -> str:
    """Return the name of a pod of the DaemonSet, on ``node`` or on any; "" if there is none."""
    query = {"labelSelector": "name=weave-net"}
    query |= {"fieldSelector": f"spec.nodeName={node}"} if node else {"limit": "1"}
    pods = (await _get(api, f"{_namespace(api)}/pods", query)).get("items")
    return str(pods[0]["metadata"]["name"]) if pods else ""


async def remove_condition(api: Api, node: str) -> bool:
    """Remove the Node's condition NetworkUnavailable if it is ours; return whether it was."""
    path = f"{PATH}/{node}/status"
    conditions = (await _get(api, path)).get("status", {}).get("conditions") or ()
    for index, each in enumerate(conditions):
        if each["type"] == UNAVAILABLE and each.get("reason", "").startswith(_REASONS):
            pointer = f"/status/conditions/{index}"
            patch = [  # test first, because the next pod network may set its own condition
                {"op": "test", "path": f"{pointer}/reason", "value": each["reason"]},
                {"op": "remove", "path": pointer},
            ]
            await api.request("PATCH", path, body=patch, content_type="application/json-patch+json")
            return True
    return False


async def remove_annotations(api: Api, node: str) -> None:
    """Remove the node's annotations from its Node."""
    await patch_node(api, node, dict.fromkeys(ANNOTATIONS))


async def remove_peer_list(api: Api) -> bool:
    """Delete the ConfigMap unless some node still has its pod; return whether it was deleted."""
    if await find_network_pod(api):
        return False
    try:
        await api.request("DELETE", f"{_namespace(api)}/configmaps/{NAME}")
    except ApiError as err:
        if err.status != NOT_FOUND:
            raise
        return False
    return True


def _namespace(api: Api) -> str:
    return f"/api/v1/namespaces/{api.server.namespace()}"


async def _get(api: Api, path: str, query: dict[str, str] | None = None) -> dict[str, Any]:
    try:
        return msgspec.json.decode(await api.request("GET", path, query=query), type=dict[str, Any])
    except msgspec.DecodeError as err:
        raise ApiError(f"API server {api.server.authority}: {path}: {err}") from err
