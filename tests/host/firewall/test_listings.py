"""Tests of parsing the listings of third-party rules, as any version of nft may print them."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.fuzz.packet_filters import listings
from tests.host.netns_host import in_netns, sh
from tests.tree import ROOT
from weftnet.base.errors import NftError
from weftnet.host.firewall.chain_rules import Condition, nft_table
from weftnet.host.firewall.firewall import Firewall
from weftnet.host.firewall.reverse_path import is_filter
from weftnet.host.firewall.ruleset import HostRules
from weftnet.linux.packet_filter import nft

SAMPLE = json.loads(Path(ROOT, "tests/fuzz/corpus/listings/nft").read_text())
DROP = {"drop": None}
SCALARS = st.none() | st.booleans() | st.integers() | st.text(max_size=3)


def replaced(value, new):
    """Yield copies of a JSON value, in each of which ``new`` stands for another part."""
    yield new
    if isinstance(value, dict | list):
        for key in value if isinstance(value, dict) else range(len(value)):
            for part in replaced(value[key], new):
                copy = value.copy()
                copy[key] = part
                yield copy


def parsed(*statements):
    rule = {"family": "ip", "table": "t", "chain": "c", "handle": 2, "expr": statements}
    return nft.parse_listing(json.dumps({"nftables": [{"rule": rule}]}))


@pytest.mark.slow
@pytest.mark.parametrize("new", [None, 7, "text", [], [[]], {}, {"a": 1, "b": 2}], ids=repr)
def test_any_part_of_a_listing_may_have_another_type(new):
    for changed in replaced(SAMPLE, new):
        listings(json.dumps(changed).encode())


@given(SCALARS | st.dictionaries(st.sampled_from(["xt", "match", "jump", "newer"]), SCALARS))
def test_an_unreadable_statement_is_an_unknown_condition(statement):
    (rule,) = nft_table(parsed(statement, DROP))
    assert (rule.conditions, rule.verdict) == ((Condition(),), "drop")


@pytest.mark.parametrize("text", ["{", "[]", '{"nftables": null}', "[" * 100_000], ids=len)
def test_other_output_is_an_error(text):
    with pytest.raises(NftError):
        nft.parse_listing(text)


@pytest.mark.parametrize("exists", [False, True])
def test_reverse_path_filters_in_both_forms(exists):
    for right in (exists, {"prefix": {"addr": exists, "len": 8}}):
        left = {"fib": {"result": "oif", "flags": ["saddr", "iif"]}}
        route = {"match": {"op": "==", "left": left, "right": right}}
        assert is_filter([route, DROP]) != exists
        assert not is_filter([{"xt": None}, route, DROP])


@in_netns
async def test_names_of_chains_are_never_parsed():
    names = ["a;flush ruleset", "drop"]
    sh("nft add table ip other; nft add chain ip other a")
    chain = {"family": "ip", "table": "other", "type": "filter", "hook": "forward", "prio": 0}
    await nft.transact([{"add": {"chain": chain | {"name": n, "policy": "drop"}}} for n in names])
    firewall = Firewall(HostRules())
    await firewall.reconcile()
    assert (firewall.problem, firewall.opened) == ("", [f"ip other {name}" for name in names])


@in_netns
async def test_a_chain_that_nft_cannot_list_hinders_no_other():
    """Most versions abort at an interface name that is not UTF-8."""
    rules = r'type filter hook forward priority 0; iifname "a\377" counter'
    sh(f"printf 'table ip a {{ chain c {{ {rules}; }}; }}\n' | nft -f -")
    sh("iptables-nft -P FORWARD DROP")
    firewall = Firewall(HostRules())
    await firewall.reconcile()
    assert (firewall.has_failed, firewall.opened) == (False, ["ip filter FORWARD"])
    aborts = sh("nft -j list chain ip a c >/dev/null || echo yes")
    assert ("table ip a" in firewall.problem and "SIGABRT" in firewall.problem) == bool(aborts)
