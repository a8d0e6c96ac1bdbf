"""The overlay MTU of a connection, and the search for it. Sans-IO.

The kernel has its own value of the path MTU. A smaller value than before is used at once, and then
proved by a test frame of that size, which the neighbour acknowledges over TCP. A larger value is
tested first. Without an acknowledgement (ack), a binary search finds the largest size that gets
one.

A test without an ack was too large, or lost by chance. So it is repeated together with a small
one that any path takes. A size is given up when :data:`PROOFS` small tests were acked and the large
one was not. If no test is acked at all, the path is down, and its MTU stays as it is.

That alone takes loss for a limit: a policer or a radio link drops long packets sooner than short
ones. Containers keep an MTU that ICMP has told them for ten minutes. So a result below the MTU in
use has to be confirmed: tests of that size must pass, while those of one byte more never do. Only a
limit of size has such an edge. This takes the place of RFC 8899's fall to a base MTU.

    RESTING ──heartbeat──▶ PROBING ───no ack────▶ SEARCHING ──▶ CONFIRMING ──▶ RESTING
       │                                              ▲
       └──some time after a fall──▶ WIDENING ──a little more gets through

Weave Net does not have these two cases:

- *Black hole*: a slow heartbeat after long frames comes with a probe of the MTU in use. If the
  probe is not acked, the search begins.
- *Wider path*: while the MTU in use is smaller than the kernel's, a slightly larger size is tested,
  soon after the MTU has fallen, then less and less often.

Source of truth: docs/protocol/sleeve.md#mtu-of-a-path.
"""

from __future__ import annotations

import enum
from collections.abc import Iterator
from typing import Final

from weftnet.base.backoff import Backoff
from weftnet.base.ip import Family
from weftnet.crypto.ciphers import Cipher

#: IPv4's own minimum.
MTU_MIN: Final = 68
#: Longest outer IP packet, in bytes.
PACKET_MAX: Final = 65535
#: Sizes of the small tests, used in turn, so that a late ack is not taken for another test's.
SMALL: Final = range(MTU_MIN, MTU_MIN + 64)
#: Acked small tests in a row that prove the tested size too large.
PROOFS: Final = 6
#: Acked tests of a lower MTU, without any of one byte more, that confirm it.
CONFIRMATIONS: Final = 16
#: Rounds without any ack after which the path counts as down; the wait doubles each time.
TRIES_MAX: Final = 8
FIRST_WAIT_S: Final = 0.010
#: Time between acked tests: with the larger sizes that pass, below a neighbour's 50 a second.
PACE_S: Final = 0.023
#: A probe of the MTU in use counts as lost after this long.
PROBE_WAIT_S: Final = 1.0
#: First and longest time until a larger size is tested while the kernel's path MTU is larger.
WIDER_FIRST_S: Final = 5.0
WIDER_MAX_S: Final = 300.0


def overhead(cipher: Cipher, family: Family) -> int:
    """Return the bytes around an inner IP packet on an underlay of this family."""
    return cipher.overhead + family.header_len - Family.IPV4.header_len


def fitting(kernel_bytes: int, overhead: int) -> int:
    """Return the overlay MTU on a path that takes packets of ``kernel_bytes``."""
    return max(MTU_MIN, min(kernel_bytes, PACKET_MAX) - overhead)


def too_small(kernel_bytes: int, overhead: int) -> str:
    """Return a warning if a path leaves less than IPv4's minimum MTU, else ""."""
    if not 0 < kernel_bytes < overhead + MTU_MIN:
        return ""
    return f"path MTU {kernel_bytes} is too small for TCP: at least {overhead + MTU_MIN} are needed"


class _Phase(enum.Enum):
    """The purpose of the test under way."""

    RESTING = enum.auto()
    PROBING = enum.auto()
    SEARCHING = enum.auto()
    CONFIRMING = enum.auto()
    WIDENING = enum.auto()


class PathMtu:
    """The MTU of one connection. :meth:`take_tests` yields the overlay MTUs to be tested.

    Until the first ack, a test is repeated no sooner than after ``initial_wait_s``. A small test
    then goes with it at once: its ack ends that wait, so a black hole lasts no longer.
    """

    def __init__(self, overhead: int, initial_wait_s: float = 0.0) -> None:
        self.overhead = overhead
        self.mtu = PACKET_MAX - overhead
        #: The kernel's last path MTU, in bytes of the outer IP packet; 0 before the first.
        self.kernel_bytes = 0
        self.deadline: float | None = None
        self._phase = _Phase.RESTING
        self._candidate = 0
        self._good = 0
        self._bad = 0
        self._tries = 0
        self._least_wait_s = initial_wait_s
        self._proofs = 0
        self._small: set[int] = set()  # tests that may still be acked
        self._small_sent = 0
        self._wider_at = 0.0
        self._backoff = Backoff(WIDER_FIRST_S, WIDER_MAX_S)
        self._wider_wait_s = self._backoff.next_delay()
        self._tests: list[int] = []

    @property
    def searching(self) -> bool:
        """True while the search for the MTU goes on."""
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
        """Handle the kernel's path MTU, read or from a refusal; return whether ``mtu`` changed."""
        changed = kernel_bytes != self.kernel_bytes
        self.kernel_bytes = kernel_bytes
        size = self._fitting(kernel_bytes)
        if size < self.mtu or self.mtu < size <= SMALL[-1]:
            self.mtu = size
            self._search(SMALL[-1], size + 1, size, now)
            return True
        if self._most_tested > size:
            self._rest(now)
        if changed and size > self.mtu and not self.searching:
            self._reset_backoff()
            self._widen(now)
        return False

    def probe(self, now: float) -> None:
        """Test the MTU in use, unless another test is under way."""
        if self._phase is _Phase.RESTING:
            self._phase = _Phase.PROBING
            self._tests.append(self.mtu)
            self.deadline = now + PROBE_WAIT_S

    def handle_ack(self, size: int, now: float) -> bool:
        """Handle the ack of a test of this size; return whether ``mtu`` changed."""
        self._least_wait_s = 0.0
        if self._phase is _Phase.PROBING and size == self.mtu:
            self._rest(now)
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
        if self._phase is _Phase.RESTING:
            self._widen(now)
        elif self._phase is _Phase.PROBING:
            self._search(SMALL[-1], self.mtu + 1, self.mtu, now)
        elif self._tries < TRIES_MAX:
            self._test(now, small=True)
        else:  # nothing gets through
            self._rest(now)
        return False

    # --- the search ------------------------------------------------------------------------------

    @property
    def _most_tested(self) -> int:
        """Largest size that the present search may end with."""
        return max(self._candidate, self._bad - 1 if self.searching else 0)

    def _fitting(self, kernel_bytes: int) -> int:
        return fitting(kernel_bytes, self.overhead) if kernel_bytes else 0

    def _search(self, good: int, bad: int, candidate: int, now: float) -> None:
        self._good, self._bad = good, bad
        if candidate > good:
            self._begin(_Phase.SEARCHING, candidate, now)
        else:
            self._rest(now)  # an MTU this small needs no proof

    def _reset_backoff(self) -> None:
        self._backoff.reset()
        self._wider_wait_s = self._backoff.next_delay()

    def _widen(self, now: float) -> None:
        self._begin(_Phase.WIDENING, max(self.mtu, SMALL[-1]) + 1, now)

    def _begin(self, phase: _Phase, candidate: int, now: float) -> None:
        self._phase, self._candidate = phase, candidate
        self._tries = self._proofs = 0
        self._small.clear()
        self._test(now, small=self._least_wait_s > 0)

    def _test(self, now: float, *, small: bool) -> None:
        self._tests.append(self._candidate)
        is_confirming = self._phase is _Phase.CONFIRMING
        if small or is_confirming:  # second, so that a token bucket never prefers it
            size = self._good if is_confirming else SMALL[self._small_sent % len(SMALL)]
            self._small_sent += 1
            self._small.add(size)
            self._tests.append(size)
        self.deadline = now + max(self._least_wait_s, FIRST_WAIT_S * 2**self._tries)
        self._tries += 1

    def _passed(self, size: int, now: float) -> bool:
        if self._phase is _Phase.CONFIRMING:  # loss has misled the search; the next probe decides
            self._rest(now)
            return False
        if self._phase is _Phase.WIDENING:
            most = self._fitting(self.kernel_bytes)
            return self._next(size, most + 1, most, now)
        return self._next(size, self._bad, (size + self._bad) // 2, now)

    def _failed(self, now: float) -> bool:
        if self._phase is _Phase.WIDENING:
            self._wider_wait_s = self._backoff.next_delay()
            self._rest(now)
            return False
        return self._next(self._good, self._candidate, (self._good + self._candidate) // 2, now)

    def _next(self, good: int, bad: int, candidate: int, now: float) -> bool:
        """Search between a good and a bad size, or finish; return whether ``mtu`` changed."""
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
        self._rest(now)
        return changed

    def _rest(self, now: float) -> None:
        if self._phase is _Phase.WIDENING:
            self._wider_at = now + self._wider_wait_s
        self._phase, self._candidate = _Phase.RESTING, 0
        self._small.clear()
        self.deadline = self._wider_at if self.below_kernel_mtu else None
