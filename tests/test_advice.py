"""Tests that no message or page gives harmful advice as its first remedy.

Advice is harmful if it says to remove a host or to change the address range.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator

import pytest
from msgspec.structs import replace

from tests.api.views import SEEDED, seen
from tests.tree import ROOT
from weftnet.api.node_view import Remedies
from weftnet.api.views.warnings import warnings
from weftnet.contract.advice import check_host, removal
from weftnet.contract.members import LOST_ADMIN_REMEDY, MemberRecord, MemberRole, MembersView
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.control.ping import causes
from weftnet.control.ping.network import Network
from weftnet.ipam.status import Waiting, WaitReason
from weftnet.kube_pod.control import PodRemedies

_HARMFUL = re.compile(
    r"['`](weft )?(rmpeer|forget|reset|revoke|admin remove --revoke)\b|: weft rmpeer"
    r"|delete (its|their|the) Nodes?\b|(use|to) a larger (range|--ipalloc-range)"
)
_CONDITION = re.compile(r"\bonly (if|then|there)\b", re.IGNORECASE)
#: Texts that follow the user's own command to remove a host, or name a command without advising it.
_NO_ADVICE = (
    "all IP ranges owned by unreachable peers",  # Weave Net's status, which scripts compare
    "to remove this host, drain and delete its Node",
    "revoke them again; an admin with",
    "To remove a running node, run weft reset on",
    "is an admin, which only the root key revokes",
    "run 'weft revoke {}' on an admin",
    "At the limit, `weft invite` or `weft revoke` fails",
)


def is_harmful(text: str) -> bool:
    """Return whether a removal lacks a condition ahead of it, or other advice ahead of that."""
    if (found := _HARMFUL.search(text)) is None:
        return False
    condition = _CONDITION.search(text, 0, found.start())
    return condition is None or not condition.start()


@pytest.mark.parametrize(
    "text",
    [
        "if it never comes back, run 'weft rmpeer h2'",
        "check its pod; if it is gone, delete its Node",
        "only if it is gone, run 'weft forget h2'",
        "detach containers, or use a larger --ipalloc-range",
    ],
)
def test_harmful_advice_is_recognised(text: str) -> None:
    assert is_harmful(text)


def lost_owner(
    role: MemberRole | None, remedies: Remedies, *, locked: bool = True
) -> dict[str, str]:
    """Return the remedies of a node that has no address left, since the other owner is lost."""
    ours, theirs = SEEDED.entries
    lost = replace(SEEDED.shares[1], reachable=False)
    status = replace(
        SEEDED,
        entries=(replace(ours, free=0), theirs),
        shares=(SEEDED.shares[0], lost),
        waiting=(Waiting("c1", "a free address", WaitReason.UNREACHABLE_PEER),),
    )
    members = role and MembersView(
        "ab", locked, "", (MemberRecord(str(lost.peer), "h2", "", role),)
    )
    found = warnings(replace(seen(status), members=members, remedies=remedies))
    return {each.code: each.remedy.replace(str(lost.peer), "NAME") for each in found}


@pytest.mark.parametrize(
    ("role", "locked", "remedies", "action"),
    [
        (None, False, Remedies(), "run 'weft rmpeer NAME'"),
        (MemberRole.MEMBER, True, Remedies(), "run 'weft revoke --gone NAME' on an admin"),
        (MemberRole.MEMBER, False, Remedies(), "run 'weft rmpeer NAME'"),
        (
            MemberRole.ADMIN,
            True,
            Remedies(),
            f"{LOST_ADMIN_REMEDY}, and then 'weft admin remove --revoke --gone --keep all NAME'",
        ),
        (MemberRole.MEMBER, True, PodRemedies(), "delete its Node"),
    ],
)
def test_the_removal_of_an_owner_comes_last_and_fits_the_network(role, locked, remedies, action):
    found = lost_owner(role, remedies, locked=locked)
    assert len(found) == 3
    assert not [each for each in found.values() if is_harmful(each)]
    first, last = found[WarningCode.OWNER_UNREACHABLE].split("; ")
    assert re.match("check that .* runs, .* open on both hosts: run 'weft doctor'", first)
    assert last.startswith(f"only if the host is gone for good, {action}")
    assert last.endswith("would be allocated twice")


@pytest.mark.parametrize("is_reachable", [True, False])
def test_another_admin_is_advised_only_if_one_is_reachable(is_reachable):
    admins = (
        MemberRecord("lost", "h1", "", MemberRole.ADMIN),
        MemberRecord("other", "h2", "", MemberRole.ADMIN, is_reachable),
    )
    action = removal("lost", MembersView("ab", True, "", admins))
    assert action.endswith("on another admin") == is_reachable
    assert (LOST_ADMIN_REMEDY in action) != is_reachable


@pytest.mark.parametrize("role", [MemberRole.REVOKED, MemberRole.LAPSED])
def test_a_former_member_is_not_called_unreachable(role):
    ours, theirs = SEEDED.shares
    view = replace(
        seen(replace(SEEDED, shares=(ours, replace(theirs, reachable=False)))),
        members=MembersView("ab", True, "", (MemberRecord(str(theirs.peer), "h2", "", role),)),
    )
    (found,) = (each for each in warnings(view) if each.code is WarningCode.OWNER_UNREACHABLE)
    assert f"(host2) is {role}; " in found.text
    assert "port" not in found.remedy
    assert f"'weft rmpeer {theirs.peer}'" in found.remedy
    assert not is_harmful(found.remedy)
    dialled = NodeWarning(
        WarningCode.PEER_UNREACHABLE, "", check_host(), "192.0.2.2", about=("192.0.2.2",)
    )
    known = replace(view.membership, remembered={str(theirs.peer): "192.0.2.2:6783"})
    view = replace(view, membership=known, mesh_warnings=(dialled,))
    (found,) = (each for each in warnings(view) if each.code is dialled.code)
    assert found.text.endswith(f" is {role}")
    assert "port" not in found.remedy
    assert causes.gone(Network(view, {}), "h2", [], str(theirs.peer)).text == f"h2 is {role}"


def _text(node: ast.AST) -> str | None:
    """Return a literal with the calls of ``if_gone`` in it; other expressions become ``{}``."""
    match node:
        case ast.Constant(value=str(text)):
            return text
        case ast.JoinedStr(values=parts):
            return "".join(_text(each) or "{}" for each in parts)
        case ast.FormattedValue(value=value):
            return _text(value)
        case ast.Call(func=ast.Name(id="if_gone"), args=[action]):
            return f"; only if it is gone, {_text(action)}"
    return None


def _messages(node: ast.AST) -> Iterator[str]:
    if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
        return  # a docstring
    if (text := _text(node)) is not None:
        yield text
    else:
        for each in ast.iter_child_nodes(node):
            yield from _messages(each)


def _harmful(texts: Iterator[str]) -> list[str]:
    return [
        each for each in texts if is_harmful(each) and not any(one in each for one in _NO_ADVICE)
    ]


def test_no_message_in_the_source_advises_a_removal_first() -> None:
    paths = [each for name in ("weftnet", "cni") for each in (ROOT / name).rglob("*.py")]
    # the actions of that module are tested above, as parts of warnings
    sources = (each.read_text() for each in paths if each.name != "advice.py")
    trees = (ast.parse(each) for each in sources if _HARMFUL.search(each))
    assert _harmful(one for each in trees for one in _messages(each)) == []


def test_no_remedy_in_the_manual_advises_a_removal_first() -> None:
    pages = {each.name: each.read_text() for each in (ROOT / "docs/troubleshoot").glob("*.md")}
    sections = (" ".join(each.split()) for each in pages["warnings.md"].split("\n### "))
    assert _harmful(sections) == []
    lines = (line for each in pages.values() for line in each.splitlines())
    assert _harmful(each.split("|")[-2].strip() for each in lines if each.startswith("| ")) == []
