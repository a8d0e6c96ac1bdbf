"""Independent steps of one round of work, of which a failing one must not hold up the others."""

from __future__ import annotations

from collections.abc import Awaitable, Iterator

from weftnet.base.errors import WeftError


async def attempt_all(steps: Iterator[Awaitable[object]]) -> None:
    """Await the steps in turn, and then raise the first WeftError that one of them has raised."""
    failures: list[WeftError] = []
    for step in steps:
        try:
            await step
        except WeftError as err:
            failures.append(err)
    if failures:
        raise failures[0]
