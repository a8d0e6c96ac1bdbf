"""This module defines :class:`FramePort`, the interface between the router and the host's bridge.

A port works on whole batches of frames, which belong to the caller. ``read`` fills a batch.
``write`` delivers the frames of a batch that are for the bridge, and keeps no reference to the
batch. In both directions each frame has a virtio-net header, which says whether the frame still
needs its checksum or segmentation.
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
    #: Mask of the kinds (WN_COALESCE_…) of super-frames, that is GSO packets, that may be written
    #: to the port. The kernel may still refuse such a super-frame.
    gso_types: int

    def fileno(self) -> int:
        """Return the descriptor that is readable while frames are waiting; -1 if there is none."""

    def read(self, datapath: Datapath, batch: Batch, *, burst: bool = True) -> int:
        """Fill the batch with captured frames without blocking; return their number.

        If ``burst`` is false, a port that needs a system call for each frame reads only one frame.

        Raises:
            CaptureError: the device is gone or down.
        """

    def write(self, datapath: Datapath, batch: Batch) -> int:
        """Send the batch's frames to the bridge, and return the number of successful writes.

        Frames that cannot be written are added to the datapath's drop counters.
        """

    def close(self) -> None:
        """Close the descriptor; the device itself stays a port of the bridge."""
