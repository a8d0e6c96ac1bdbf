"""Finds the DNS servers (resolvers) whose responses are trusted for ``domainNames`` rules. Sans-IO.

These are the cluster's DNS servers, and the addresses in the setting ``POLICY_RESOLVERS``. The
cluster's DNS is the Service in ``kube-system`` that is named ``kube-dns`` or has the label
``k8s-app=kube-dns``. Some distributions give the Service another name, but keep the label.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final

import msgspec

from weftnet.policy.rules.addresses import canonical_addresses
from weftnet.policy.rules.fields import Meta, is_port

NAMESPACE: Final = "kube-system"
SERVICES: Final = f"/api/v1/namespaces/{NAMESPACE}/services"
SLICES: Final = f"/apis/discovery.k8s.io/v1/namespaces/{NAMESPACE}/endpointslices"
#: The address that the manifest of NodeLocal DNSCache suggests.
NODE_LOCAL: Final = "169.254.20.10"
_NAME: Final = "kube-dns"
_PORT: Final = 53

#: An address and a port.
Endpoint = tuple[str, int]


class _Port(msgspec.Struct):
    name: str | None = None
    port: int | None = None


class _ServiceSpec(msgspec.Struct):
    addresses: list[str] | None = msgspec.field(name="clusterIPs", default=None)
    address: str = msgspec.field(name="clusterIP", default="")
    ports: list[_Port] | None = None


class _ServiceObject(msgspec.Struct):
    metadata: Meta
    spec: _ServiceSpec = msgspec.field(default_factory=_ServiceSpec)


class _Backend(msgspec.Struct):
    addresses: list[str] | None = None


class _SliceObject(msgspec.Struct):
    metadata: Meta
    endpoints: list[_Backend] | None = None
    ports: list[_Port] | None = None


class Service(msgspec.Struct, frozen=True):
    """A Service with port 53; ``ports`` are the names that it gives this port."""

    name: str
    is_cluster_dns: bool
    addresses: frozenset[str]
    ports: frozenset[str]


class Slice(msgspec.Struct, frozen=True):
    """An EndpointSlice: the backends of a Service, ready or not, and their ports by name."""

    service: str
    addresses: frozenset[str]
    ports: dict[str, int]


class Resolvers(msgspec.Struct, frozen=True):
    """The source addresses and ports from which DNS responses are trusted.

    ``backends`` are the endpoints of the DNS Services. ``configured`` come from the setting.
    ``node_local`` are trusted only if this host itself sends the response.
    """

    backends: frozenset[Endpoint] = frozenset()
    configured: frozenset[Endpoint] = frozenset()
    node_local: frozenset[Endpoint] = frozenset()

    @property
    def all(self) -> frozenset[Endpoint]:
        """Every source that may be trusted."""
        return self.backends | self.configured | self.node_local

    def trusts(self, source: Endpoint, namespace: str, *, is_local: bool) -> bool:
        """Return whether to trust a response from ``source``.

        ``namespace`` is that of the pod which has the source address, or "" if no pod has it. It is
        checked because an EndpointSlice may briefly keep the address of a DNS pod after an
        unrelated pod has got that address.
        """
        if source in self.configured or (is_local and source in self.node_local):
            return True
        return source in self.backends and namespace in ("", NAMESPACE)


def read_service(raw: msgspec.Raw | bytes) -> Service | None:
    """Read a Service's JSON; return None unless it has port 53.

    Raises:
        msgspec.DecodeError: ``raw`` is not a Service.
    """
    found = msgspec.json.decode(raw, type=_ServiceObject)
    meta, spec = found.metadata, found.spec
    ports = frozenset(each.name or "" for each in spec.ports or () if each.port == _PORT)
    is_cluster_dns = _NAME in (meta.name, (meta.labels or {}).get("k8s-app"))
    addresses = frozenset(canonical_addresses((spec.address, *(spec.addresses or ()))))
    return Service(meta.name, is_cluster_dns, addresses, ports) if ports else None


def read_slice(raw: msgspec.Raw | bytes) -> Slice:
    """Read an EndpointSlice's JSON.

    Raises:
        msgspec.DecodeError: ``raw`` is not an EndpointSlice.
    """
    found = msgspec.json.decode(raw, type=_SliceObject)
    addresses = (
        address for endpoint in found.endpoints or () for address in endpoint.addresses or ()
    )
    return Slice(
        (found.metadata.labels or {}).get("kubernetes.io/service-name", ""),
        frozenset(canonical_addresses(addresses)),
        {
            each.name or "": each.port
            for each in found.ports or ()
            if each.port and is_port(each.port)
        },
    )


def find_resolvers(
    services: Iterable[Service], slices: Iterable[Slice], configured: Collection[str]
) -> Resolvers:
    """Return the resolvers. If a configured address is a Service's, include its backends too."""
    chosen = {
        each.name: each
        for each in services
        if each.is_cluster_dns or not each.addresses.isdisjoint(configured)
    }
    backends = frozenset(
        (address, port)
        for endpoint_slice in slices
        if endpoint_slice.service in chosen
        for name, port in endpoint_slice.ports.items()
        if name in chosen[endpoint_slice.service].ports
        for address in endpoint_slice.addresses
    )
    # node-local DNS also answers at the address of the Service
    local = (NODE_LOCAL, *(address for service in chosen.values() for address in service.addresses))
    return Resolvers(backends, _on_dns_port(configured), _on_dns_port(local))


def _on_dns_port(addresses: Iterable[str]) -> frozenset[Endpoint]:
    return frozenset((each, _PORT) for each in addresses)
