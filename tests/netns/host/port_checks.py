"""Helpers that read a check of ``weft doctor`` about ports, and run the command that it prints."""

from __future__ import annotations

import json
import re
import socket

from tests.waiting import until
from weftnet.base.ip import Family
from weftnet.lab.host import Host

Check = dict[str, str]


async def until_check(host: Host, name: str, state: str, words: str) -> Check:
    """Wait until the only check of this name has the state, and the words in its detail."""
    found: list[Check] = []

    async def agrees() -> bool:
        argv = ("doctor", "--json", "--http-addr", host.http_socket)
        checks = json.loads(await host.weft_command(*argv, check=False))
        found[:] = (each for each in checks if each["Name"] == name)
        return [(each["State"], words in each["Detail"]) for each in found] == [(state, True)]

    try:
        await until(agrees, f"the doctor on {host.name} says {state} {name}: {words}")
    except AssertionError as err:
        raise AssertionError(f"{err}: {found}") from None
    return found[0]


async def follow(host: Host, check: Check, start: str) -> None:
    """Run the last command of a remedy, which has to begin with ``start``."""
    command = re.findall(r"run '([^']+)'", check["Remedy"])[-1]
    assert command.startswith(start), command
    await host.run("sh", "-c", command, timeout_s=120)


def dials(source: Host, target: Host) -> bool:
    """Return whether one host can open a connection to the other's node."""
    with source.call(lambda: socket.socket(Family.of(target.address).af)) as client:
        client.settimeout(1)
        return client.connect_ex((target.address, 6783)) == 0
