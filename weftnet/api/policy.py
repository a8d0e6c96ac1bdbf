"""Network policy over HTTP: ``/policy``.

    GET /policy            JSON list of the policies, with the connections that they decided here

400: this node does not enforce policies.

Source of truth: docs/reference/policy.md.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Final, TypeVar

import msgspec
from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, Metric
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from weftnet.api.routing import route
from weftnet.base.errors import ConfigError
from weftnet.policy.status import DomainCounts, PolicyView

if TYPE_CHECKING:
    from weftnet.policy.service import PolicyService

_Part = TypeVar("_Part")

_JSON: Final = "application/json"
_ABSENT: Final = (
    "this node does not enforce network policy: it is not a pod of Kubernetes, or it was started "
    "with --expect-npc; 'weft policy explain --file FILE' needs no node"
)


def routes(policy: PolicyService | None) -> list[Route]:
    """Return the routes; without ``policy`` each responds with the reason."""
    handlers = _Handlers(policy)
    return [route("/policy", handlers.policies)]


def enforcing(policy: _Part | None) -> _Part:
    """Return ``policy``. Raises ConfigError on a node that enforces none."""
    if policy is None:
        raise ConfigError(_ABSENT)
    return policy


def metrics(view: PolicyView) -> Iterator[Metric]:
    """Yield the metrics of network policy."""
    yield GaugeMetricFamily("weft_policies", "Network policies.", value=len(view.policies))
    yield GaugeMetricFamily(
        "weft_policy_pods", "Pods of this host that policies are about.", value=view.pods
    )
    yield CounterMetricFamily(
        "weft_policy_restored", "Times the rules were put back.", value=view.repairs
    )
    accepted = CounterMetricFamily(
        "weft_policy_accepted_connections",
        "New connections that a policy's rules allowed here.",
        labels=("policy",),
    )
    denied = CounterMetricFamily(
        "weft_policy_denied_packets", "Packets that a policy stopped here.", labels=("policy",)
    )
    audited = CounterMetricFamily(
        "weft_policy_audited_packets",
        "Packets that a policy would have stopped here, but for audit mode.",
        labels=("policy",),
    )
    for each in view.policies:
        audited.add_metric((str(each.policy),), each.audited)
        accepted.add_metric((str(each.policy),), each.accepted)
        denied.add_metric((str(each.policy),), each.denied)
    yield accepted
    yield denied
    yield audited
    yield from _domain_metrics(view.domains)


def _domain_metrics(counts: DomainCounts) -> Iterator[Metric]:
    yield GaugeMetricFamily(
        "weft_policy_domain_addresses",
        "Pairs of domain name and address that pods of this host have learned.",
        value=counts.entries,
    )
    yield CounterMetricFamily(
        "weft_policy_domain_evictions",
        "Learned addresses that were forgotten early, because their pod was at its limit.",
        value=counts.evicted,
    )
    packets = CounterMetricFamily(
        "weft_policy_dns_packets",
        "Packets of DNS responses to pods under rules with domain names: read, passed unread "
        "beyond a pod's limit (over_limit), or passed before the node was done with them (late).",
        labels=("result",),
    )
    for result in ("read", "over_limit", "late"):
        packets.add_metric((result,), getattr(counts, result))
    yield packets


class _Handlers:
    """The handlers of the routes, one method each."""

    def __init__(self, policy: PolicyService | None) -> None:
        self._policy = policy

    @property
    def _service(self) -> PolicyService:
        return enforcing(self._policy)

    async def policies(self, _: Request) -> Response:
        """Return all policies with their counters."""
        view = await self._service.view()
        return _json(
            [
                {
                    "Policy": str(each.policy),
                    "Accepted": each.accepted,
                    "Denied": each.denied,
                    "Problem": each.policy.problem,
                    "Audited": each.audited,
                }
                for each in view.policies
            ]
        )


def _json(found: Any) -> Response:
    return Response(msgspec.json.format(msgspec.json.encode(found)), media_type=_JSON)
