"""Tests that a node offers the fast path to its peers only while its kernel supports the path.

Ref: docs/protocol/sleeve.md#choice-of-the-overlay.
"""

from __future__ import annotations

from collections import Counter

import anyio
import pytest

from tests.sim.mesh.net import SimulatedMesh
from tests.waiting import until
from weftnet.contract.features import Feature
from weftnet.contract.ipc import ConnectionSpec
from weftnet.contract.overlays import FAST
from weftnet.control.membership import fast_offer
from weftnet.control.membership.fast_offer import FastOffer
from weftnet.control.membership.mesh_links import MeshLinks
from weftnet.mesh import events

pytestmark = pytest.mark.anyio

CIPHERS = "aes-256-gcm secretbox"


def features(ciphers: str) -> tuple[tuple[str, str], ...]:
    """Return the features of a node that offers ``ciphers``; without any, those of Weave Net."""
    return ((Feature.CIPHERS, ciphers), (Feature.ECHO, "true")) if ciphers else ()


class OfferOnFakeKernel:
    """A node on a kernel that ``lacks`` parts, next to one that offers the fast datapath."""

    def __init__(
        self, monkeypatch: pytest.MonkeyPatch, lacks: str, password: bytes | None, theirs: str = ""
    ) -> None:
        self.lacks = lacks
        self.checks: Counter[str] = Counter()
        monkeypatch.setattr(fast_offer, "no_vxlan", lambda *_: self._check("VXLAN"))
        monkeypatch.setattr(fast_offer, "no_ipsec", lambda: self._check("IPsec"))
        monkeypatch.setattr(fast_offer, "FAST_RETRY_S", (0.0, 0.0))
        self.net = SimulatedMesh()
        self.host = self.net.add(1, password=password, features=features(CIPHERS))
        other = self.net.add(2, password=password, features=features(theirs))
        other.mesh.prefer_overlay(FAST, encrypted_too=True)
        self.links = MeshLinks(self.host.mesh, CIPHERS)
        self.offer = FastOffer(self.links, 6783, sealed=password is not None)
        self.host.connect(2)
        self._handled = 0

    def _check(self, part: str) -> str:
        self.checks[part] += 1
        return f"no {part}" if part in self.lacks else ""

    def connection(self) -> ConnectionSpec:
        """Let the mesh settle, and return the connection as the router gets it."""
        self.net.run(10)
        seen = self.host.seen(events.ConnectionAdded | events.ConnectionGone)
        for event in seen[self._handled :]:
            self.offer.handle_mesh_event(event)
            if isinstance(event, events.ConnectionAdded):
                self.links.added(event)
            else:
                self.links.gone(event)
        self._handled = len(seen)
        (only,) = self.links.snapshot().connections
        return only


@pytest.mark.parametrize(("theirs", "limit"), [("", 1376), (CIPHERS, 0)])
def test_the_router_sends_weave_net_no_more_than_its_bridge_takes(
    monkeypatch: pytest.MonkeyPatch, theirs: str, limit: int
) -> None:
    assert OfferOnFakeKernel(monkeypatch, "VXLAN", None, theirs).connection().bridge_mtu == limit


@pytest.mark.parametrize(
    ("lacks", "password", "reason"),
    [
        ("VXLAN", None, "no VXLAN"),
        ("IPsec", b"secret", "it is encrypted, and no IPsec"),
        ("VXLAN", b"secret", "no VXLAN"),
    ],
)
async def test_a_part_that_the_kernel_gains_is_used_without_a_restart(
    monkeypatch: pytest.MonkeyPatch, lacks: str, password: bytes | None, reason: str
) -> None:
    node = OfferOnFakeKernel(monkeypatch, lacks, password)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(node.offer.run)
        first = node.connection()
        assert (first.fast, first.not_offered) == (False, reason)
        await until(lambda: node.checks[lacks] > 3, "it is checked again")
        assert node.connection() == first
        node.lacks, changes = "", []
        node.offer.changed.connect(lambda: changes.append(True))
        await until(lambda: changes, "the router is told")
        tasks.cancel_scope.cancel()
    second = node.connection()
    assert (second.fast, second.not_offered) == (True, "")
    assert node.connection() == second


async def test_a_handshake_from_before_the_check_is_made_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    node = OfferOnFakeKernel(monkeypatch, "VXLAN", None)
    node.net.run(1)
    (added,) = node.host.seen(events.ConnectionAdded)
    node.links.offer_fast("", "")
    node.links.added(added)
    assert node.connection().fast


async def test_ipsec_is_not_polled_for_a_neighbour_that_needs_none(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    node = OfferOnFakeKernel(monkeypatch, "IPsec", b"secret", CIPHERS)
    first = node.connection()
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(node.offer.run)
        await anyio.wait_all_tasks_blocked()
        tasks.cancel_scope.cancel()
    assert node.checks == {"VXLAN": 1, "IPsec": 1}
    node.links.offer_fast("", "")
    assert node.connection() == first
