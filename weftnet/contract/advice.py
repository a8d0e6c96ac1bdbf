"""The advice about a host that does not respond, shared by warnings, ping and the allocator.

Such a host is often alive, behind a closed port. So every remedy begins with a check that changes
nothing. A command that removes the host comes last, after "only if", and with its danger.
"""

from __future__ import annotations

from typing import Final

from weftnet.contract.members import MembersView, Role

#: The danger of freeing the addresses of a host that is alive.
DOUBLE_ALLOCATION: Final = "addresses that are still in use there would be allocated twice"


def check_host(port: int | str = "", *, has_refused: bool = False) -> str:
    """Return the first advice; ``has_refused`` is true if the host has refused a connection."""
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
    """Return the last advice, for an action that frees a host's addresses."""
    return f"only if the host is gone for good, {action}, since {DOUBLE_ALLOCATION}"


def removal(name: str, members: MembersView | None) -> str:
    """Return the action that removes the host with this peer name, and its key if it has one."""
    listed = members.members if members is not None and members.locked else ()
    roles = {each.role for each in listed if each.name == name}
    if Role.ADMIN in roles:
        return f"run 'weft admin remove --revoke --gone --keep all {name}' on another admin"
    if Role.MEMBER in roles:
        return f"run 'weft revoke --gone {name}' on an admin"
    return f"run 'weft rmpeer {name}'"
