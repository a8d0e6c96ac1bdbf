"""Builders of a node's nftables tables, and readers of what the kernel has made of them."""

from __future__ import annotations

import json
from typing import Any

from tests.host.netns_host import sh
from weftnet.host.firewall.layout import Layout
from weftnet.host.firewall.ruleset import HostRules
from weftnet.linux.packet_filter.nft import Command, Listing
from weftnet.linux.packet_filter.tables import Table


def bridge_table(rules: HostRules) -> Table:
    """Return the table of the family bridge."""
    return Layout(()).tables(rules)[0]


def filled_table(rules: HostRules) -> list[Command]:
    """Return the transaction that replaces the table of the family bridge."""
    return bridge_table(rules).replace()


def comments_of(table: Table) -> list[tuple[str, str]]:
    """Return the chain and the comment of each rule."""
    return [(name, rule["comment"]) for name, each in table.chains.items() for rule in each.rules]


def content(family: str, name: str = "weave") -> list[Any]:
    """List a table without its history: handles, counts, order and dynamic elements."""

    def place(entry: dict[str, Any]) -> tuple[str, str]:
        ((kind, part),) = entry.items()
        return kind, part.get("chain") or part.get("name", "")

    listed = json.loads(sh(f"nft -j list table {family} {name}"))["nftables"]
    return sorted(_plain(listed), key=place)


def _plain(value: Any) -> Any:
    if isinstance(value, list):
        return list(map(_plain, value))
    if not isinstance(value, dict):
        return value
    volatile = {"handle", "packets", "bytes", "count"} | ({"elem"} if "timeout" in value else set())
    plain = {key: _plain(each) for key, each in value.items() if key not in volatile}
    if isinstance(plain.get("elem"), list):
        plain["elem"].sort(key=json.dumps)
    return plain


def listed_comments(listing: Listing | None) -> list[tuple[str, str]]:
    """Return the chain and the comment of every rule, in the order of the rules."""
    return [
        (rule["chain"], rule.get("comment", ""))
        for each in listing or ()
        if (rule := each.get("rule")) is not None
    ]
