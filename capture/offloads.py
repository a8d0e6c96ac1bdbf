"""Limits the offloads of the veth pair that a packet socket reads.

Containers hand their veth pairs frames whose checksum or segmentation is still to be done. A TAP
declares to the kernel which offloads its reader supports. A veth pair accepts every frame, even one
that a virtio header cannot describe (SCTP's CRC32c, tunnels in super-frames, UDP super-frames
before Linux 6.2). For such a frame the packet socket gets an error, or a wrong checksum. Therefore
these features are switched off at the bridge's port, and the kernel does the work before the frame
reaches the pair. Ref: ethtool(8), virtio_net.h.
"""

from __future__ import annotations

import os
import re
from typing import Final

from weftnet.base.errors import NetlinkError
from weftnet.linux.kernel import kernel_version

#: Features whose work native/src/encapsulation/segment.c and lookup.c can do.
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
    """Disable offloads that the router does not support; return whether any was on.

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
