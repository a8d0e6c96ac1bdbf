"""The state of the enforcement as status, metrics and commands show it."""

from __future__ import annotations

import msgspec

from weftnet.base.warnings import NodeWarning
from weftnet.policy.rules.model import Policy


class PolicyCount(msgspec.Struct, frozen=True):
    """A policy with the new connections that its rules have accepted and denied on this node."""

    policy: Policy
    accepted: int
    denied: int


class PolicyView(msgspec.Struct, frozen=True):
    """The state of the enforcement at one moment.

    ``pods`` is the number of this host's pods that policies select. ``repairs`` counts how often
    another program had changed the rules.
    """

    policies: tuple[PolicyCount, ...]
    pods: int
    repairs: int
    warnings: tuple[NodeWarning, ...]
