"""Preparation of a bridge and its running containers for a rollback to Weave Net.

Weave Net detects its mode from the devices that exist, and refuses to start in another mode. A
bridge with an Open vSwitch datapath means fast datapath, and a bridge alone means
``WEAVE_NO_FASTDP``. The running containers need two changes. They must get the MTU that Weave Net
gives to new containers. Without the fast datapath, they must also compute checksums themselves,
because Weave Net's packet capture cannot handle frames with partial checksums.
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
from weftnet.containers.mtus import resize
from weftnet.containers.namespace_search import Namespaces
from weftnet.contract.overlays import WEAVE_NET_MTU
from weftnet.host.files import HostFiles
from weftnet.linux import openvswitch
from weftnet.linux.devices import FAST_DATAPATH, index_of
from weftnet.linux.iproute import map_refusals
from weftnet.linux.link_requests import set_mtu
from weftnet.linux.rtnetlink import RouteSocket

_MTU_WITHOUT_FASTDP: Final = 65535


def make_datapath() -> bool:
    """Create the datapath of Weave Net's default mode. Return False without Open vSwitch support.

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
    """Apply Weave Net's settings to the bridge and its containers.

    ``mtu`` is Weave Net's ``WEAVE_MTU``. ``fast`` is true if Weave Net will use its fast datapath.
    Return an error message for each container that could not be changed.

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
                        netns.run(partial(_disable_checksum_offload, inner))
            except WeftError as err:
                failures.append(f"{err}; restart that container")
        host.one(set_mtu(index_of(bridge), bridge, mtu))
    return failures


def _disable_checksum_offload(interface: str) -> None:
    with map_refusals("set offloads of", interface):
        ethtool = IoctlEthtool(interface)
        try:
            features = ethtool.get_features()
            for name in [name for name, on, *_ in features if on and "tx-checksum" in name]:
                features[name] = False
            ethtool.set_features(features)
        finally:
            ethtool.close()
