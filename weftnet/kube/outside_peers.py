"""The outside peers that a cluster keeps, in the ConfigMap, so that new Nodes admit them too.

The annotation ``weft/outside-peers`` has their addresses, separated by commas. Earlier releases
skip those of IPv6.
"""

from __future__ import annotations

from typing import Final

import msgspec

from weftnet.cluster.api import Api
from weftnet.cluster.errors import NOT_FOUND, ApiError
from weftnet.cluster.nodes import host_addresses
from weftnet.cluster.peer_list import NAME
from weftnet.kube.allowed_peers import AllowedPeers

ANNOTATION: Final = "weft/outside-peers"


class _Meta(msgspec.Struct, rename="camel"):
    resource_version: str = ""
    annotations: dict[str, str] | None = None


class _ConfigMap(msgspec.Struct):
    metadata: _Meta


async def share_kept(api: Api, namespace: str, rule: AllowedPeers) -> frozenset[str]:
    """Add the cluster's outside peers to those of ``rule``, and the reverse; return them all.

    Raises:
        ApiError: a request failed, as when another node has written in between.
    """
    path = f"/api/v1/namespaces/{namespace}/configmaps/{NAME}"
    try:
        meta = msgspec.json.decode(await api.request("GET", path), type=_ConfigMap).metadata
    except msgspec.DecodeError as err:
        raise ApiError(f"the ConfigMap {NAME} cannot be parsed: {err}") from err
    except ApiError as err:
        if err.status != NOT_FOUND:
            raise
        return frozenset()  # a new cluster
    listed = set(host_addresses((meta.annotations or {}).get(ANNOTATION, "").split(",")))
    rule.keep(listed)
    if (kept := rule.kept) != listed:
        changes = {ANNOTATION: ",".join(sorted(kept)) or None}
        body = {"metadata": {"resourceVersion": meta.resource_version, "annotations": changes}}
        await api.request("PATCH", path, body=body, content_type="application/merge-patch+json")
    return kept
