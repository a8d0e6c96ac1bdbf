"""Puts the overlay's bridge into firewalld's zone ``trusted``, and removes it again.

Since firewalld 2.2, no other program can change firewalld's nftables table
(``NftablesTableOwner``), so the node cannot insert accept rules there. Instead it runs firewall-cmd
to add the bridge to the zone ``trusted``, in both the runtime and the permanent configuration.
"""

from __future__ import annotations

import json
import logging
import shutil
from typing import Final

from weftnet.base.errors import NftError
from weftnet.base.log import kv
from weftnet.linux.packet_filter import nft

log = logging.getLogger(__name__)

TABLE: Final = ("inet", "firewalld")
#: The suffix of the name of firewalld 2's dispatch chain. That chain has the default verdict for
#: each pair of interfaces.
DISPATCH: Final = "FORWARD_POLICIES"
_TOOL: Final = "firewall-cmd"
_TRUSTED: Final = "trusted"
_ZONE: Final = f"--zone={_TRUSTED}"


def command(bridge: str, verb: str = "add") -> str:
    """Return the command for the user; the verb ``change`` moves the bridge from another zone."""
    words = f"{_ZONE} --{verb}-interface={bridge}"
    return f"{_TOOL} --permanent {words} && {_TOOL} {words}"


def has_command() -> bool:
    """Return whether firewall-cmd is installed."""
    return shutil.which(_TOOL) is not None


async def knows(bridge: str) -> bool:
    """Return whether the bridge belongs to any zone, which shows as its name in firewalld's rules.

    Raises:
        NftError: firewalld's rules cannot be listed.
    """
    theirs = [
        each
        for each in await nft.list_table(*TABLE) or ()
        if not each.get("rule", {}).get("comment", "").startswith("weft ")
    ]
    return json.dumps(bridge) in json.dumps(theirs)


async def other_zone(bridge: str) -> str:
    """Return the zone that has the bridge if it is not ``trusted``, else "".

    The result is also "" if firewall-cmd is missing or fails.

    Raises:
        NftError: firewalld's rules cannot be listed.
    """
    if not has_command() or not await knows(bridge):
        return ""
    status, stdout, _ = await nft.run_tool((_TOOL, f"--get-zone-of-interface={bridge}"))
    zone = stdout.strip()
    return zone if status == 0 and zone != _TRUSTED else ""


async def trust(bridge: str) -> None:
    """Put the bridge into the zone ``trusted``, unless a zone has it already.

    Raises:
        NftError: firewalld cannot be reached, or refused; the text has the command for the user.
    """
    if await knows(bridge):
        return
    reason = await _change_zone(f"--add-interface={bridge}")
    if not reason and not await knows(bridge):
        reason = "a different firewalld responded"
    if reason:
        text = f"it refuses traffic between containers ({reason}); run '{command(bridge)}'"
        raise NftError("open", "firewalld", text)
    log.info("firewalld trusts the bridge", extra=kv(bridge=bridge))


async def forget(bridge: str) -> None:
    """Remove the bridge from the zone ``trusted``.

    Raises:
        NftError: firewalld cannot be reached, or refused.
    """
    if not nft.have_nft() or await nft.list_table(*TABLE) is None:
        return
    was_known = await knows(bridge)
    reason = await _change_zone(f"--remove-interface={bridge}")
    if reason and was_known:
        raise NftError("ask", "firewalld", reason)


async def _change_zone(what: str) -> str:
    """Change the permanent and the runtime configuration; return the reason of a failure, or ""."""
    if not has_command():
        return f"the command {_TOOL} is not installed here"
    reasons: list[str] = []
    for permanent in (("--permanent",), ()):
        try:
            status, _, stderr = await nft.run_tool((_TOOL, *permanent, _ZONE, what))
        except NftError as err:
            return str(err)
        if status != 0:
            reasons.append(" ".join(stderr.split()) or f"status {status}")
    return next(iter(reasons), "")
