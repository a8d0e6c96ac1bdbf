"""This module limits the offloads of the veth pair that is used with ``--capture packet``.

Containers send frames whose checksum or segmentation is still to be done. With a TAP, the router
declares which of these offloads it supports, and the kernel does the remaining work. A veth pair,
however, accepts every frame, even a frame that a virtio-net header cannot describe: SCTP with its
CRC32c, a tunnel in a super-frame (a GSO packet), or a UDP super-frame before Linux 6.2. For such a
frame the packet socket returns an error or a wrong checksum.

These features are therefore switched off on the bridge's port, so that the kernel does the work
before the frame enters the veth pair. Ref: ethtool(8), virtio_net.h.
"""

from __future__ import annotations

import os
import re
from typing import Final

from weftnet.base.errors import NetlinkError
from weftnet.linux.kernel import kernel_version

#: The offloads that the router implements, in native/src/encapsulation/segment.c and lookup.c.
_SUPPORTED: Final = frozenset(
    {
        "tx-checksum-ipv4",
        "tx-checksum-ipv6",
        "tx-checksum-ip-generic",
        "tx-generic-segmentation",
        "tx-tcp-segmentation",
        "tx-tcp-ecn-segmentation",
        "tx-tcp6-segmentation",
    }
)
_UDP_SEGMENTATION: Final = "tx-udp-segmentation"
_UDP_SEGMENTATION_SINCE: Final = (6, 2)
_OFFLOADS: Final = re.compile(r"tx-(checksum|gso)-|tx-.*-segmentation$")


def disable_unsupported_offloads(interface: str) -> bool:
    """Disable the offloads that the router does not support; return whether any were enabled.

    Raises:
        NetlinkError: the interface is gone, or the kernel refused.
    """
    from pyroute2.ethtool.ioctl import IoctlEthtool, NoSuchDevice, NotSupportedError

    ethtool = IoctlEthtool(interface)
    try:
        features = ethtool.get_features()
        wrong = [name for name, on, *_ in features if on and not _is_supported(name)]
        for name in wrong:
            features[name] = False
        if wrong:
            ethtool.set_features(features)
    except (NoSuchDevice, NotSupportedError) as err:
        raise NetlinkError("set offloads of", interface, type(err).__name__) from err
    except OSError as err:
        raise NetlinkError("set offloads of", interface, str(err.strerror), err.errno or 0) from err
    finally:
        ethtool.close()
    return bool(wrong)


def _is_supported(name: str) -> bool:
    if name == _UDP_SEGMENTATION:
        return kernel_version(os.uname().release) >= _UDP_SEGMENTATION_SINCE
    return name in _SUPPORTED or not _OFFLOADS.match(name)
