"""Tests that neighbour caches follow a network's gateway address while floods are limited.

The address changes between being on every host and being on a single host.
"""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

from tests.cni.calls.runtime import STUB, Pod
from tests.netns.addresses import STOP_PROBING, seeds
from tests.netns.containers.cni_calls import call
from tests.netns.support import netns
from tests.waiting import until
from weftnet.lab.lab import Lab

pytestmark = netns()

SHOP = {"name": "shop", "ipam": {"subnet": "10.33.4.0/24", "gateway": "10.33.4.1"}}
GATEWAYS = ("10.33.4.1", "fd00:32::a21:401")
ROUTER = "10.33.4.1/24"


async def test_neighbour_caches_follow_the_gateway(tmp_path: Path) -> None:
    (plugin := tmp_path / "weave-net").symlink_to(STUB)
    async with Lab(2, containers=0) as lab:
        first, second = lab.hosts
        options = ("--ipalloc-range6=fd00:32::/56", "--flood-limit=1", *seeds(lab.hosts))
        await first.start_weft(*options, peers=[])
        await second.start_weft(*options, peers=[first.address])
        await second.wait_established(1)
        link = ("ip", "-br", "link", "show")
        bridges = [(await host.run(*link, "weave")).stdout.split()[2] for host in lab.hosts]
        with closing(Pod("one")) as one, closing(Pod("two")) as two:

            def ping() -> None:
                for address in GATEWAYS:
                    one.run("ping", "-c1", "-w10", address)
                    two.run("ping", "-c1", "-w10", address)

            async def follow(*macs: str) -> None:
                """Wait without traffic, so that only an announcement can change the caches."""
                await until(
                    lambda: all(
                        mac in pod.run("ip", "neigh", "show", address)
                        for pod, mac in zip((one, two), macs, strict=True)
                        for address in GATEWAYS
                    ),
                    f"the gateway is at {macs}",
                )
                ping()

            remote = call(plugin, first, "ADD", one, **SHOP).result
            assert call(plugin, second, "ADD", two, **SHOP).result
            one.run(*STOP_PROBING)
            two.run(*STOP_PROBING)
            ping()
            await follow(*bridges)
            for each in remote["ips"]:
                await second.run("ping", "-c1", "-w10", each["address"].partition("/")[0])

            router = lab.new_guest(second, "router")
            await router.attach(ROUTER)
            mac = (await router.run(*link, "ethwe")).stdout.split()[2]
            await follow(mac, mac)
            await router.detach(ROUTER)
            await follow(*bridges)

            stale = ("lladdr", mac, "dev", "weave", "nud", "stale")
            for host in lab.hosts:  # as if their entries for the last holder had stayed
                for address in GATEWAYS:
                    await host.run("ip", "neigh", "replace", address, *stale)
            await first.expose(ROUTER)
            await follow(bridges[0], bridges[0])
            await first.weft_command("hide", "--http-addr", first.http_socket, ROUTER)
            await follow(*bridges)
