"""Tests who may change a node: root and one group on its socket, and all at a named address."""

from __future__ import annotations

import grp
import pwd
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.api.served import Served, answers, ask
from weftnet.api.http_addr import parse_group
from weftnet.base.errors import ConfigError

pytestmark = pytest.mark.root

#: A user and a group that every Debian has; "games" is in no group but its own.
MEMBER = pwd.getpwnam("games")
CHANGES = [
    *("POST /connect", "POST /forget", "POST /ip/c1", "PUT /ip/c1/10.32.0.9", "DELETE /ip/c1"),
    *("DELETE /ip/c1/10.32.0.9", "DELETE /peer/h2", "DELETE /peer", "POST /expose", "POST /prime"),
    *("POST /attach/c1", "DELETE /attach/c1", "PATCH /status", "POST /status", "POST /"),
    *("POST /doctor", "POST /ping", "PUT /name/c1/10.32.0.9", "DELETE /name", "DELETE /networks/a"),
]
READS = ["GET /status", "GET /report", "HEAD /status", "GET /metrics"]


@pytest.fixture
def served(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Served]:
    directory = tmp_path_factory.mktemp("api")
    for above in (directory, *directory.parents):
        if above == Path("/tmp") or above.owner() != "root":
            break
        above.chmod(0o755)
    api = Served(directory, group=MEMBER.pw_gid)
    with api.running():
        yield api


def test_an_unprivileged_user_changes_nothing(served: Served) -> None:
    served.unix.chmod(0o666)  # somebody's mistake
    assert ask(str(served.unix), 65534, 65534, [*CHANGES, *READS]) == {"403"}
    assert not served.orders.connected


@pytest.mark.parametrize(("uid", "gid"), [(0, 0), (MEMBER.pw_uid, MEMBER.pw_gid), (65534, 65534)])
def test_over_tcp_the_address_decides_and_not_the_user(served: Served, uid: int, gid: int) -> None:
    privileged = [*CHANGES, "GET /policy/state"]
    assert ask(served.read_only, uid, gid, privileged) == {"403"}
    assert not served.orders.connected
    assert ask(served.read_only, uid, gid, ["GET /status", "GET /metrics", "GET /ui"]) == {"200"}
    assert "403" not in ask(served.tcp, uid, gid, privileged)


@pytest.mark.parametrize(("uid", "gid"), [(0, 0), (MEMBER.pw_uid, MEMBER.pw_gid)])
def test_root_and_the_group_change_the_node(served: Served, uid: int, gid: int) -> None:
    assert "403" not in ask(str(served.unix), uid, gid, CHANGES)


def test_the_refusal_names_the_remedies(served: Served) -> None:
    (answer,) = answers(served.read_only, 0, 0, ["POST /connect"])
    assert "--unix-socket" in answer
    assert "--http-addr" in answer


def test_groups_by_name_and_number() -> None:
    group = grp.getgrgid(MEMBER.pw_gid)
    assert parse_group(group.gr_name) == parse_group(str(group.gr_gid)) == group.gr_gid
    assert parse_group("") is None
    with pytest.raises(ConfigError, match="there is no group"):
        parse_group("no such group")
