"""Pods that have addresses from Weave Net, recorded so that these addresses are released in time.

Weave Net keeps the address of every pod whose DEL was lost, and of all pods of a host that was
restarted: after some months these are a good part of its range. So each pod with an address from
Weave Net is recorded as if this node had attached it. :mod:`weftnet.cni.releases` then asks the
container runtime which sandboxes exist, and releases the addresses of all other pods.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from weftnet.base.errors import ConfigError
from weftnet.base.log import kv
from weftnet.cni.orphans import PODS_DIRECTORY
from weftnet.cni.releases import store_as_del
from weftnet.cni.request import Request
from weftnet.ipam.store import Allocation

log = logging.getLogger(__name__)

#: The id of a sandbox in containerd, CRI-O and Docker. Weave Net's own idents do not match.
_SANDBOX: Final = re.compile("[0-9a-f]{64}")
#: Weave Net's networks and ours have the same name; every runtime has the same interface.
_CONFIG: Final = b'{"cniVersion":"0.3.1","name":"weave","type":"weave-net"}'
_INTERFACE: Final = "eth0"


def record_pods(state: Path, allocations: Iterable[Allocation]) -> None:
    """Record the pods that hold these addresses; ``state`` is the directory of this node's state.

    Raises:
        ConfigError: the records cannot be written.
    """
    pods = {
        one.ident for one in allocations if _SANDBOX.fullmatch(one.ident) and not one.is_container
    }
    try:
        for ident in sorted(pods):
            variables = {"CNI_CONTAINERID": ident, "CNI_IFNAME": _INTERFACE}
            store_as_del(state / PODS_DIRECTORY, Request("weave-net", variables, _CONFIG))
    except OSError as err:
        raise ConfigError(f"--db-prefix: cannot write to {state}: {err.strerror}") from err
    log.info("pods with addresses from Weave Net recorded", extra=kv(count=len(pods)))
