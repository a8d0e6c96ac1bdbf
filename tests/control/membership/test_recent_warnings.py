"""Warnings about events come, stay for a while, and never grow without limit."""

from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.control.membership.mesh_warnings import (
    REFUSED_MAX,
    SAME_PASSWORD,
    WARNING_S,
    WARNINGS_MAX,
    RecentWarnings,
)


def add(recent, text, now):
    recent.add(NodeWarning(WarningCode.NAME_COLLISION, text), now)


def texts(recent, now):
    return [str(each) for each in recent.current(now)]


def test_a_warning_expires_after_its_last_event():
    recent = RecentWarnings()
    add(recent, "once", 0.0)
    add(recent, "again", 0.0)
    add(recent, "again", 100.0)
    assert texts(recent, WARNING_S - 1) == ["once", "again"]
    assert texts(recent, WARNING_S) == ["again"]
    assert texts(recent, WARNING_S + 100) == []


def test_the_number_of_warnings_is_limited():
    recent = RecentWarnings()
    for number in range(100):
        add(recent, f"text {number}", 0.0)
    assert len(texts(recent, 1.0)) == WARNINGS_MAX
    add(recent, "later", WARNING_S)
    assert texts(recent, WARNING_S) == ["later"]


def test_peers_with_another_password_share_one_warning():
    recent = RecentWarnings()
    assert recent.refused("192.0.2.7", 0.0)
    assert not recent.refused("192.0.2.7", 1.0)
    assert recent.refused("192.0.2.10", 2.0)
    assert texts(recent, 3.0) == [
        f"refused for another password, or for none: 192.0.2.10, 192.0.2.7; {SAME_PASSWORD}"
    ]
    assert texts(recent, WARNING_S + 2) == []


def test_many_rejected_peers_do_not_hide_other_warnings():
    recent = RecentWarnings()
    add(recent, "something else", 0.0)
    new = [recent.refused(f"192.0.2.{number}", 0.0) for number in range(100)]
    assert sum(new) == REFUSED_MAX
    other, refused = texts(recent, 1.0)
    assert other == "something else"
    assert refused.endswith(f" and others; {SAME_PASSWORD}")
    assert refused.count("192.0.2.") == REFUSED_MAX
