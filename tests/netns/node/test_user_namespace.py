"""Tests of nodes in a user namespace, as in an unprivileged container of Proxmox, LXC or Incus.

A process with threads cannot enter a user namespace, so each test runs in a new process.

Ref: docs/operate/requirements.md#system-containers.
"""

from __future__ import annotations

import re
import socket
import struct
import subprocess
import sys

import anyio
import pytest

from tests.netns.addresses import seeds
from tests.tree import ROOT
from tests.waiting import until
from weftnet.base.errors import NftError
from weftnet.base.ip import pack
from weftnet.lab.lab import Lab
from weftnet.linux import uapi
from weftnet.linux.netlink import NetlinkSocket
from weftnet.linux.packet_filter import nft

UNSHARE = ("unshare", "--user", "--map-root-user", "--net", "--pid", "--kill-child", "--mount-proc")
GROUP = "ff05::77"

pytestmark = [pytest.mark.netns, pytest.mark.timeout(300)]


async def networks_are_isolated_and_status_names_the_costs() -> None:
    async with Lab(2, containers=0) as lab:
        first, second = lab.hosts
        options = ("--ipalloc-range6=fd00:32::/56", "--flood-limit=1", *seeds(lab.hosts))
        await first.start_weft(*options, peers=[])
        await second.start_weft(*options, peers=[first.address])
        await second.wait_established(1)
        db, app = lab.new_guest(first, "db"), lab.new_guest(second, "app")
        stranger = lab.new_guest(second, "stranger")
        await db.attach("--network=shop")
        await app.attach("--network=shop")
        await stranger.attach()
        for address in (db.ipv4, db.ipv6):
            assert (await app.ping(address, count=1, wait_s=10.0)).ok
        rules = (await first.run("nft", "-j", "list ruleset")).stdout
        assert set(re.findall(r'"mangle": {"key": {"(\w+)"', rules)) == {"meta"}  # never a header

        mac, own = (each.read("/sys/class/net/ethwe/address").strip() for each in (db, stranger))
        hook = 'type filter hook ingress device "ethwe" priority 0'
        rule = f"ether saddr {mac} counter"
        await stranger.run("nft", f"table netdev t {{ chain c {{ {hook}; {rule}; }}; }}")
        db.ip(f"route add {stranger.ipv4} dev ethwe")
        db.ip(f"neigh add {stranger.ipv4} lladdr {own} dev ethwe")

        async def is_limited() -> bool:
            return "Floods: limited" in await first.weft_status()

        await until(is_limited, "floods are limited")
        with db.call(lambda: socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)) as listener:
            index = struct.pack("i", db.call(lambda: socket.if_nametoindex("ethwe")))
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, pack(GROUP) + index)
            await app.run("ping", "-c1", "-i0.2", "-w15", GROUP)
        assert not (await db.ping(stranger.ipv4, count=1, wait_s=0.5)).ok
        assert "packets 0 " in (await stranger.run("nft", "list ruleset")).stdout, "not even MLD"

        status = await first.weft_status()
        assert "[user-namespace]" in status
        assert "load BPF map: not permitted in a user namespace" in status
        tables = (await first.run("nft", "list tables")).stdout
        assert ("rewrite a port" in status) == ("weave_dns" not in tables)


async def a_small_buffer_is_named() -> None:
    largest = 2 * int(await anyio.Path("/proc/sys/net/core/wmem_max").read_text())
    with (
        NetlinkSocket(uapi.NETLINK_NETFILTER) as kernel,
        pytest.raises(OSError, match=r"raise .*wmem_max"),
    ):
        kernel.transact([(0, 0, bytes(largest))])
    where = {"family": "ip", "table": "t"}
    rule = {"add": {"rule": where | {"chain": "c", "comment": "x" * 120, "expr": []}}}
    table, chain = {"family": "ip", "name": "t"}, where | {"name": "c"}
    commands = [{"add": {"table": table}}, {"add": {"chain": chain}}, *[rule] * (largest // 150)]
    with pytest.raises(NftError, match=r"raise .*wmem_default"):
        await nft.transact(commands)


@pytest.mark.parametrize(
    "check", [networks_are_isolated_and_status_names_the_costs, a_small_buffer_is_named]
)
def test_in_a_user_namespace(check) -> None:
    if subprocess.run([*UNSHARE, "true"], check=False).returncode:
        pytest.skip("needs user namespaces")
    argv = [*UNSHARE, sys.executable, "-m", __name__, check.__name__]
    done = subprocess.run(argv, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[-4000:]


if __name__ == "__main__":
    anyio.run(globals()[sys.argv[1]])
