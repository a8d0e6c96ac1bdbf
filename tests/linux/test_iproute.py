"""Tests that a pyroute2 dump is repeated if the host's interfaces change during the dump."""

from __future__ import annotations

from pyroute2.netlink.rtnl.marshal import MarshalRtnl

from tests.host.netns_host import sh
from tests.native.namespace import in_new_netns
from weftnet.linux.iproute import netlink

PAIRS = 100


@in_new_netns
def test_an_interrupted_dump_is_repeated(monkeypatch) -> None:
    sh(f"yes link add type veth | head -n {PAIRS} | ip -batch -")
    changes, parse = ["ip link add late type bridge"], MarshalRtnl.parse

    def parse_during_a_change(*args, **kwargs):
        if changes:  # the kernel has sent only the first part
            sh(changes.pop())
        return parse(*args, **kwargs)

    monkeypatch.setattr(MarshalRtnl, "parse", parse_during_a_change)
    with netlink("list", "links") as ip:
        names = [link.get_attr("IFLA_IFNAME") for link in ip.get_links()]
    assert "late" in names
    assert len(set(names)) == len(names) > 2 * PAIRS
