"""The state of the enforcement as status, metrics and commands show it."""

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
    """A policy with the new connections that its rules have accepted and denied on this node.

    ``audited`` are those that it would have denied, but for audit mode.
    """

    policy: Policy
    accepted: int
    denied: int
    audited: int = 0


class DomainCounts(msgspec.Struct, frozen=True):
    """The numbers of egress by domain name.

    ``entries`` are pairs of name and address, of which pods' limits have pushed out ``evicted``.
    The others count packets of DNS responses: those that were ``read``, those that were dropped
    because their pod was ``over_limit``, and those dropped because the node was ``late``.
    """

    entries: int = 0
    evicted: int = 0
    read: int = 0
    over_limit: int = 0
    late: int = 0


class PolicyView(msgspec.Struct, frozen=True):
    """The state of the enforcement at one moment.

    ``pods`` is the number of this host's pods that policies select. ``repairs`` counts how often
    another program had changed the rules. ``stale_s`` is the age of a stale view, else 0.
    """

    policies: tuple[PolicyCount, ...]
    pods: int
    repairs: int
    warnings: tuple[NodeWarning, ...]
    domains: DomainCounts = DomainCounts()
    stale_s: float = 0.0


def audit_warnings(modes: Modes, namespaces: Namespaces) -> Iterator[NodeWarning]:
    """Yield a warning if audit mode is on, which says for which namespaces."""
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
