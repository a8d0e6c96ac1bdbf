"""The changes that a user may make through the API."""

from __future__ import annotations

from typing import Protocol


class Commands(Protocol):
    """Changes to a node, which are durable before the methods return."""

    async def connect(self, peers: list[str], *, replace: bool) -> list[str]:
        """Keep connected to ``peers`` (``host[:port]``), with ``replace`` to no others.

        Returns a sentence for each peer that was refused; the others are taken.
        """

    async def forget(self, peers: list[str]) -> None:
        """Stop connecting to these peers; existing connections stay.

        Raises:
            ConfigError: the change could not be stored.
        """
