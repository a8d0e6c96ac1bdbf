"""Tests that current nodes load the members, tokens and named networks stored by 0.4.0 and 0.5.0.

tests/state/record.py has the commands that made this state.
"""

from __future__ import annotations

import json
import re
import time
from ipaddress import ip_address, ip_network
from pathlib import Path

import anyio

from tests.netns.addresses import owned, until_all_reach
from tests.netns.encryption.test_host_keys import roles, until_warned
from tests.netns.support import http_get, netns
from tests.releases import PREVIOUS, built
from tests.state.support import DOMAIN, PREFIX, ROLES, STORED, restore
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab

pytestmark = netns()

COMMIT = "f00b6b06"
MEMBERS = {"h1": "admin", "h2": "member", "h3": "revoked"}
ADMIN, MEMBER = "ce:01:00:00:00:01", "ce:02:00:00:00:02"
NETWORKS = {
    "shop": (["10.32.128.0/22", "fd00:32::a20:8000/118"], [ADMIN, MEMBER]),
    "batch": (["10.33.0.0/24", "fd00:32::a21:0/120"], [MEMBER]),
}


def postpone_expiry(file: Path) -> None:
    """Let the stored tokens expire in an hour, since no release makes one for more than a year."""
    later = str(time.time() + 3600)
    file.write_text(re.sub(r'(?<="expires_at":)[\d.]+', later, file.read_text()))


async def start(host: Host, *options: str) -> None:
    await host.start_weft("--ipalloc-range6", PREFIX, *options, peers=[])


async def isolated_networks(host: Host) -> dict[str, tuple[list[str], list[str]]]:
    return {
        each["Name"]: (each["Subnets"], sorted(one["Peer"] for one in each["Hosts"]))
        for each in json.loads(await http_get(host, "/networks"))
        if each["Isolated"]
    }


async def test_members_tokens_and_networks_outlast_an_upgrade() -> None:
    token = json.loads((STORED / COMMIT / "tokens.json").read_text())["unused"]
    code = await built(PREVIOUS)
    async with Lab(4, containers=0) as lab:
        admin, member, revoked, newcomer = lab.hosts
        for host, role in zip((admin, member, revoked), ROLES, strict=True):
            restore(f"{COMMIT}/{role}", host.run_path)
        postpone_expiry(admin.run_path / "weft-members")

        await start(admin)  # alone, so that it knows only what it has stored
        assert await roles(admin) == MEMBERS
        assert await isolated_networks(admin) == NETWORKS

        newcomer.code = code  # which also tests the protocols of members and networks
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(start, member)
            tasks.start_soon(start, revoked)
            tasks.start_soon(start, newcomer, "--join", token)
        for host in (admin, newcomer):
            assert await roles(host) == MEMBERS | {"h4": "member"}
        await until_warned(admin, f"the key of {revoked.peer_name}(h3) is revoked")

        guests = [lab.new_guest(host, f"g{host.index}") for host in (admin, member, newcomer)]
        for guest in guests:
            await guest.attach("--network=shop")
            assert ip_address(guest.ipv4) in ip_network("10.32.128.0/22")
        await until_all_reach(guests)
        assert (await owned(admin))["weave:network"] == ["10.32.128.36/22"]
        assert set((await owned(member))["weave:network"]) == {"10.32.131.36/22", "10.33.0.36/24"}
        assert "established" not in {each["State"] for each in await revoked.connections()}


async def test_shared_options_and_custom_subnets_outlast_an_upgrade() -> None:
    async with Lab(2, containers=0) as lab:
        member = lab.hosts[1]
        restore("0ef93876/member", member.run_path)
        await member.start_weft(peers=[])  # alone, and without the options that it has taken
        assert await roles(member) == MEMBERS
        assert (await member.report())["DNS"]["Domain"] == f"{DOMAIN}."
        found = await isolated_networks(member)
        assert {name: found[name] for name in NETWORKS} == NETWORKS
        assert found["home"][0][0] == "172.20.0.0/24"
