"""This module runs iptables and ebtables, legacy or on nf_tables, and splits their listings.

Ref: Linux include/uapi/linux/netfilter_ipv4/ip_tables.h, netfilter_bridge/ebtables.h.
"""

from __future__ import annotations

import ctypes
import errno
import re
import shlex
import shutil
import socket
import struct
from pathlib import Path
from typing import Final

from weftnet.base.errors import NftError
from weftnet.linux import uapi
from weftnet.linux.packet_filter import nft

_LEGACY_NAMES: Final = Path("/proc/thread-self/net")
_MODULES: Final = Path("/sys/module")
_EBTABLES_MODULE: Final = "ebtable_"
#: The command for each nftables family.
TOOLS: Final = {"ip": "iptables", "ip6": "ip6tables", "bridge": "ebtables"}
#: These options make iptables wait up to 5 s for other programs that change the same rules.
#: ebtables runs without them, because it would need a lock file that services usually cannot write.
#: That is fairly safe, because the kernel refuses most ebtables changes to an outdated table.
_WAIT: Final = ("-w", "5")
#: ipt_getinfo and ebt_replace, of which the mask of hooks, the number of entries and their size
#: are read. Both begin with the table's name.
_IP_INFO: Final = struct.Struct("=32xI40xII")
_BRIDGE_INFO: Final = struct.Struct(f"@32xIII0P{struct.calcsize('@6PIPP')}x")
_libc: Final = ctypes.CDLL(None, use_errno=True)
_WORD: Final = re.compile(r'"((?:[^"\\]|\\.)*)"|(\S+)')
_ESCAPED: Final = re.compile(r"\\(.)")
_LINE: Final = re.compile(r'(?:[^\n"]+|(?<= )"(?:[^"\\]|\\.){0,256}"(?!\S)|")+')


def split_lines(text: str) -> list[str]:
    """Split a listing into its rules. A line break inside a rule's comment does not split it."""
    return _LINE.findall(text)


def split_words(line: str) -> list[str]:
    r"""Split a line of ``iptables -S`` or ``ebtables -L`` into words.

    Inside double quotes, ``\"``, ``\'`` and ``\\`` each mean one character. shlex cannot be used,
    because it keeps the backslash before ``'``.
    """
    return [
        _ESCAPED.sub(r"\1", quoted) if quoted else plain for quoted, plain in _WORD.findall(line)
    ]


def legacy_tables(family: str = "ip", names: Path = _LEGACY_NAMES) -> frozenset[str]:
    """Return the names of the legacy tables that exist in this network namespace.

    For ebtables, the kernel only shows which table modules are loaded. So the result may include
    tables that exist only in another namespace.
    """
    if family == "bridge":
        found = _MODULES.glob(f"{_EBTABLES_MODULE}*")
        return frozenset(each.name.removeprefix(_EBTABLES_MODULE) for each in found)
    try:
        return frozenset((names / f"{family}_tables_names").read_text(encoding="ascii").split())
    except OSError:
        return frozenset()


def table_size(family: str, name: str) -> int | None:
    """Return the bytes of an existing legacy table: 0 if it has no rule, None after an error."""
    is_ip, is_ipv6 = family != "bridge", family == "ip6"
    layout = _IP_INFO if is_ip else _BRIDGE_INFO
    info = ctypes.create_string_buffer(name.encode(), layout.size)
    level = socket.IPPROTO_IPV6 if is_ipv6 else socket.IPPROTO_IP
    option = uapi.IPT_SO_GET_INFO if is_ip else uapi.EBT_SO_GET_INFO
    length = ctypes.byref(ctypes.c_uint(layout.size))
    try:
        with socket.socket(socket.AF_INET6 if is_ipv6 else socket.AF_INET, socket.SOCK_DGRAM) as to:
            # Python's own getsockopt cannot pass the name.
            if _libc.getsockopt(to.fileno(), level, option, info, length):
                return 0 if ctypes.get_errno() == errno.ENOENT else None
    except OSError:
        return None
    hooks, entries, size = layout.unpack(info)
    # An empty table of iptables has an entry for each policy, and one that ends the table.
    return int(size) if entries > (hooks.bit_count() + 1 if is_ip else 0) else 0


def legacy_in_use(family: str = "ip") -> bool:
    """Return whether the legacy filter table exists in this network namespace."""
    return "filter" in legacy_tables(family)


async def find_iptables(kind: str, family: str = "ip") -> str | None:
    """Return the name of an installed iptables command of this kind, or None if there is none.

    ``kind`` is ``nf_tables`` or ``legacy``.
    """
    tool = TOOLS[family]
    own = {"nf_tables": f"{tool}-nft", "legacy": f"{tool}-legacy"}[kind]
    if shutil.which(own):
        return own
    if not shutil.which(tool):
        return None
    _, version, _ = await nft.run_tool((tool, "--version"))
    return tool if kind in version else None


async def run_iptables(tool: str, *words: str) -> str:
    """Run iptables or ebtables with these arguments and return its output.

    Raises:
        NftError: the command failed. For example, iptables-nft fails if a table contains rules from
            nft that iptables cannot express.
    """
    wait = () if tool.startswith(TOOLS["bridge"]) else _WAIT
    status, stdout, stderr = await nft.run_tool((tool, *wait, *words))
    if status != 0:
        reason = " ".join(stderr.split()) or nft.describe_exit(status)
        raise NftError("run", shlex.join((tool, *words)), reason)
    return stdout
