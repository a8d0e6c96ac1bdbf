"""Tests that only root and one group may change a node, while any local user may read over TCP."""

from __future__ import annotations

import grp
import os
import pwd
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.api.served import Served, answers, ask
from weftnet.api import caller
from weftnet.api.caller import find_owner
from weftnet.api.http_addr import parse_group
from weftnet.base.errors import ConfigError

pytestmark = pytest.mark.root

#: A user and a group that every Debian has; "games" is in no group but its own.
MEMBER = pwd.getpwnam("games")
CHANGES = [
    *("POST /connect", "POST /forget", "POST /ip/c1", "PUT /ip/c1/10.32.0.9", "DELETE /ip/c1"),
    *("DELETE /ip/c1/10.32.0.9", "DELETE /peer/h2", "DELETE /peer", "POST /expose", "POST /prime"),
    *("POST /attach/c1", "DELETE /attach/c1", "PATCH /status", "POST /status", "POST /"),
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
    assert ask(served.tcp, 65534, 65534, CHANGES) == {"403"}
    served.unix.chmod(0o666)  # somebody's mistake
    assert ask(str(served.unix), 65534, 65534, [*CHANGES, *READS]) == {"403"}
    assert not served.orders.connected


def test_an_unprivileged_user_may_read(served: Served) -> None:
    assert ask(served.tcp, 65534, 65534, ["GET /status", "GET /metrics"]) == {"200"}


@pytest.mark.parametrize(("uid", "gid"), [(0, 0), (MEMBER.pw_uid, MEMBER.pw_gid)])
def test_root_and_the_group_change_the_node(served: Served, uid: int, gid: int) -> None:
    for where in (served.tcp, str(served.unix)):
        assert "403" not in ask(where, uid, gid, CHANGES)


def test_the_refusal_names_the_remedy(served: Served) -> None:
    (answer,) = answers(served.tcp, 65534, 65534, ["POST /connect"])
    assert "--http-group GROUP" in answer


@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
@pytest.mark.parametrize("has_module", [True, False])
def test_owner_of_a_connection(
    host: str, has_module: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not has_module:

        def refuse(*_: object) -> None:
            raise OSError

        monkeypatch.setattr(caller, "_query_sock_diag", refuse)
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.create_server((host, 0), family=family) as server:
        client = socket.create_connection(server.getsockname()[:2])
        accepted, _ = server.accept()
        with accepted:
            os.fchown(client.fileno(), 65534, -1)
            assert find_owner(accepted) == 65534
            os.fchown(client.fileno(), 0, -1)
            assert find_owner(accepted) == 0
            client.shutdown(socket.SHUT_WR)
            assert find_owner(accepted) == 0
            client.close()
            assert find_owner(accepted) is None, "whoever has gone is not root"


def test_groups_by_name_and_number() -> None:
    group = grp.getgrgid(MEMBER.pw_gid)
    assert parse_group(group.gr_name) == parse_group(str(group.gr_gid)) == group.gr_gid
    assert parse_group("") is None
    with pytest.raises(ConfigError, match="there is no group"):
        parse_group("no such group")
