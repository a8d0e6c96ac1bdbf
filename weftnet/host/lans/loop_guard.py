"""Decides which connections between a LAN and the overlay may forward without a loop. Sans-IO.

A *connection* here is a bridge port that leads to a LAN. If two hosts join the same LAN to the
overlay, they make a loop: LAN, first host, overlay, second host, LAN. Every broadcast frame would
circulate forever. So each connection regularly sends a probe (:mod:`weftnet.host.lans.loop_probe`)
into its LAN. If the probe returns by another path, there is a loop. It usually returns from the
overlay, through the port of this node's router process. This test works whichever software the
other host runs.

Connections to the same LAN see each other's probes, and rank themselves by age, oldest first.

- A new connection starts to forward only after TEST_S in which no probe has returned. If another
  connection to the LAN forwards, or is being tested and ranks first, the new one waits up to
  TEST_LONGEST_S. The reason is that the two hosts may not be connected over the overlay yet, and
  until then no probe can return.
- If probes return to a connection that forwards, that connection stops at once if another
  forwarding connection to the LAN ranks before it. Otherwise it waits for the other connections to
  stop, and stops if they do not.
- A stopped connection keeps sending probes. It is tested again once none has returned for HOLD_S.

Only the veth pairs of ``weft attach-bridge`` are ever stopped. If the user has added a port to the
bridge directly, a loop through that port is only reported.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import msgspec

from weftnet.host.lans.loop_probe import Phase, Probe

TEST_S: Final = 2.0
TEST_LONGEST_S: Final = 10.0
HOLD_S: Final = 5.0
#: Interval between probes: SOON_S while the phase may be about to change, and STEADY_S otherwise.
SOON_S: Final = 0.25
STEADY_S: Final = 1.0
#: How long a connection in a loop waits for other connections to stop before it stops itself. The
#: first value applies if it has received probes from a forwarding connection, the second if not.
_OTHERS_YIELD_S: Final = 3.0
_ALONE_S: Final = 1.0
#: How long another connection counts as known after its last probe.
_KNOWN_S: Final = 3.0
#: Maximum number of other connections to track. A host on the LAN could make up any number of them.
_OTHERS_MAX: Final = 32


class LanConnection(msgspec.Struct):
    """A port that leads to a LAN.

    ``joined_ms`` is the wall-clock time at which the node began to watch the port, and determines
    its rank. It is 0 if the node must not stop the port.
    """

    index: int
    ident: bytes
    joined_ms: int
    phase: Phase
    #: Start of the present phase.
    since_s: float
    next_probe_s: float
    probed_s: float = 0.0
    #: Time at which a probe of this connection last returned, or None if none ever has.
    looped_s: float | None = None
    #: Time at which the current series of returning probes began.
    loop_since_s: float = 0.0
    #: The last probe of each other connection to this LAN, and the time of its arrival.
    others: dict[bytes, tuple[Probe, float]] = msgspec.field(default_factory=dict)

    @property
    def stoppable(self) -> bool:
        """True if the node may stop the connection."""
        return self.joined_ms != 0

    def recent_probes(self, now_s: float, within_s: float = _KNOWN_S) -> Iterator[Probe]:
        """Return the last probes of other connections that arrived within ``within_s``."""
        return (probe for probe, at_s in self.others.values() if now_s - at_s < within_s)

    def enter(self, phase: Phase, now_s: float) -> None:
        """Change the phase and make the next probe due at once, to notify other hosts."""
        self.phase, self.since_s, self.next_probe_s = phase, now_s, now_s


class LoopGuard:
    """The connections of this host to LANs. All times are of one monotonic clock."""

    def __init__(self, peer: bytes) -> None:
        self.peer = peer
        self._connections: dict[int, LanConnection] = {}

    def add(
        self, index: int, ident: bytes, joined_ms: int, now_s: float, *, forwards: bool
    ) -> None:
        """Watch a port; with ``forwards`` the port forwards already and continues to do so."""
        phase = Phase.JOINED if forwards or not joined_ms else Phase.TESTING
        self._connections[index] = LanConnection(index, ident, joined_ms, phase, now_s, now_s)

    def remove(self, index: int) -> None:
        """Stop watching a port."""
        self._connections.pop(index, None)

    def get(self, index: int) -> LanConnection | None:
        """Return the connection of this port."""
        return self._connections.get(index)

    def find(self, ident: bytes) -> LanConnection | None:
        """Return the connection of this host that sends probes with this ident."""
        return next((each for each in self._connections.values() if each.ident == ident), None)

    def delay(self, index: int, now_s: float) -> None:
        """Restart the test of a port that is being tested, because its LAN is not reachable yet."""
        connection = self._connections.get(index)
        if connection is not None and connection.phase is Phase.TESTING:
            connection.since_s = now_s

    def receive(self, index: int, frame: bytes, now_s: float) -> None:
        """Handle a frame that arrived by one of the connections, or by the router's port."""
        probe = Probe.parse(frame)
        if probe is None:
            return
        here = self._connections.get(index)
        sender = self.find(probe.ident)
        if here is not None and here is not sender:
            self._note_other(here, probe, now_s)
        enters = here is None or here.phase is Phase.JOINED
        if sender is not None and sender is not here and enters:
            self._note_return(sender, probe, now_s)

    def probes(self, now_s: float) -> list[tuple[int, Probe]]:
        """Update all phases; return the probes to send now, each with the index of its port."""
        due: list[tuple[int, Probe]] = []
        for each in self._connections.values():
            self._advance(each, now_s)
            if now_s >= each.next_probe_s:
                due.append((each.index, self._probe(each, now_s)))
                each.probed_s = now_s
                is_urgent = each.phase is Phase.TESTING or self._loops(each, now_s)
                each.next_probe_s = now_s + (SOON_S if is_urgent else STEADY_S)
        return due

    def next_s(self) -> float:
        """Return the time of the next probe, at which to call :meth:`probes`."""
        return min((each.next_probe_s for each in self._connections.values()), default=float("inf"))

    # ---------------------------------------------------------------------------------------------

    def _probe(self, connection: LanConnection, now_s: float) -> Probe:
        return Probe(connection.phase, self.peer, connection.joined_ms, connection.ident, now_s)

    def _loops(self, connection: LanConnection, now_s: float) -> bool:
        """Return whether a stoppable connection forwards although a probe returned recently."""
        recent = connection.looped_s is not None and now_s - connection.looped_s < HOLD_S
        return recent and connection.phase is Phase.JOINED and connection.stoppable

    def _note_other(self, here: LanConnection, probe: Probe, now_s: float) -> None:
        if probe.ident not in here.others and len(here.others) >= _OTHERS_MAX:
            oldest = min(here.others, key=lambda ident: here.others[ident][1])
            del here.others[oldest]
        known = here.others.get(probe.ident)
        here.others[probe.ident] = (probe, now_s)
        if known is None or now_s - known[1] >= _KNOWN_S:
            # announce this connection to the other soon, since one of them may have to stop
            here.next_probe_s = min(here.next_probe_s, here.probed_s + SOON_S)

    def _note_return(self, sender: LanConnection, probe: Probe, now_s: float) -> None:
        if not 0 <= now_s - probe.sent_s < HOLD_S:
            return  # the probe is too old to prove anything
        if sender.looped_s is None or now_s - sender.looped_s > HOLD_S:
            sender.loop_since_s = now_s
        sender.looped_s = now_s
        if sender.phase is Phase.TESTING or (
            sender.phase is Phase.JOINED
            and sender.stoppable
            and self._yields(sender, probe.sent_s, now_s)
        ):
            sender.enter(Phase.REFUSED, now_s)

    def _yields(self, sender: LanConnection, sent_s: float, now_s: float) -> bool:
        joined = [
            connection
            for connection in sender.recent_probes(now_s)
            if connection.phase is Phase.JOINED
        ]
        own_rank = self._probe(sender, now_s).rank
        if any(connection.rank < own_rank for connection in joined):
            return True
        timeout_s = _OTHERS_YIELD_S if joined else _ALONE_S
        return sent_s - sender.loop_since_s >= timeout_s

    def _advance(self, connection: LanConnection, now_s: float) -> None:
        if connection.phase is Phase.REFUSED and now_s - (connection.looped_s or 0.0) >= HOLD_S:
            connection.enter(Phase.TESTING, now_s)
        if connection.phase is not Phase.TESTING or now_s - connection.since_s < TEST_S:
            return
        own_rank = self._probe(connection, now_s).rank
        before_us = any(
            other.phase is Phase.JOINED or (other.phase is Phase.TESTING and other.rank < own_rank)
            for other in connection.recent_probes(now_s)
        )
        if not before_us or now_s - connection.since_s >= TEST_LONGEST_S:
            connection.enter(Phase.JOINED, now_s)
