"""Helpers that block the underlay between hosts, and wait for the resulting route."""

from __future__ import annotations

from tests.waiting import until
from weftnet.lab.host import Host


async def until_route(one: Host, other: Host, *routes: str, overlay: str = "") -> dict:
    """Wait until frames take one of the routes; return the record of the status."""
    found = {}

    async def takes_it() -> bool:
        found.update(await one.path_to(other))
        return found.get("Route") in routes and overlay in (
            "",
            (found["Path"] or {}).get("Overlay"),
        )

    await until(takes_it, f"{one.name} reaches {other.name} by {routes}")
    return found


async def drop(host: Host, rule: str) -> None:
    chain = f"chain in {{ type filter hook input priority -10; {rule} drop; }}"
    await host.run("nft", f"table inet test {{ {chain}; }}")
