"""Tests that a node's TCP address takes changes only while the operator has named it."""

from __future__ import annotations

from tests.netns.node.test_changes import hosts_of_their_own, weft
from tests.netns.support import PASSWORD, netns
from tests.releases import PREVIOUS, built
from weftnet.lab.host import Host
from weftnet.options.common import DEFAULT_HTTP_ADDR

pytestmark = netns(400)


async def status_of(host: Host, method: str, path: str) -> str:
    """Return the HTTP status that root gets at the default TCP address."""
    argv = ("curl", "-so", "/dev/null", "-w", "%{http_code}", "-X", method)
    return (await host.run(*argv, f"127.0.0.1:6784{path}", check=False)).stdout


async def takes_changes(host: Host) -> bool:
    assert await status_of(host, "GET", "/ui") == "200"
    is_open = {"200": True, "403": False}[await status_of(host, "POST", "/forget")]
    assert ("[api-open]" in (await weft(host, "status")).stdout) == is_open
    return is_open


async def test_the_default_address_only_reads_also_after_an_upgrade() -> None:
    async with hosts_of_their_own(1) as lab:
        (host,) = lab.hosts
        host.code = await built(PREVIOUS)
        await weft(host, f"launch -d --password-file {host.write_password(PASSWORD)}")
        assert await status_of(host, "POST", "/forget") == "200"
        host.code = None
        await weft(host, "launch -d")
        assert not await takes_changes(host)
        assert await status_of(host, "GET", "/ring?timeout=0.1") == "503", "no ring is begun"
        await weft(host, "prime")
        await weft(host, f"set --http-addr {DEFAULT_HTTP_ADDR}")
        assert await takes_changes(host)
        await weft(host, f"set --http-addr {DEFAULT_HTTP_ADDR}:ro")
        assert not await takes_changes(host)
