"""The interface between the router's pipeline and the host's bridge.

A port works on whole batches, which belong to the caller. ``read`` fills a batch; ``write``
delivers the batch's frames for the bridge and keeps no reference to the batch. In both directions
frames have a virtio-net header, since checksum and segmentation may still have to be done.
"""

from __future__ import annotations

from typing import Protocol

from weftnet.native.datapath import Batch, Datapath


class FramePort(Protocol):
    """The bridge's port to the router. One thread may read while another writes."""

    #: The capture method: "tap" or "packet".
    kind: str
    #: Name of the network interface that is a port of the bridge.
    interface: str
    #: Mask of the GSO types (WN_COALESCE_…) that may be written. The kernel may still
    #: refuse them.
    gso_types: int

    def fileno(self) -> int:
        """Return the descriptor that becomes readable when frames wait; -1 if there is none."""

    def read(self, datapath: Datapath, batch: Batch, *, burst: bool = True) -> int:
        """Fill the batch with captured frames without blocking; return their number.

        Without ``burst``, a port that needs a system call for each frame reads only one.

        Raises:
            CaptureError: the device is gone or down.
        """

    def write(self, datapath: Datapath, batch: Batch) -> int:
        """Send the batch's frames to the bridge; return the number of writes. Count lost frames."""

    def close(self) -> None:
        """Close the descriptor; the device itself stays a port of the bridge."""
