"""Tests of what a running node reports about its flow cache, and what remains after a reset."""

from __future__ import annotations

from typing import Any

import pytest

from tests.cached_stream import CLIENT, SERVER
from tests.netns.addresses import until_up
from tests.netns.stopping import killed
from tests.netns.support import netns
from tests.waiting import until
from weftnet.lab.lab import Lab

pytestmark = netns()


@pytest.mark.smoke
async def test_counters_reasons_and_reset() -> None:
    async with Lab(2) as lab:
        await lab.start_weft()
        host, (server, client) = lab.hosts[0], lab.containers

        async def cache() -> Any:
            return (await host.report())["FlowCache"]

        async def received() -> tuple[int, int]:
            """Return the bytes for the server that have passed its port, and the cached ones."""
            lines = (await host.run("cat", "/proc/net/dev")).stdout.splitlines()
            (line,) = (each for each in lines if each.strip().startswith(f"{server.port}:"))
            return int(line.split()[9]), (await cache())["DeliveredBytes"].get(server.port, 0)

        async def stream_is_cached() -> bool:
            before = await received()
            await server.run(*SERVER)
            await client.run(*CLIENT, server.ipv4)
            passed, cached = (
                now - then for now, then in zip(await received(), before, strict=True)
            )
            assert 600_000 < passed + cached < 750_000
            return cached > passed

        await until(stream_is_cached, "most of a stream is cached")
        assert (await cache())["Packets"] > 0
        assert " cached=true" in await host.weft_status("connections")

        async def names_the_rule() -> bool:
            reason = (await cache() or {}).get("Reason")
            return reason == "a rule in table ip t, chain c needs each packet (log)"

        # A new control finds a rule that was added while the router went on without it.
        chain = "chain c { type filter hook forward priority 0; log group 1; }"
        with killed(host, "control"):
            await host.run("nft", f"table ip t {{ {chain}; }}")
        await until_up(host)
        await until(names_the_rule, "the rule turns the cache off")
        assert not await stream_is_cached()
        await host.run("nft", "delete table ip t")
        await until(stream_is_cached, "the cache is on again")

        await host.run("tc", "qdisc", "add", "dev", server.port, "root", "pfifo")
        refused = [{"Interface": server.port, "Reason": f"{server.port} has the qdisc pfifo"}]

        async def is_refused() -> bool:
            return bool((await cache())["RefusedPorts"] == refused)

        await until(is_refused, "the port is left out")

        other = lab.hosts[1]
        await other.kill_weft()
        assert "clsact" in (await other.run("tc", "qdisc", "show")).stdout
        where = ("--db-prefix", other.state_prefix, "--http-addr", other.http_socket)
        await other.weft_command("reset", "--force", "--yes", *where)
        assert "clsact" not in (await other.run("tc", "qdisc", "show")).stdout
