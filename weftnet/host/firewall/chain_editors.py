"""Editors that read third-party chains and add the node's accept rules, one for each tool.

iptables-nft refuses to read chains that hold rules which it cannot express; nft edits those.
"""

from __future__ import annotations

import logging
import shlex
from contextlib import suppress
from typing import Final, Protocol

from weftnet.base.errors import NftError
from weftnet.base.log import kv
from weftnet.host.firewall.chain_analysis import BRIDGE, Chain, ChainState, Jump, judge
from weftnet.host.firewall.chain_rules import Rule, listed_rules, nft_rules, to_nft, to_words
from weftnet.linux.packet_filter import nft
from weftnet.linux.packet_filter.iptables import find_iptables, run_iptables

log = logging.getLogger(__name__)

_ACCEPT: Final = {"accept": None}


class Editor(Protocol):
    """A tool that reads and changes one chain."""

    async def read(self, name: str = "") -> ChainState:
        """Read the chain, or another one of its table.

        Raises:
            NftError: the tool refused, for example because there is no such chain.
        """

    async def change(self, state: ChainState, *, wanted: bool) -> None:
        """Make the chain, last seen in ``state``, have each rule of the node once, or none.

        Raises:
            NftError: the tool refused.
        """

    def deletion(self, rule: Rule) -> str:
        """Return the command that deletes a rule of this table."""


async def read_chain(chain: Chain, bridge: str) -> tuple[Editor, ChainState]:
    """Read a chain, and those that it calls; return a suitable editor and the state.

    Raises:
        NftError: the tool for the chain is missing, or refused.
    """
    tool: str | None = None
    before: _ListedChain | None = None
    if chain.is_legacy:
        tool = await find_iptables("legacy", chain.family)
        if tool is None:
            raise NftError("open", str(chain), f"{chain.tool} not found; install it")
    elif chain.is_iptables:
        tool = await find_iptables("nf_tables", chain.family)
    if tool is not None:
        before = _ListedChain(tool, chain, bridge)
        try:
            return before, await _add_jump_targets(before, await before.read())
        except NftError as err:
            if chain.is_legacy:
                raise
            log.debug("iptables cannot read the chain, nft does", extra=kv(err=str(err)))
    editor = _NftChain(chain, bridge, before)
    return editor, await _add_jump_targets(editor, await editor.read())


async def _add_jump_targets(editor: Editor, state: ChainState) -> ChainState:
    """Add the states of all chains that every packet passes."""
    ahead, seen = list(state.jumps), set[str]()
    while ahead:
        jump = ahead.pop(0)
        if jump.target in seen or (state.drops and not jump.is_ahead):
            continue
        seen.add(jump.target)
        with suppress(NftError):  # the target is not a chain
            found = await editor.read(jump.target)
            state.add(found, ahead=jump.is_ahead)
            ahead += (Jump(each.target, each.is_ahead and jump.is_ahead) for each in found.jumps)
    return state


class _ListedChain:
    """An editor that uses iptables or ebtables."""

    def __init__(self, tool: str, chain: Chain, bridge: str) -> None:
        self._tool = tool
        self._chain = chain
        self._bridge = bridge
        is_ebtables = chain.family == BRIDGE
        self._list = "-L" if is_ebtables else "-S"
        mark = () if is_ebtables else ("-m", "comment", "--comment", f"weft {bridge}")
        wanted = chain.wanted(bridge).values()
        self._rules = [(*to_words(each), *mark, "-j", "ACCEPT") for each in wanted]

    async def read(self, name: str = "") -> ChainState:
        """Read the chain, or another one of its table."""
        listed = await self._run(self._list, name or self._chain.name)
        return judge(self._chain, self._bridge, *listed_rules(listed))

    async def change(self, state: ChainState, *, wanted: bool) -> None:
        """Make the chain have each of the node's rules once, or none of them."""
        if state.is_opened if wanted else not state.ours:
            return
        for rule in state.ours:
            await self._run("-D", self._chain.name, *rule.handle)
        for words in self._rules if wanted else ():
            await self._run("-I", self._chain.name, *words)

    def deletion(self, rule: Rule) -> str:
        """Return the command that deletes a rule of this table."""
        return shlex.join((self._tool, "-t", self._chain.table, "-D", rule.chain, *rule.handle))

    async def withdraw(self) -> None:
        """Remove the node's rules from a chain that cannot be read."""
        for words in self._rules:
            with suppress(NftError):  # iptables fails once no such rule is left
                while True:
                    await self._run("-D", self._chain.name, *words)

    async def _run(self, *words: str) -> str:
        return await run_iptables(self._tool, "-t", self._chain.table, *words)


class _NftChain:
    """An editor of any chain that uses nft.

    ``before`` is the iptables that may have added rules before nft was needed for this chain.
    """

    def __init__(self, chain: Chain, bridge: str, before: _ListedChain | None) -> None:
        self._before = before
        self._bridge = bridge
        self._chain = chain
        self._where = {"family": chain.family, "table": chain.table, "chain": chain.name}

    async def read(self, name: str = "") -> ChainState:
        """Read the chain, or another one of its table."""
        chain = self._chain
        listed = await nft.list_chain(chain.family, chain.table, name or chain.name)
        return judge(chain, self._bridge, *nft_rules(listed))

    async def change(self, state: ChainState, *, wanted: bool) -> None:
        """Make the chain have each of the node's rules once, or none of them."""
        if not (state.is_opened if wanted else not state.ours):
            commands = [
                {"delete": {"rule": self._where | {"handle": each.handle}}} for each in state.ours
            ]
            await nft.transact([*commands, *(self._rules() if wanted else ())])
        if self._before is not None:
            await self._before.withdraw()

    def deletion(self, rule: Rule) -> str:
        """Return the command that deletes a rule of this table."""
        where = (self._chain.family, self._chain.table, rule.chain)
        return shlex.join(("nft", "delete", "rule", *where, "handle", str(rule.handle)))

    def _rules(self) -> list[nft.Command]:
        return [
            {
                "insert": {
                    "rule": self._where
                    | {
                        "comment": f"weft {self._bridge} {name}",
                        "expr": [*to_nft(each), _ACCEPT],
                    }
                }
            }
            for name, each in self._chain.wanted(self._bridge).items()
        ]
