"""The records that describe policy enforcement for ``weft status``, metrics and other commands."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import msgspec

from weftnet.base.text import list_some
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.policy.rules.model import Namespaces, Policy
from weftnet.policy.rules.modes import Modes

_NAMED_MAX: Final = 10


class PolicyCount(msgspec.Struct, frozen=True):
    """A policy, and the numbers of new connections that it has accepted and denied on this node.

    ``audited`` counts the connections that it would have denied without audit mode.
    """

    policy: Policy
    accepted: int
    denied: int
    audited: int = 0


class DomainCounts(msgspec.Struct, frozen=True):
    """The counters for rules that allow egress by domain name.

    ``entries`` counts the learned pairs of name and address. ``evicted`` counts the pairs that were
    removed because their pod had too many. The other fields count packets of DNS responses.
    ``read`` were parsed, ``over_limit`` were dropped because their pod had exceeded a limit, and
    ``late`` were dropped because the node did not handle them in time.
    """

    entries: int = 0
    evicted: int = 0
    read: int = 0
    over_limit: int = 0
    late: int = 0


class PolicyView(msgspec.Struct, frozen=True):
    """The state of the enforcement at one moment.

    ``pods`` counts this host's pods that policies select. ``repairs`` counts how often the
    rules were restored after another program had changed them. ``stale_s`` is the time for which
    no updates have arrived from the API server because of a problem, or 0 if there is no problem.
    """

    policies: tuple[PolicyCount, ...]
    pods: int
    repairs: int
    warnings: tuple[NodeWarning, ...]
    domains: DomainCounts = DomainCounts()
    stale_s: float = 0.0


def audit_warnings(modes: Modes, namespaces: Namespaces) -> Iterator[NodeWarning]:
    """Yield a warning that names the namespaces in audit mode, if there are any."""
    exceptions = sorted(
        name
        for name, labels in namespaces.items()
        if bool(modes.audited_tiers(labels)) != modes.audit
    )
    named = f"namespace{'s' * (len(exceptions) > 1)} {list_some(exceptions, _NAMED_MAX)}"
    if modes.audit:
        scope = f"the cluster, except the {named}" if exceptions else "the cluster"
    elif exceptions:
        scope = f"the {named}"
    else:
        return
    yield NodeWarning(
        WarningCode.POLICY_AUDIT,
        f"audit mode is on for {scope}: connections that policies deny pass",
        "'weft policy watch' shows them",
    )
