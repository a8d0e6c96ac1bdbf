"""Calls of iptables and ebtables, legacy or on nf_tables, and a parser for their listings."""

from __future__ import annotations

import re
import shlex
import shutil
from pathlib import Path
from typing import Final

from weftnet.base.errors import NftError
from weftnet.linux.packet_filter import nft

_LEGACY_NAMES: Final = Path("/proc/thread-self/net")
_MODULES: Final = Path("/sys/module")
_EBTABLES_MODULE: Final = "ebtable_"
#: Family → the command for it.
TOOLS: Final = {"ip": "iptables", "ip6": "ip6tables", "bridge": "ebtables"}
#: Options that make iptables wait for others that change the same rules. ebtables would need a file
#: for that which services usually cannot write; the kernel refuses most changes of an old state.
_WAIT: Final = ("-w", "5")
_WORD: Final = re.compile(r'"((?:[^"\\]|\\.)*)"|(\S+)')
_ESCAPED: Final = re.compile(r"\\(.)")
_LINE: Final = re.compile(r'(?:[^\n"]+|(?<= )"(?:[^"\\]|\\.){0,256}"(?!\S)|")+')


def split_lines(text: str) -> list[str]:
    """Split a listing into its rules, whose comments may have line breaks."""
    return _LINE.findall(text)


def split_words(line: str) -> list[str]:
    r"""Split a line of ``iptables -S`` or ``ebtables -L`` into words.

    In double quotes ``\"``, ``\'`` and ``\\`` each stand for one character. shlex would not do: it
    leaves the backslash before ``'``.
    """
    return [
        _ESCAPED.sub(r"\1", quoted) if quoted else plain for quoted, plain in _WORD.findall(line)
    ]


def legacy_tables(family: str = "ip", names: Path = _LEGACY_NAMES) -> frozenset[str]:
    """Return the names of the legacy tables that exist in this network namespace.

    For ebtables the kernel only shows which tables exist in some namespace.
    """
    if family == "bridge":
        found = _MODULES.glob(f"{_EBTABLES_MODULE}*")
        return frozenset(each.name.removeprefix(_EBTABLES_MODULE) for each in found)
    try:
        return frozenset((names / f"{family}_tables_names").read_text(encoding="ascii").split())
    except OSError:
        return frozenset()


def legacy_in_use(family: str = "ip") -> bool:
    """Return whether the legacy filter table exists in this network namespace."""
    return "filter" in legacy_tables(family)


async def find_iptables(kind: str, family: str = "ip") -> str | None:
    """Return the name of an installed iptables of this kind, None if there is none.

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
        NftError: iptables refused, as iptables-nft does if nft made rules that it cannot express.
    """
    wait = () if tool.startswith(TOOLS["bridge"]) else _WAIT
    status, stdout, stderr = await nft.run_tool((tool, *wait, *words))
    if status != 0:
        reason = " ".join(stderr.split()) or nft.describe_exit(status)
        raise NftError("run", shlex.join((tool, *words)), reason)
    return stdout
