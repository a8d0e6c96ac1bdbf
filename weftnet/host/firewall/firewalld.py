"""Puts the overlay's bridge into firewalld's zone ``trusted``, and removes it again.

The node never edits firewalld's nftables table, whose layout is private. It runs firewall-cmd to
change both the runtime and the permanent configuration. The image has no firewall-cmd. There the
node sends the same request by D-Bus, for the runtime configuration only, and again after each
start of firewalld.

Ref: firewall-cmd(1), firewalld.dbus(5).
"""

from __future__ import annotations

import json
import logging
import os
import shutil
from typing import Final

from weftnet.base.errors import NftError
from weftnet.base.log import kv
from weftnet.linux.packet_filter import nft

log = logging.getLogger(__name__)

TABLE: Final = ("inet", "firewalld")
#: The prefix of the tables by which firewalld drops all packets during a reload, and in panic mode.
OTHER_TABLES: Final = "firewalld_"
_TOOL: Final = "firewall-cmd"
_TRUSTED: Final = "trusted"
_ZONE: Final = f"--zone={_TRUSTED}"
#: The image sets this variable to the address of the host's bus.
_BUS_VARIABLE: Final = "DBUS_SYSTEM_BUS_ADDRESS"
_SERVICE: Final = "org.fedoraproject.FirewallD1"
_DBUS_SEND: Final = ("dbus-send", "--system", "--print-reply", f"--dest={_SERVICE}")


def command(bridge: str, verb: str = "add") -> str:
    """Return the command for the user; the verb ``change`` moves the bridge from another zone."""
    words = f"{_ZONE} --{verb}-interface={bridge}"
    return f"{_TOOL} --permanent {words} && {_TOOL} {words}"


def has_command() -> bool:
    """Return whether firewall-cmd is installed."""
    return shutil.which(_TOOL) is not None


def can_be_asked() -> bool:
    """Return whether the node has a way to send requests to firewalld."""
    return has_command() or _BUS_VARIABLE in os.environ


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
    reason = await _change_zone("add", bridge)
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
    reason = await _change_zone("remove", bridge)
    if reason and was_known:
        raise NftError("ask", "firewalld", reason)


async def _change_zone(verb: str, bridge: str) -> str:
    """Add the bridge to the zone, or remove it; return the reason of a failure, or ""."""
    if has_command():
        what = (_ZONE, f"--{verb}-interface={bridge}")
        commands = [[_TOOL, "--permanent", *what], [_TOOL, *what]]
    elif can_be_asked():
        method = (f"/{_SERVICE.replace('.', '/')}", f"{_SERVICE}.zone.{verb}Interface")
        commands = [[*_DBUS_SEND, *method, f"string:{_TRUSTED}", f"string:{bridge}"]]
    else:
        return f"the command {_TOOL} is not installed here"
    reasons: list[str] = []
    for each in commands:
        try:
            status, _, stderr = await nft.run_tool(each)
        except NftError as err:
            return str(err)
        if status != 0:
            reasons.append(" ".join(stderr.split()) or f"status {status}")
    return next(iter(reasons), "")
