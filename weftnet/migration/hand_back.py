"""Preparation of a bridge and its running containers for a rollback to Weave Net.

Weave Net detects its mode from the devices, and refuses to start in another: a bridge with a
datapath is its fast datapath, a bridge alone is ``WEAVE_NO_FASTDP``. Its new containers get its own
MTU, and its packet capture cannot handle frames with partial checksums.
"""

from __future__ import annotations

import errno
from functools import partial
from typing import Final

from pyroute2.ethtool.ioctl import IoctlEthtool

from weftnet.base.errors import ConfigError, NetlinkError, WeftError
from weftnet.base.ip import IPV6_MTU_MIN
from weftnet.containers.interfaces import has_ipv6
from weftnet.containers.inventory import container_end, host_ends
from weftnet.containers.mtus import Namespaces, resize
from weftnet.contract.overlays import WEAVE_NET_MTU
from weftnet.host.files import HostFiles
from weftnet.linux import openvswitch
from weftnet.linux.devices import FAST_DATAPATH, index_of
from weftnet.linux.iproute import map_refusals
from weftnet.linux.link_requests import set_mtu
from weftnet.linux.rtnetlink import RouteSocket

_MTU_WITHOUT_FASTDP: Final = 65535


def make_datapath() -> bool:
    """Create the datapath of Weave Net's default mode; return False if the kernel has none.

    Raises:
        NetlinkError: the kernel refused for another reason.
    """
    try:
        openvswitch.make_datapath(FAST_DATAPATH)
    except NetlinkError as err:
        if err.errno != errno.ENOENT:
            raise
        return False
    return True


def fit_containers(bridge: str, files: HostFiles, mtu: int | None, *, fast: bool) -> list[str]:
    """Give bridge and containers Weave Net's settings; return a line for each that failed.

    ``mtu`` is Weave Net's ``WEAVE_MTU``; ``fast``: it will use its fast datapath.

    Raises:
        NetlinkError: the kernel refused to change the bridge.
    """
    mtu = mtu or (WEAVE_NET_MTU if fast else _MTU_WITHOUT_FASTDP)
    failures = []
    with RouteSocket() as host:
        namespaces = Namespaces(host, files)
        for end in host_ends(host, bridge):
            try:
                seen = container_end(host, end.link) if mtu < IPV6_MTU_MIN else None
                if seen is not None and has_ipv6(seen.addresses):
                    raise ConfigError(f"{end.link.name}: an MTU of {mtu} would remove IPv6")
                with namespaces.of(end.link) as netns:
                    inner = resize(host, end.link, netns, mtu)
                    if not fast:
                        netns.run(partial(_finish_checksums, inner))
            except WeftError as err:
                failures.append(f"{err}; restart that container")
        host.one(set_mtu(index_of(bridge), bridge, mtu))
    return failures


def _finish_checksums(interface: str) -> None:
    with map_refusals("set offloads of", interface):
        ethtool = IoctlEthtool(interface)
        try:
            features = ethtool.get_features()
            for name in [name for name, on, *_ in features if on and "tx-checksum" in name]:
                features[name] = False
            ethtool.set_features(features)
        finally:
            ethtool.close()
