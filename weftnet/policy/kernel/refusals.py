"""Finds the policies that make the kernel refuse the nftables tables, so that the rest can load.

All policies are installed in one transaction, so a single policy can make the whole transaction
fail. This module finds such policies by bisection, with dry runs. The compiler then replaces them
with policies that allow nothing.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Container, Mapping, Sequence
from functools import partial
from typing import Final

import anyio

from weftnet.base.errors import NftError
from weftnet.policy.kernel.compiler import Compiler
from weftnet.policy.kernel.enforcer import Enforcer
from weftnet.policy.rules.model import Policy

#: A refused policy is tried again after this time, since the kernel may only have lacked memory.
RETRY_S: Final = 600.0

#: A dry run with some policies. It returns the kernel's error, or "" if the kernel accepts them.
Trial = Callable[[Sequence[Policy]], Awaitable[str]]


class Refusals:
    """The policies that the kernel has refused."""

    def __init__(self, enforcer: Enforcer, compiler: Callable[[], Compiler]) -> None:
        self._enforcer = enforcer
        self._compiler = compiler
        #: The policy's name in the API → the policy, the reason, and when to try again.
        self._refused: dict[str, tuple[Policy, str, float]] = {}

    def current(self, changed: Container[str]) -> Mapping[str, str]:
        """Return the refused policies, each with the reason. ``changed`` policies are retried."""
        now = anyio.current_time()
        self._refused = {
            key: each for key, each in self._refused.items() if key not in changed and each[2] > now
        }
        return {str(policy): reason for policy, reason, _ in self._refused.values()}

    def retry_s(self) -> float | None:
        """Return the time until a policy is to be tried again; None if none was refused."""
        now = anyio.current_time()
        return min((until - now for _, _, until in self._refused.values()), default=None)

    async def search(self) -> bool:
        """Search the last compiled tables for policies that the kernel refuses; True if any."""
        try:
            found = await find_refused(self._compiler().installed(), self._trial)
        except NftError:  # nft cannot run, which is not the fault of a policy
            return False
        until = anyio.current_time() + RETRY_S
        for policy, reason in found:
            key = f"{policy.namespace}/{policy.name}" if policy.namespace else policy.name
            self._refused[key] = policy, reason, until
        return bool(found)

    async def _trial(self, policies: Sequence[Policy]) -> str:
        return await self._enforcer.refusal(partial(self._compiler().trial, policies))


async def find_refused(policies: Sequence[Policy], trial: Trial) -> list[tuple[Policy, str]]:
    """Find the policies to leave out by bisection, and return each with the kernel's error.

    If both halves of a group are accepted but the whole group is not, its last policy is left out.
    The result is empty if the kernel refuses the tables even without any policy.
    """
    return [] if not policies or await trial(()) else await _bisect(policies, trial)


async def _bisect(policies: Sequence[Policy], trial: Trial) -> list[tuple[Policy, str]]:
    if not (reason := await trial(policies)):
        return []
    found: list[tuple[Policy, str]] = []
    if half := len(policies) // 2:
        found = await _bisect(policies[:half], trial) + await _bisect(policies[half:], trial)
    return found or [(policies[-1], reason)]
