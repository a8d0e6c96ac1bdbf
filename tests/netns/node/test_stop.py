"""Tests of what a stopped node leaves on its host. Ref: docs/operate/service.md#start-and-stop."""

from __future__ import annotations

import socket

from pyroute2.netlink.nfnetlink.nfctsocket import NFCTAttrTuple, NFCTSocket

from tests.netns.support import netns
from tests.waiting import until
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab

pytestmark = netns()

_FLOWS = NFCTAttrTuple(proto=socket.IPPROTO_UDP, dport=6783)


def _flows(host: Host) -> int:
    def count() -> int:
        with NFCTSocket() as kernel:
            return len(list(kernel.dump(tuple_orig=_FLOWS)))

    return host.call(count)


async def test_the_kernel_forgets_the_flows_of_the_data_path() -> None:
    async with Lab(2, containers=0) as lab:
        await lab.start_weft()
        one, other = lab.hosts
        for host in lab.hosts:
            await host.wait_established(1)
        await until(lambda: _flows(one) > 0, "the packet filter follows flows")
        lab.partition(one, other)  # what the other still sends would be a flow again
        assert await one.stop_weft() == 0
        assert _flows(one) == 0
        assert _flows(other) > 0
