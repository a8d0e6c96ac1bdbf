"""This package contains the data path, which is written in C, and thin Python wrappers for it.

``ffi`` and ``lib`` give raw access to the module that cffi builds from the C code. The other
modules wrap parts of it; start with :mod:`weftnet.native.datapath`. The headers in
``native/include``, beginning with ``weft_native.h`` and ``weft_datapath.h``, describe each C
function, its result, and who owns its memory.

``native/src`` has these directories:

- ``base``: defines the layout of a batch and of the datapath; start with ``batch.h``
- ``packets``: reads and builds frames, IP packets and sleeve datagrams
- ``tables``: maps MAC addresses to peers, and peers to next hops; searches conntrack dumps
- ``floods``: finds the hosts that need an ARP request or a multicast packet
- ``encapsulation``: segments frames, packs them into datagrams, and unpacks them
- ``crypto``: seals and opens datagrams
- ``io``: reads and writes at the bridge port and at the UDP sockets
- ``fast_path``: loads the BPF programs that forward frames in the kernel, and fills their maps
- ``echoes``: detects silent and lossy links by echo requests
- ``queues``: queues frames by flow, with FQ-CoDel
- ``workers``: runs the threads that forward frames without Python
"""

from __future__ import annotations

from weftnet.native._datapath import ffi, lib

__all__ = ["ffi", "lib"]
