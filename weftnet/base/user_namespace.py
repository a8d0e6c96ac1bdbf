"""Detection of a user namespace, such as that of an unprivileged LXC or Incus container.

Root in a user namespace has every capability for its own networks, but none for the machine. It
cannot load a BPF program or a kernel module, or raise a socket buffer above the machine's limits.
Since the Linux commit "netfilter: disable payload mangling in userns", it also cannot modify a
packet through nftables or a netfilter queue.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

#: The inode number of the initial user namespace (the kernel's PROC_USER_INIT_INO).
_INITIAL: Final = 0xEFFFFFFD


def in_user_namespace() -> bool:
    """Return whether this process is in any user namespace but the initial one."""
    try:
        return Path("/proc/self/ns/user").stat().st_ino != _INITIAL
    except FileNotFoundError:  # a kernel without CONFIG_USER_NS
        return False
