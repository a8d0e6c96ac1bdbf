"""Removal of the IPsec state that a killed Weave Net router leaves: rules, keys and policies.

Its policies select UDP by a mark, and name no request ID. Its associations have no distinguishing
mark, so they are found by the pairs of hosts in those policies and in its rules.

Source of truth: docs/protocol/node.md#rules-of-weave-net.
"""

from __future__ import annotations

import errno
import socket
from collections.abc import Set
from contextlib import closing

import anyio.to_thread

from weftnet.base.errors import NetlinkError
from weftnet.linux.xfrm import MARK, Direction, Ipsec, Policy
from weftnet.migration import weave_rules


async def remove(bridge: str, *, with_rules: bool = True) -> list[str]:
    """Remove it all, and describe it. The router's port and datapath must be gone.

    Raises:
        PlatformError: a tool or the kernel refused.
    """
    pairs = await weave_rules.ipsec_pairs() if with_rules else set()
    removed = await weave_rules.remove_rules(bridge, weave_rules.IPSEC_PREFIX) if with_rules else []
    return removed + await anyio.to_thread.run_sync(_remove_state, pairs)


def _remove_state(pairs: Set[frozenset[str]]) -> list[str]:
    try:
        ipsec = Ipsec(0)
    except NetlinkError as err:
        if err.errno == errno.EPROTONOSUPPORT:  # a kernel without IPsec has none to remove
            return []
        raise
    with closing(ipsec):
        pairs |= {_ends(each.direction) for each in ipsec.policies() if _is_weaves(each)}
        # keys first: after a failure, the next attempt finds them by the policies
        keys = ipsec.remove_associations(
            lambda each: each.transport and not each.reqid and _ends(each.direction) in pairs
        )
        policies = ipsec.remove_policies(_is_weaves)
    found = f"IPsec of Weave Net (associations: {keys}, policies: {policies})"
    return [found] if keys or policies else []


def _is_weaves(policy: Policy) -> bool:
    return (policy.mark, policy.protocol, policy.reqid) == ((MARK, MARK), socket.IPPROTO_UDP, 0)


def _ends(direction: Direction) -> frozenset[str]:
    return frozenset((direction.source, direction.target))
