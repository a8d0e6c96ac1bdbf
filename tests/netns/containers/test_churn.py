"""Test that nothing is left over after containers came and went while processes were killed.

For a longer run: WEFT_CHURN_S=300, with WEFT_CHURN_SEED=... for other random choices. The seed
alone does not repeat a run, because the timing of requests and kills differs.

Ref: docs/guides/containers.md (``weft audit``); docs/protocol/attachments.md#records-and-recovery.
"""

from __future__ import annotations

import os
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

from tests.host.netns_host import sort_listing
from tests.netns.addresses import (
    RANGE,
    ask,
    attach_all,
    clean,
    owned,
    report,
    seeds,
    shares,
    status,
    until_all_reach,
    until_one_ring,
    until_up,
)
from tests.netns.containers.churn import Churn
from tests.netns.support import netns
from tests.waiting import until
from weftnet.lab.host import BRIDGE, Host
from weftnet.lab.lab import Lab

SECONDS = float(os.environ.get("WEFT_CHURN_S", "60"))
SEED = int(os.environ.get("WEFT_CHURN_SEED", "1"))

pytestmark = netns(SECONDS + 240)


async def _leftovers(host: Host) -> list[str]:
    """Return everything on the host that a node without containers should not have."""
    found = [f"address {each}" for each in (await owned(host)).items()]
    found += [f"port {name}" for name in host.ports() if name != "vethwe-bridge"]
    links = (await host.run("ip", "-o", "link")).stdout
    found += [f"link {line}" for line in links.splitlines() if "vethwep" in line]
    addresses = (await host.run("ip", "-4", "-o", "addr", "show", "dev", BRIDGE)).stdout
    found += [f"address of the bridge {line}" for line in addresses.splitlines()]
    attached = (await ask(host, "GET", "/attach")).json()
    found += [f"record {each}" for each in attached["Attachments"]]
    for role in ("control", "router", "launch"):
        found += [text for pid in host.pids(role) for text in _namespaces_held(pid)]
    return found


def _namespaces_held(pid: int) -> list[str]:
    own = Path(f"/proc/{pid}/ns/net").readlink()
    found = []
    for entry in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):  # closed meanwhile
            target = entry.readlink()
            if str(target).startswith("net:") and target != own:
                found.append(f"namespace {target} held by {pid}")
    return found


async def _rules(host: Host) -> str:
    """Return all nftables tables without counters, in a fixed order."""
    return sort_listing((await host.run("nft", "--stateless", "list", "ruleset")).stdout)


async def _nothing_left(host: Host, rules: str) -> bool:
    return not await _leftovers(host) and await _rules(host) == rules


@pytest.mark.daily
async def test_killed_at_any_time_nothing_is_left_over() -> None:
    print(f"WEFT_CHURN_SEED={SEED}")
    async with Lab(3, containers=0) as lab:
        options = (*RANGE, *seeds(lab.hosts))
        await lab.start_weft(*options, connect_timeout_s=None)
        await until_one_ring(lab.hosts)
        rules = [await _rules(host) for host in lab.hosts]
        churn = Churn(lab, options, SEED)
        await churn.run(SECONDS)
        print(dict(sorted(churn.counts.items())))
        assert churn.counts["attach 200"] > SECONDS / 4
        for host, wanted in zip(lab.hosts, rules, strict=True):
            await until_up(host)
            audit = await host.audit()
            assert clean(audit), audit
            assert not audit["Unattached"], audit
            try:
                await until(partial(_nothing_left, host, wanted), "clean", poll_s=0.5)
            except AssertionError:
                print(await _leftovers(host))
                print("\n".join(await _rules(host)))
                raise
        await until_one_ring(lab.hosts)
        assert sum((await shares(lab.hosts[0])).values()) == 1 << 16
        for host in lab.hosts:
            view = (await report(host))["IPAM"]
            assert (view["ActiveIPs"], view["PendingClaims"]) == (0, None), view
            assert "Warning: addresses" not in await status(host)
        # and all of it goes on
        guests = await attach_all(lab)
        await until_all_reach(guests)
        for host in lab.hosts:
            assert clean(await host.audit())
