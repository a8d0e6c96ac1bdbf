"""Farewells: messages that tell the other end why a connection is about to be closed.

Weave's protocol has no such message: a refused peer sees an end of stream and has to guess. So the
reason goes in a gossip unicast on a channel of our own. Weave Net discards messages on channels
that it does not have.
"""

from __future__ import annotations

import json
from typing import Final

import msgspec

from weftnet.base.names import PeerName
from weftnet.mesh.connection.protocol import Envelope, encode_envelope
from weftnet.mesh.gossip.gossip import GossipData

CHANNEL: Final = "weft-farewell"
_TEXT_LEN_MAX: Final = 300


class Farewell(msgspec.Struct, frozen=True):
    """A message with the ``reason`` for closing a connection.

    ``duplicate_addr`` is the address of another router that has the same name as the receiver.
    ``full``: the connection limit is reached, so a later attempt may succeed.
    """

    reason: str
    duplicate_addr: str = ""
    full: bool = False

    def encode(self, ourself: PeerName, peer: PeerName) -> bytes:
        """Return the payload of a unicast message to ``peer``."""
        fields = {"reason": self.reason, "namesake": self.duplicate_addr, "full": self.full}
        data = json.dumps(fields).encode()
        return encode_envelope(Envelope(CHANNEL, ourself, data, peer))

    @classmethod
    def decode(cls, data: bytes) -> Farewell | None:
        """Decode a message of the channel; return None if it is not a valid farewell."""
        try:
            found = json.loads(data)
            reason, duplicate = found["reason"], found.get("namesake", "")
            full = found.get("full") is True
        except (ValueError, TypeError, KeyError, AttributeError, RecursionError):
            return None
        if not isinstance(reason, str) or not isinstance(duplicate, str):
            return None
        return cls(reason[:_TEXT_LEN_MAX], duplicate[:_TEXT_LEN_MAX], full)


class Farewells:
    """The owner of the channel; keeps the last farewell until it is taken."""

    def __init__(self) -> None:
        self._heard: tuple[PeerName, Farewell] | None = None

    def take(self) -> tuple[PeerName, Farewell] | None:
        """Return the sender and the farewell of the message just read; None if it had none."""
        heard, self._heard = self._heard, None
        return heard

    def on_unicast(self, source: PeerName, data: bytes, _now: float) -> None:
        """Keep a farewell until :meth:`take`."""
        if (farewell := Farewell.decode(data)) is not None:
            self._heard = source, farewell

    def on_broadcast(self, _source: PeerName, _data: bytes, _now: float) -> GossipData | None:
        """Ignore broadcasts: farewells are unicasts only."""
        return None

    def on_gossip(self, _data: bytes, _now: float) -> GossipData | None:
        """Ignore neighbours' gossip: farewells are unicasts only."""
        return None

    def complete(self) -> GossipData | None:
        """Return None, since the channel has no state to gossip."""
        return None
