"""Builds the advice that an operator gets about a host that does not respond.

Warnings, ``weft ping`` and the address allocator all use these texts. Such a host is often alive,
and only its port is closed. Every remedy therefore begins with a check that changes nothing. A
command that removes the host comes last, after the words "only if", together with its danger.
"""

from __future__ import annotations

from typing import Final

from weftnet.contract.members import LOST_ADMIN_REMEDY, MemberRole, MembersView

#: The danger of freeing the addresses of a host that is alive.
DOUBLE_ALLOCATION: Final = "addresses that are still in use there would be allocated twice"


def check_host(port: int | str = "", *, has_refused: bool = False) -> str:
    """Return the harmless check that begins a remedy.

    ``has_refused`` is true if the host has refused a connection.
    """
    where = f"TCP port {port}" if port else "the nodes' port"
    if has_refused:
        return (
            f"no node listens at {where} there, or a firewall rejects the connection: run "
            "'weft doctor' on that host, and then on this one"
        )
    return (
        f"check that its node runs, and that {where} is open on both hosts: run 'weft doctor' on "
        "each"
    )


def if_gone(action: str) -> str:
    """Return the end of a remedy: an ``action`` that frees a host's addresses, and its danger."""
    return f"only if the host is gone for good, {action}, since {DOUBLE_ALLOCATION}"


def removal(name: str, members: MembersView | None) -> str:
    """Return the action that removes the host with this peer name, and its key if it has one."""
    listed = members.members if members is not None and members.locked else ()
    roles = {each.role for each in listed if each.name == name}
    if MemberRole.ADMIN in roles:
        command = f"'weft admin remove --revoke --gone --keep all {name}'"
        if any(each.role is MemberRole.ADMIN and each.reachable for each in listed):
            return f"run {command} on another admin"
        return f"{LOST_ADMIN_REMEDY}, and then {command} on that new admin"
    if MemberRole.MEMBER in roles:
        return f"run 'weft revoke --gone {name}' on an admin"
    return f"run 'weft rmpeer {name}'"
