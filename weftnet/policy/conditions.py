"""Writes a condition into each ClusterNetworkPolicy's status, which says if it is fully enforced.

The condition depends only on the policy, so all nodes compute the same one. The first node writes
it, and the other nodes then have nothing to do. Conditions of other programs are left untouched.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Callable, Iterable
from typing import Final

import anyio

from weftnet.base.log import kv
from weftnet.base.reconciler import Reconciler
from weftnet.kube_api.api import Api
from weftnet.kube_api.errors import ApiError
from weftnet.kube_api.events import timestamp
from weftnet.policy.rules.cluster_policy import CONDITION, KIND, PATH, VERSION
from weftnet.policy.rules.model import Policy

log = logging.getLogger(__name__)

#: Maximum random delay before a node writes a condition, so that usually only one node writes it.
_DELAY_S: Final = 3.0
_MESSAGE_LEN_MAX: Final = 1000


def message_for(policy: Policy) -> str:
    """Return the message that a policy's condition should have."""
    if not policy.problem:
        return "all rules are enforced"
    return f"this part fails closed: {policy.problem}"[:_MESSAGE_LEN_MAX]


class Conditions:
    """The writer of conditions. ``policies`` returns the current ClusterNetworkPolicies."""

    def __init__(self, api: Api, policies: Callable[[], Iterable[Policy]]) -> None:
        self._api = api
        self._policies = policies
        self._checks = Reconciler("write the conditions of policies", self._check)

    def request_check(self) -> None:
        """Request a check of the conditions, since policies may have changed."""
        self._checks.request()

    async def run(self) -> None:
        """Write missing and outdated conditions until cancelled."""
        await self._checks.run()

    async def _check(self) -> None:
        if self._outdated():
            await anyio.sleep(random.uniform(0, _DELAY_S))
        for policy in self._outdated():
            try:
                await self._write(policy)
            except ApiError as err:  # the write is retried when any policy changes
                log.warning(
                    "cannot set the policy's condition", extra=kv(policy=policy, reason=err)
                )

    def _outdated(self) -> list[Policy]:
        return [each for each in self._policies() if each.condition != message_for(each)]

    async def _write(self, policy: Policy) -> None:
        understood = not policy.problem
        condition = {
            "type": CONDITION,
            "status": "True" if understood else "False",
            "reason": "Enforced" if understood else "NotUnderstood",
            "message": message_for(policy),
            "lastTransitionTime": timestamp(),
        }
        await self._api.request(
            "PATCH",
            f"{PATH}/{policy.name}/status",
            query={"fieldManager": "weft", "force": "true"},
            body={
                "apiVersion": VERSION,
                "kind": KIND,
                "metadata": {"name": policy.name},
                "status": {"conditions": [condition]},
            },
            content_type="application/apply-patch+yaml",
        )
