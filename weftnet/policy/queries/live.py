"""Answers policy queries on a running node, from the cluster's current state.

The node evaluates ``weft policy explain`` itself, in a worker thread. It does not compute a matrix:
for ``weft policy matrix`` it streams its state to the command, which does the computation. Only one
request of each of these two kinds runs at a time.

A node watches only some pods, so it requests the pods that a query concerns from the API server.
"""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from typing import Final

import anyio
import msgspec
from msgspec.structs import replace

from weftnet.base.address_plan import IPV4_ONLY, AddressPlan
from weftnet.base.errors import ConfigError
from weftnet.base.threads import run_in_thread
from weftnet.kube_api.api import Api
from weftnet.kube_api.errors import ApiError
from weftnet.kube_api.nodes import ClusterNode
from weftnet.policy.files.documents import FieldError
from weftnet.policy.files.metadata import Object
from weftnet.policy.files.records import Service
from weftnet.policy.files.workloads import read_service
from weftnet.policy.kernel.selection import LocalPod
from weftnet.policy.knowledge.pod_lookup import PodLookup
from weftnet.policy.queries.cluster import Cluster, Member, encode_cluster
from weftnet.policy.queries.explain import explain
from weftnet.policy.queries.explanation import Explanation
from weftnet.policy.queries.parties import (
    DEFAULT_NAMESPACE,
    UnknownServicesError,
    address_of,
    namespaces_of,
)
from weftnet.policy.rules.addresses import canonical_addresses
from weftnet.policy.rules.evaluator import Rules
from weftnet.policy.rules.model import Node, Pod, Resolved, UnknownPod
from weftnet.policy.rules.objects import KnownPod

SERVICES: Final = "/api/v1/services"
#: How long a list of Services is cached, so that queries cannot flood the API server.
_SERVICES_S: Final = 5.0
#: Timeout for listing the Services. It is shorter than the command's timeout for the node.
_TIMEOUT_S: Final = 5.0
_WATCHED: Final = "the part of the cluster that this node watches"


class Knowledge(msgspec.Struct, frozen=True):
    """The policy service's view of the cluster.

    ``pods`` have their current addresses, whereas ``api_pods`` are as the API shows them. ``nodes``
    is empty unless a policy selects Nodes. ``unknown`` are the local pods that the API lacks.
    """

    rules: Rules
    pods: Mapping[str, Pod]
    api_pods: Mapping[str, KnownPod]
    nodes: Mapping[str, Node]
    notes: tuple[str, ...] = ()
    resolved: Resolved = {}
    unknown: Sequence[LocalPod] = ()


class _ServiceList(msgspec.Struct):
    items: list[msgspec.Raw] | None = None


class LiveQueries:
    """The queries about the cluster as this node knows it; ``node`` is the name of its Node."""

    def __init__(
        self,
        api: Api,
        known: Callable[[], Knowledge | None],
        nodes: Callable[[], Iterable[ClusterNode]],
        pod_range: str,
        plan: AddressPlan = IPV4_ONLY,
        node: str = "",
    ) -> None:
        self._node = node
        self._api = api
        self._lookup = PodLookup(api, pod_range, plan)
        self._known = known
        self._nodes = nodes
        self._empty = Cluster("the cluster", pod_range, is_live=True).with_plan(plan)
        self._turn = anyio.Lock()
        #: Exports have a separate lock, since listing all pods may take minutes.
        self._exporting = anyio.Lock()
        self._listing = anyio.Lock()
        #: The last list of Services, and the error if the request for it has failed.
        self._services: tuple[tuple[Service, ...], str] = (), ""
        self._listed_at = -math.inf

    async def explain(self, *query: str) -> Explanation:
        """Run :func:`weftnet.policy.queries.explain.explain`; list the Services if needed."""
        try:
            return await self._explain(None, query)
        except UnknownServicesError:
            services, problem = await self._list_services()
        if not problem:
            return await self._explain(services, query)
        advice = f"policies see the pod behind a Service, and Services cannot be read: {problem}"
        try:
            found = await self._explain((), query)
        except ConfigError as err:
            raise ConfigError(f"{err}; {advice}") from err
        return replace(found, assumed=[*found.assumed, f"neither end is a Service; {advice}"])

    async def state(self) -> AsyncIterator[bytes]:
        """Return the cluster in the form of :func:`encode_cluster`, piece by piece."""
        async with self._exporting:
            cluster = await self._cluster(None, None)

        async def pieces() -> AsyncIterator[bytes]:
            for piece in encode_cluster(cluster):
                yield piece
                await anyio.lowlevel.checkpoint()

        return pieces()

    async def _explain(
        self, services: tuple[Service, ...] | None, query: tuple[str, ...]
    ) -> Explanation:
        async with self._turn:
            cluster = await self._cluster(services, query)
            try:
                return await run_in_thread(lambda: explain(cluster, *query))
            except ConfigError as err:
                if cluster.origin != _WATCHED:
                    raise
                raise type(err)(f"{err}; {cluster.notes[-1]}") from err

    async def _cluster(
        self, services: tuple[Service, ...] | None, query: tuple[str, ...] | None
    ) -> Cluster:
        """Return the cluster with the pods that ``query`` concerns, or all pods if it is None."""
        if (known := self._known()) is None:
            raise ConfigError("the node does not know the policies yet; see 'weft status'")
        empty = replace(self._empty, services=services)
        try:
            if query is None:
                pods = await self._lookup.within("")
            else:
                pods = await self._pods_of(known, services or (), *query)
        except ApiError as err:
            note = f"the pods that this node does not watch cannot be read: {err}"
            empty = replace(empty, origin=_WATCHED)
            known = replace(known, notes=(*known.notes, note))
        else:
            # Watched pods keep their records and come first, because an address may have moved to
            # one of them.
            known = replace(known, api_pods={**known.api_pods, **pods, **known.api_pods})
        cluster = await run_in_thread(_filled, empty, known, list(self._nodes()))
        unknown = () if query is None else map(self._as_member, known.unknown)
        return replace(cluster, members=(*unknown, *cluster.members))

    def _as_member(self, pod: LocalPod) -> Member:
        name = pod.key.partition("/")[2]
        return Member(UnknownPod(pod.namespace, name, addresses=pod.addresses), self._node)

    async def _pods_of(
        self, known: Knowledge, services: tuple[Service, ...], *query: str
    ) -> dict[str, KnownPod]:
        found: dict[str, KnownPod] = {}
        names: set[str] = set()
        namespace = "".join(query[3:]) or DEFAULT_NAMESPACE
        for end in filter(None, query[:2]):
            names |= namespaces_of(end, namespace, services)
            address = address_of(end)
            is_pod = address and address not in known.rules.aliases
            if is_pod and (each := await self._lookup.at(address)):
                found[each.pod.key] = each
        for name in names & known.rules.namespaces.keys():
            found |= await self._lookup.within(name)
        return found

    async def _list_services(self) -> tuple[tuple[Service, ...], str]:
        async with self._listing:
            if anyio.current_time() - self._listed_at > _SERVICES_S:
                query = {"resourceVersion": "0"}  # from the API server's cache
                try:
                    body = await self._api.request(
                        "GET", SERVICES, query=query, timeout_s=_TIMEOUT_S
                    )
                    self._services = await run_in_thread(_read_services, body), ""
                except (ApiError, FieldError, msgspec.DecodeError) as err:
                    self._services = (), str(err)
                self._listed_at = anyio.current_time()
            return self._services


def _read_services(body: bytes) -> tuple[Service, ...]:
    items = msgspec.json.decode(body, type=_ServiceList).items or ()
    return tuple(read_service(msgspec.json.decode(each, type=Object)) for each in items)


def _filled(cluster: Cluster, known: Knowledge, nodes: Iterable[ClusterNode]) -> Cluster:
    members = tuple(
        Member(known.pods.get(key, each.pod), each.node, each.host_network)
        for key, each in known.api_pods.items()
        if each.has_network or each.host_network
    )
    labels = {name: each.labels for name, each in known.nodes.items()}
    return replace(
        cluster,
        policies=known.rules.policies,
        members=members,
        namespaces=dict(known.rules.namespaces),
        nodes={
            each.name: Node(
                labels.get(each.name, {}),
                canonical_addresses(dict.fromkeys((each.address, *each.addresses))),
            )
            for each in nodes
        },
        aliases=known.rules.aliases,
        pod_ranges=known.rules.pod_ranges,
        only_pods=known.rules.only_pods,
        modes=known.rules.modes,
        notes=known.notes,
        resolved=known.resolved,
    )
