"""This module checks that a node's stored state belongs to this cluster and this Node.

The state may be *foreign*, because a state directory outlives ``kubeadm reset`` and is copied with
a disk. A cluster is identified by the UID of its namespace kube-system, which does not change when
the CA is rotated or etcd is restored.

Only a response from the API server proves that a state is foreign. Without a response, a different
Node name or a completely new CA is only a reason for suspicion.
"""

from __future__ import annotations

import hashlib
import re
from typing import Final

import msgspec

from weftnet.kube_api.api import Api, Server
from weftnet.kube_api.errors import NOT_FOUND, ApiError, decode
from weftnet.kube_api.node_cache import request_node

_NAMESPACES: Final = "/api/v1/namespaces"
_SYSTEM: Final = "kube-system"
_CERTIFICATE: Final = re.compile(rb"-----BEGIN CERTIFICATE-----([^-]*)-----END CERTIFICATE-----")


class Owner(msgspec.Struct, frozen=True):
    """A cluster's UID, the name of a Node in it, and the hashes of the cluster's CAs."""

    cluster: str
    node: str
    authorities: frozenset[str]

    def suspicion(self, node: str, authorities: frozenset[str]) -> str:
        """Return why a pod with this Node name and these CAs may not be the owner; else ""."""
        if node != self.node:
            return f"it was written on the Node {self.node}"
        if self.authorities.isdisjoint(authorities):
            return "the cluster's CA is another than before"
        return ""


class OwnerCheck(msgspec.Struct, frozen=True):
    """The result of :func:`check_owner`: this pod's identity, and its Node's UID.

    ``foreign`` says why the stored state does not belong to this pod, or is "" if it does.
    """

    owner: Owner
    node_uid: str
    foreign: str = ""


class _Meta(msgspec.Struct):
    name: str = ""
    uid: str = ""


class _Namespace(msgspec.Struct):
    metadata: _Meta


class _Namespaces(msgspec.Struct):
    items: list[_Namespace] | None = None


def read_authorities(server: Server) -> frozenset[str]:
    """Return a hash of each certificate in the account's ca.crt; empty if it cannot be read."""
    try:
        found = _CERTIFICATE.findall((server.account / "ca.crt").read_bytes())
    except OSError:
        return frozenset()
    return frozenset(hashlib.sha256(b"".join(each.split())).hexdigest() for each in found)


async def check_owner(api: Api, node: str, stored: Owner | None) -> OwnerCheck:
    """Ask the API server whether a state with the owner ``stored`` belongs to the Node ``node``.

    A state without an owner counts as this Node's. The state of another Node with this Node's
    address counts as this Node's too, because that means that the host was renamed.

    Raises:
        ApiError: the server's response is missing or inconclusive, for example because the cluster
            lacks this Node.
    """
    authorities = read_authorities(api.server)
    async with api.session() as session:
        owner = Owner(await _cluster_uid(session), node, authorities)
        if (own := await request_node(session, node)) is None:
            raise ApiError(
                f"the cluster has no node {node}; NODE_NAME has to be the pod's spec.nodeName",
                NOT_FOUND,
            )
        foreign = ""
        if stored is not None and stored.cluster != owner.cluster:
            foreign = f"it belongs to another cluster, whose {_SYSTEM} has the UID {stored.cluster}"
        elif stored is not None and stored.node != node:
            other = await request_node(session, stored.node)
            if other is None or not own.address or other.address != own.address:
                foreign = f"it belongs to the Node {stored.node}"
        return OwnerCheck(owner, own.uid, foreign)


async def _cluster_uid(api: Api) -> str:
    # the account may list namespaces, but not get one
    query = {"fieldSelector": f"metadata.name={_SYSTEM}"}
    body = await api.request("GET", _NAMESPACES, query=query)
    for each in decode(body, _Namespaces).items or ():
        if each.metadata.name == _SYSTEM and each.metadata.uid:
            return each.metadata.uid
    raise ApiError(f"the API server lists no namespace {_SYSTEM}")
