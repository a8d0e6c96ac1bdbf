"""Editors that read another program's firewall table and change the node's rules in it.

There is one editor for legacy iptables and ebtables, one for iptables-nft, and one for nft.

A table of iptables-nft is read with iptables-nft, because nft does not show the options of iptables
extensions. nft reads the table if it has a rule that iptables-nft cannot express, for which that
tool either fails or silently omits a condition. Even if iptables-nft has read a table, nft makes
the changes wherever possible. The reason is that the node marks its rules with comments. iptables
can read a comment that nft wrote, but ``nft list ruleset`` either loses a comment that iptables
wrote, or prints it in a form that nft cannot load.

Tables may hold long ban lists, so they are parsed in a worker thread.
"""

from __future__ import annotations

import logging
import shlex
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Protocol

from weftnet.base.errors import NftError
from weftnet.base.log import kv
from weftnet.base.threads import run_in_thread
from weftnet.host.firewall.chain_analysis import BRIDGE, Chain
from weftnet.host.firewall.chain_openings import Edit
from weftnet.host.firewall.chain_rules import (
    UNMARKED,
    UNTRANSLATED,
    Rule,
    Table,
    listed_table,
    nft_table,
    to_nft,
    to_words,
)
from weftnet.linux.packet_filter import nft
from weftnet.linux.packet_filter.iptables import find_iptables, run_iptables, split_words

log = logging.getLogger(__name__)


class Editor(Protocol):
    """A snapshot of one table, and the tool with which to change that table."""

    table: Table
    tool: str

    async def change(self, edits: Sequence[Edit]) -> None:
        """Apply ``edits``.

        The caller must then read the table again, because other programs may have changed it too.

        Raises:
            NftError: the tool refused.
        """

    def deletion(self, rule: Rule) -> str:
        """Return the command that deletes a rule of this table."""


def by_table(chains: Iterable[Chain]) -> list[list[Chain]]:
    """Group base chains by their tables."""
    groups = defaultdict[tuple[str, str, bool], list[Chain]](list)
    for each in chains:
        groups[each.family, each.table, each.is_legacy].append(each)
    return list(groups.values())


async def read_table(chains: Sequence[Chain]) -> Editor:
    """Read the table that has these base chains.

    Raises:
        NftError: the tool for the table is missing, or refused.
    """
    chain = chains[0]
    if chain.is_legacy:
        if (tool := await find_iptables("legacy", chain.family)) is None:
            raise NftError("open", str(chain), f"{chain.tool} not found; install it")
        return _Iptables(tool, chain, await _list(tool, chain))
    is_iptables = all(each.is_iptables for each in chains)
    if is_iptables and (tool := await find_iptables("nf_tables", chain.family)):
        try:
            table = await _list(tool, chain)
            rules = await nft.list_rules(chain.family, chain.table)
            if chain.name in table.chains and not any(each.needs_nft() for each in rules):
                return _IptablesNft(tool, chain, table)
        except NftError as err:
            log.debug("iptables cannot read the table, nft does", extra=kv(err=str(err)))
    return _Nft(chain, await _list_by_nft(chain))


async def _list_by_nft(chain: Chain) -> Table:
    listing = await nft.list_table(chain.family, chain.table, with_elements=False) or []
    rules = await nft.list_rules(chain.family, chain.table)
    return await run_in_thread(nft_table, listing, rules)


async def _list(tool: str, chain: Chain, *only: str) -> Table:
    verb = "-L" if chain.family == BRIDGE else "-S"
    text = await run_iptables(tool, "-t", chain.table, verb, *only)
    return await run_in_thread(listed_table, text)


class _Iptables:
    """An editor that uses iptables or ebtables."""

    def __init__(self, tool: str, chain: Chain, table: Table) -> None:
        self.tool, self._chain, self.table = tool, chain, table

    def deletion(self, rule: Rule) -> str:
        """Return the command that deletes a rule of this table."""
        where = (self.tool, "-t", self._chain.table, "-D", rule.chain)
        return shlex.join((*where, *split_words(str(rule))))

    async def change(self, edits: Sequence[Edit]) -> None:
        """Apply ``edits``. Where possible, add the new rules before deleting the old ones."""
        early: list[tuple[str, ...]] = []
        late: list[tuple[str, ...]] = []
        for edit in edits:
            # Delete by specification, because deleting by number could hit another program's rule
            # in a race. Such a deletion removes the first rule that matches the specification. So
            # an old rule that comes after the insertion point must be deleted before the new rule
            # is added, or the deletion could hit the new rule.
            deletions = [("-D", edit.chain, *split_words(each.listed)) for each in edit.old]
            at, ahead = edit.at, sum(each.handle <= edit.at for each in edit.old)
            if edit.new and ahead < len(edit.old):
                early += deletions
                at -= ahead
            else:
                late += deletions
            is_end = edit.at == len(self.table.chains[edit.chain])
            for number, rule in enumerate(edit.new, at + 1):
                where = ("-A", edit.chain) if is_end else ("-I", edit.chain, str(number))
                early.append((*where, *to_words(rule)))
        for words in (*early, *late):
            await run_iptables(self.tool, "-t", self._chain.table, *words)


class _IptablesNft(_Iptables):
    """An editor that reads with iptables-nft, and writes with nft where it can."""

    async def change(self, edits: Sequence[Edit]) -> None:
        """Apply ``edits`` in one transaction. Do nothing if a chain changed since it was read."""
        conditions = {one for each in edits for rule in each.new for one in rule.conditions}
        if conditions & {UNMARKED, UNTRANSLATED}:
            await super().change(edits)  # iptables cannot read nft's form of these rules
            return
        chain, commands = self._chain, list[nft.Command]()
        for edit in edits:
            known = [each.listed for each in self.table.chains[edit.chain]]
            kernel = await nft.list_rules(chain.family, chain.table, edit.chain)
            current = [each.listed for each in await _list(self.tool, chain, edit.chain)]
            if current != known or len(kernel) != len(known):
                return
            handles = [each.handle for each in kernel]
            commands += _commands(chain, edit, handles, (handles[e.handle - 1] for e in edit.old))
        await nft.transact(commands)


class _Nft:
    """An editor that uses nft."""

    tool = "nft"

    def __init__(self, chain: Chain, table: Table) -> None:
        self._chain, self.table = chain, table

    async def change(self, edits: Sequence[Edit]) -> None:
        """Make all changes at once."""
        commands: list[nft.Command] = []
        for edit in edits:
            handles = [each.handle for each in self.table.chains[edit.chain]]
            commands += _commands(self._chain, edit, handles, (each.handle for each in edit.old))
        await nft.transact(commands)

    def deletion(self, rule: Rule) -> str:
        """Return the command that deletes a rule of this table."""
        where = (self._chain.family, self._chain.table, rule.chain)
        return shlex.join(("nft", "delete", "rule", *where, "handle", str(rule.handle)))


def _commands(
    chain: Chain, edit: Edit, handles: Sequence[int], old: Iterable[int]
) -> list[nft.Command]:
    """Return nft's commands for an edit, given the handles of the chain and of the old rules."""
    where: nft.Command = {"family": chain.family, "table": chain.table, "chain": edit.chain}
    verb, place = ("insert", {"handle": handles[edit.at]}) if handles[edit.at :] else ("add", {})
    new = ({"comment": each.comment, "expr": to_nft(each)} for each in edit.new)
    return [
        *({verb: {"rule": where | place | each}} for each in new),
        *({"delete": {"rule": where | {"handle": each}}} for each in old),
    ]
