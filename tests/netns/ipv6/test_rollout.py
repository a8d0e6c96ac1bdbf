"""Tests of adding an IPv6 prefix to a running network, node by node.

Ref: docs/guides/ipv6.md#add-ipv6-to-a-running-network.
"""

from __future__ import annotations

import signal

import pytest

from tests.netns.ipv6.traffic import check_pairs
from tests.netns.node.successors import ENDED_S, stand_by
from tests.netns.support import Pinging, netns
from weftnet.base.ip import Family
from weftnet.lab import plan
from weftnet.lab.lab import Lab

pytestmark = [*netns(), pytest.mark.alone]


@pytest.mark.daily
async def test_no_ipv4_packet_is_lost():
    async with Lab(2, containers=0) as lab:
        await lab.start_weft("--ipalloc-init=consensus=2", connect_timeout_s=None)
        guests = [lab.new_guest(host, f"c{host.index}") for host in lab.hosts]
        for guest in guests:
            await guest.attach()
        await check_pairs(guests)
        before = [guest.ipv4 for guest in guests]
        async with Pinging(*guests) as ping:
            for host, guest in zip(lab.hosts, guests, strict=True):
                old = host.weft
                host.weft = await stand_by(lab, host, f"--ipalloc-range6={plan.RANGE6}")
                assert await old.stop(signal.SIGTERM, ENDED_S) == 0
                await host.wait_established(1)
                assert not guest.addresses(Family.IPV6), "a running container is left alone"
                await guest.attach()
            await check_pairs(guests)
        assert [guest.ipv4 for guest in guests] == before
        assert all(guest.ipv6 for guest in guests)
        assert ping.missing == []
