"""Whether this process is in a user namespace, as in an unprivileged container of LXC or Incus.

Its root has every capability for its own networks, and none for the machine: it loads no BPF
program and no module, and has no socket buffer beyond the machine's limits. Linux since "netfilter:
disable payload mangling in userns" also lets neither nftables nor a packet queue write to a packet.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

#: PROC_USER_INIT_INO of the kernel.
_INITIAL: Final = 0xEFFFFFFD


def in_user_namespace() -> bool:
    """Return whether this process is in any user namespace but the initial one."""
    try:
        return Path("/proc/self/ns/user").stat().st_ino != _INITIAL
    except FileNotFoundError:  # a kernel without CONFIG_USER_NS
        return False
