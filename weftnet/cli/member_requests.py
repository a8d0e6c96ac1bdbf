"""Sends the requests of the commands for host keys, and reads the member lists in responses."""

from __future__ import annotations

import sys
from typing import Any, Final

import msgspec

from weftnet.api.views.printable import printable
from weftnet.base.text import list_some
from weftnet.cli import client
from weftnet.contract.members import KEY_SHOWN_LEN, MemberRecord, MemberRole

SHOWN_MAX: Final = 20


def member_list(http_addr: str) -> Any:
    """Return the node's member list."""
    return client.call_json(http_addr, "GET", "/members")


def post(http_addr: str, path: str, **body: object) -> Any:
    """Send a command to the node; return its response."""
    return client.call_json(client.sockets_of(http_addr), "POST", f"/members/{path}", body)


def rows_of(listed: dict[str, Any]) -> list[MemberRecord]:
    """Return the hosts of a member list."""
    return msgspec.convert(listed["Members"], list[MemberRecord])


def with_role(listed: dict[str, Any], role: MemberRole) -> list[MemberRecord]:
    """Return the hosts of a member list that have a role."""
    return [each for each in rows_of(listed) if each.role is role]


def list_hosts(rows: list[MemberRecord]) -> str:
    """List hosts in a message."""
    return printable(list_some(list(map(str, rows)), SHOWN_MAX))


def shown_key(key: str) -> str:
    """Return the beginning of a key, as listings show it."""
    return key[:KEY_SHOWN_LEN] or "-"


def is_interactive() -> bool:
    """Return whether standard input is a terminal, so that the user can answer a prompt."""
    return sys.stdin is not None and sys.stdin.isatty()
