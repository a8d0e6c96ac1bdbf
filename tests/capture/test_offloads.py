"""Tests that the packet capture's veth pair has only offloads that the router can complete."""

from __future__ import annotations

import pytest
from pyroute2 import IPRoute
from pyroute2.ethtool.ioctl import IoctlEthtool

from tests.native.namespace import in_new_netns
from weftnet.base.errors import NetlinkError
from weftnet.capture.offloads import disable_unsupported_offloads
from weftnet.linux.kernel import kernel_version


def features(interface: str) -> dict[str, bool]:
    ethtool = IoctlEthtool(interface)
    try:
        return {name: bool(on) for name, on, *_ in ethtool.get_features()}
    finally:
        ethtool.close()


@in_new_netns
def test_only_what_the_router_finishes_stays_on() -> None:
    with IPRoute() as ip:
        ip.link("add", ifname="port", kind="veth", peer={"ifname": "pcap"})
    before = features("port")
    assert before["tx-checksum-sctp"]
    assert before["tx-gre-segmentation"]
    assert disable_unsupported_offloads("port")
    after = features("port")
    off = {name for name in before if before[name] and not after[name]}
    assert {"tx-checksum-sctp", "tx-sctp-segmentation", "tx-gre-segmentation"} <= off
    for name in ("tx-checksum-ip-generic", "tx-tcp-segmentation", "tx-tcp6-segmentation"):
        assert after[name]
    assert not disable_unsupported_offloads("port")
    assert features("pcap") == before


@in_new_netns
def test_a_missing_port_is_named() -> None:
    with pytest.raises(NetlinkError, match="port"):
        disable_unsupported_offloads("port")


def test_kernel_releases() -> None:
    assert kernel_version("6.1.0-28-amd64") == (6, 1)
    assert kernel_version("5.14.0-427.el9") == (5, 14)
    assert kernel_version("odd") == (0, 0)
