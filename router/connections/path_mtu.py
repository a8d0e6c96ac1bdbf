"""Path MTU discovery for one connection or direct path, after RFC 8899. Sans-IO.

The result is the *overlay MTU*: the longest inner IP packet that fits into an unfragmented
datagram. A size is tested by sending a frame of that size, which the neighbour acknowledges (acks).

The starting point is the kernel's path MTU. If that value falls, we use it at once and test it
afterwards. If it rises, we test it first. When a test gets no ack, a binary search finds the
largest size that gets one.

A test without an ack was either too large or lost by chance. So it is repeated together with a
*small test*, which fits any path. A size counts as too large when :data:`PROOFS` small tests were
acked and the large test was not. If no test is acked at all, the path is down, and the MTU stays.

That rule alone could mistake loss for a size limit, because a policer or a radio link drops long
packets more often than short ones. The mistake would last: containers keep an MTU from an ICMP
error for ten minutes. So a result below the MTU in use must be *confirmed*: tests of that size must
be acked, and no test that is one byte longer may be acked. Only a real size limit has such a sharp
edge. The confirmation replaces the fallback to a base MTU in RFC 8899.

    IDLE ──heartbeat──▶ PROBING ──────no ack──────▶ SEARCHING ──▶ CONFIRMING ──▶ IDLE
      │                                                 ▲
      └──some time after the MTU fell──▶ WIDENING ──a larger size is acked

Two of these transitions have no counterpart in Weave Net:

- *Black hole*: if long frames were sent, a probe of the MTU in use accompanies the next slow
  heartbeat. If that probe is not acked, the search begins.
- *Wider path*: while the MTU in use is smaller than the kernel allows, we test a slightly larger
  size. The first test follows soon after the MTU has fallen, and later ones at growing intervals.

Ref: docs/protocol/sleeve.md#mtu-of-a-path.
"""

from __future__ import annotations

import enum
from collections.abc import Iterator
from typing import Final

from weftnet.base.backoff import Backoff
from weftnet.base.ip import Family
from weftnet.crypto.ciphers import Cipher

#: The minimum MTU of IPv4 (RFC 791).
MTU_MIN: Final = 68
#: Longest outer IP packet, in bytes.
PACKET_MAX: Final = 65535
#: The sizes of the small tests. They are used in turn, so that a late ack matches no newer test.
SMALL: Final = range(MTU_MIN, MTU_MIN + 64)
#: A size counts as too large if it is still not acked after this many small tests were acked.
PROOFS: Final = 6
#: A lower MTU is confirmed after this many acks of that size, if no longer test was acked.
CONFIRMATIONS: Final = 16
#: The path counts as down after this many rounds without any ack. The wait doubles each round.
TRIES_MAX: Final = 8
FIRST_WAIT_S: Final = 0.010
#: Time from an acked small test to the next round. It keeps all our tests below the 50 per second
#: that a neighbour acknowledges.
PACE_S: Final = 0.023
#: A probe of the MTU in use counts as lost after this long.
PROBE_WAIT_S: Final = 1.0
#: First and longest interval between tests of a larger size, while the kernel allows a larger MTU.
WIDER_FIRST_S: Final = 5.0
WIDER_MAX_S: Final = 300.0


def overhead(cipher: Cipher, family: Family) -> int:
    """Return the number of bytes that a datagram adds to an inner IP packet."""
    return cipher.overhead + family.header_len - Family.IPV4.header_len


def fitting(kernel_bytes: int, overhead: int) -> int:
    """Return the overlay MTU for an underlay path MTU of ``kernel_bytes``."""
    return max(MTU_MIN, min(kernel_bytes, PACKET_MAX) - overhead)


def too_small(kernel_bytes: int, overhead: int) -> str:
    """Return a warning if the path leaves less than IPv4's minimum MTU; otherwise return ""."""
    if not 0 < kernel_bytes < overhead + MTU_MIN:
        return ""
    return f"path MTU {kernel_bytes} is too small for TCP: at least {overhead + MTU_MIN} are needed"


class _Phase(enum.Enum):
    """The purpose of the test in progress. See the diagram at the top of this module."""

    IDLE = enum.auto()
    PROBING = enum.auto()
    SEARCHING = enum.auto()
    CONFIRMING = enum.auto()
    WIDENING = enum.auto()


class PathMtu:
    """The overlay MTU of one connection. The caller sends the tests that :meth:`take_tests` yields.

    Until the first ack arrives, a test is repeated only after the long wait ``initial_wait_s``.
    During that time a small test accompanies even the first attempt. The ack of the small test ends
    the long wait, which therefore does not delay the detection of a black hole.
    """

    def __init__(self, overhead: int, initial_wait_s: float = 0.0) -> None:
        self.overhead = overhead
        self.mtu = PACKET_MAX - overhead
        #: The last reading of the kernel's path MTU, for the outer IP packet; 0 before the first.
        self.kernel_bytes = 0
        self.deadline: float | None = None
        self._phase = _Phase.IDLE
        self._candidate = 0
        self._good = 0
        self._bad = 0
        self._tries = 0
        self._min_wait_s = initial_wait_s
        self._proofs = 0
        self._small: set[int] = set()  # The sizes of the small tests whose ack we still accept.
        self._small_sent = 0
        self._wider_at = 0.0
        self._backoff = Backoff(WIDER_FIRST_S, WIDER_MAX_S)
        self._wider_wait_s = self._backoff.next_delay()
        self._tests: list[int] = []

    @property
    def searching(self) -> bool:
        """True while the MTU is being searched or confirmed."""
        return self._phase in (_Phase.SEARCHING, _Phase.CONFIRMING)

    @property
    def below_kernel_mtu(self) -> bool:
        """True while the MTU in use is smaller than the kernel's path MTU allows."""
        return not self.searching and self.mtu < self._fitting(self.kernel_bytes)

    def take_tests(self) -> Iterator[int]:
        """Yield the overlay MTUs for which test frames are to be sent now."""
        tests, self._tests = self._tests, []
        yield from tests

    # --- events ----------------------------------------------------------------------------------

    def handle_kernel_mtu(self, kernel_bytes: int, now: float) -> bool:
        """Handle a reading of the kernel's path MTU; return whether ``mtu`` changed."""
        changed = kernel_bytes != self.kernel_bytes
        self.kernel_bytes = kernel_bytes
        size = self._fitting(kernel_bytes)
        if size < self.mtu or self.mtu < size <= SMALL[-1]:
            self.mtu = size
            self._search(SMALL[-1], size + 1, size, now)
            return True
        if self._largest_possible > size:
            self._become_idle(now)
        if changed and size > self.mtu and not self.searching:
            self._reset_backoff()
            self._widen(now)
        return False

    def probe(self, now: float) -> None:
        """Test the MTU in use, unless another test is in progress."""
        if self._phase is _Phase.IDLE:
            self._phase = _Phase.PROBING
            self._tests.append(self.mtu)
            self.deadline = now + PROBE_WAIT_S

    def handle_ack(self, size: int, now: float) -> bool:
        """Handle the ack of a test of this size; return whether ``mtu`` changed."""
        self._min_wait_s = 0.0
        if self._phase is _Phase.PROBING and size == self.mtu:
            self._become_idle(now)
        elif size == self._candidate != 0:
            return self._passed(size, now)
        elif size in self._small:
            is_confirming = self._phase is _Phase.CONFIRMING
            if not is_confirming:
                self._small.discard(size)
            self._proofs += 1
            if self._proofs == (CONFIRMATIONS if is_confirming else PROOFS):
                return self._failed(now)
            self._tries = 0
            self.deadline = now + PACE_S
        return False

    def timeout(self, now: float) -> bool:
        """Repeat or begin a test when the deadline has passed; return whether ``mtu`` changed."""
        if self.deadline is None or now < self.deadline:
            return False
        if self._phase is _Phase.IDLE:
            self._widen(now)
        elif self._phase is _Phase.PROBING:
            self._search(SMALL[-1], self.mtu + 1, self.mtu, now)
        elif self._tries < TRIES_MAX:
            self._test(now, small=True)
        else:  # No test was acked, so the path is down. Keep the MTU.
            self._become_idle(now)
        return False

    # --- the search ------------------------------------------------------------------------------

    @property
    def _largest_possible(self) -> int:
        """The largest size that the current search can still yield."""
        return max(self._candidate, self._bad - 1 if self.searching else 0)

    def _fitting(self, kernel_bytes: int) -> int:
        return fitting(kernel_bytes, self.overhead) if kernel_bytes else 0

    def _search(self, good: int, bad: int, candidate: int, now: float) -> None:
        self._good, self._bad = good, bad
        if candidate > good:
            self._begin(_Phase.SEARCHING, candidate, now)
        else:
            self._become_idle(now)  # An MTU no larger than the small tests needs no test.

    def _reset_backoff(self) -> None:
        self._backoff.reset()
        self._wider_wait_s = self._backoff.next_delay()

    def _widen(self, now: float) -> None:
        self._begin(_Phase.WIDENING, max(self.mtu, SMALL[-1]) + 1, now)

    def _begin(self, phase: _Phase, candidate: int, now: float) -> None:
        self._phase, self._candidate = phase, candidate
        self._tries = self._proofs = 0
        self._small.clear()
        self._test(now, small=self._min_wait_s > 0)

    def _test(self, now: float, *, small: bool) -> None:
        self._tests.append(self._candidate)
        is_confirming = self._phase is _Phase.CONFIRMING
        # Send the smaller test second. If it went first, a policer's token bucket could let it
        # pass and then drop the larger test, which would look like a size limit.
        if small or is_confirming:
            size = self._good if is_confirming else SMALL[self._small_sent % len(SMALL)]
            self._small_sent += 1
            self._small.add(size)
            self._tests.append(size)
        self.deadline = now + max(self._min_wait_s, FIRST_WAIT_S * 2**self._tries)
        self._tries += 1

    def _passed(self, size: int, now: float) -> bool:
        if self._phase is _Phase.CONFIRMING:
            # The larger size was acked after all, so loss has misled the search. Keep the MTU. The
            # next probe starts a new search if one is needed.
            self._become_idle(now)
            return False
        if self._phase is _Phase.WIDENING:
            largest = self._fitting(self.kernel_bytes)
            return self._next(size, largest + 1, largest, now)
        return self._next(size, self._bad, (size + self._bad) // 2, now)

    def _failed(self, now: float) -> bool:
        if self._phase is _Phase.WIDENING:
            self._wider_wait_s = self._backoff.next_delay()
            self._become_idle(now)
            return False
        return self._next(self._good, self._candidate, (self._good + self._candidate) // 2, now)

    def _next(self, good: int, bad: int, candidate: int, now: float) -> bool:
        """Continue the search between ``good`` and ``bad``, or finish it if they are adjacent.

        Returns whether ``mtu`` changed.
        """
        if good + 1 < bad:
            self._search(good, bad, candidate, now)
            return False
        if good < self.mtu and self._phase is not _Phase.CONFIRMING:
            self._good, self._bad = good, bad
            self._begin(_Phase.CONFIRMING, bad, now)
            return False
        changed = self.mtu != good
        if changed:
            self.mtu = good
            self._reset_backoff()
            self._wider_at = now + WIDER_FIRST_S
        self._become_idle(now)
        return changed

    def _become_idle(self, now: float) -> None:
        if self._phase is _Phase.WIDENING:
            self._wider_at = now + self._wider_wait_s
        self._phase, self._candidate = _Phase.IDLE, 0
        self._small.clear()
        self.deadline = self._wider_at if self.below_kernel_mtu else None
