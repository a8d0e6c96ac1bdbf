"""Checks that a whole node must pass with every version of firewalld."""

from __future__ import annotations

import anyio

from tests.netns.firewalld import Firewalld
from tests.netns.host.nft_checks import filter_warning
from tests.netns.host.port_checks import dials, follow, until_check
from tests.waiting import until
from weftnet.base.ip import Family
from weftnet.lab.lab import Lab


async def check_denies_hold(firewalld: Firewalld) -> None:
    """Deny two addresses and a port by a policy, while all else works."""
    async with Lab(2, containers=0) as lab:
        host, outside = lab.hosts
        host.sysctl({"net/ipv4/ip_forward": 1, "net/ipv6/conf/all/forwarding": 1})
        for each in lab.hosts:
            each.sysctl({"net/ipv6/conf/eth0/disable_ipv6": 0})
        denied = ("192.0.2.8", "2001:db8::8")
        host.ip(f"route replace default via {outside.address}")
        host.ip("addr add 2001:db8::1/64 dev eth0 nodad")
        outside.ip(f"addr add {denied[0]}/32 dev eth0", f"addr add {denied[1]}/64 dev eth0 nodad")
        await firewalld.start(host)
        await firewalld.command(host, "--add-interface=eth0")
        await host.start_weft("--ipalloc-range6", "fd00:77::/56", peers=[], attach=False)
        gateways = await host.expose()
        client, server = (lab.new_guest(host, name) for name in ("client", "server"))
        _, allowed = await client.attach(), await server.attach()
        for gateway, address in zip(gateways, denied, strict=True):
            client.ip(f"route replace default via {gateway}")
            assert (await client.ping(address, count=1, wait_s=10.0)).ok, address
        stock = str((await host.report())["WarningDetails"])
        assert "packet-filter" not in stock, stock
        assert await firewalld.command(host, "--get-zone-of-interface=weave") == "trusted"
        await firewalld.command(host, "--runtime-to-permanent")
        rules = "".join(
            f'<rule family="ipv{Family.of(one).version}">'
            f'<destination address="{one}"/><drop/></rule>'
            for one in denied
        )
        rules += '<rule><port port="25" protocol="tcp"/><drop/></rule>'
        zones = '<ingress-zone name="ANY"/><egress-zone name="ANY"/>'
        (host.run_path / "own.xml").write_text(f'<policy target="CONTINUE">{zones}{rules}</policy>')
        policy = f"--new-policy-from-file=/run/{host.name}/own.xml"
        await firewalld.command(host, "--permanent", policy)
        await firewalld.command(host, "--reload")

        async def is_named() -> bool:
            named = str((await host.report())["WarningDetails"])
            return "dport 25" in named and not await filter_warning(host)

        await until(is_named, "the deny between containers is named")
        table = (await host.run("nft", "list", "table", "inet", "firewalld")).stdout
        assert "weft" not in table
        for address in (*allowed, outside.address):
            assert (await client.ping(address, count=1, wait_s=10.0)).ok, f"{address}\n{table}"
        for address in denied:
            assert not (await client.ping(address, count=1, wait_s=0.4)).ok, f"{address}\n{table}"
        for command in ("status", "doctor"):
            shown = await host.weft_command(command, "--http-addr", host.http_socket, check=False)
            named = [each for each in shown.splitlines() if "inet firewalld" in each]
            assert named, shown
            assert all("dport 25" in each for each in named), shown
        assert "--add-port=6783/tcp" in shown
        await firewalld.command(host, "--panic-on")
        await anyio.sleep(1.0)  # A node reacts to a new chain within 0.1 s.
        assert "weft" not in (await host.run("nft", "list", "ruleset", "inet")).stdout


async def check_closed_ports(firewalld: Firewalld) -> None:
    """Close the ports by the zone of the uplink and of the peer, and follow each remedy.

    ``firewall-cmd`` must be on the PATH.
    """
    async with Lab(2, containers=0) as lab:
        host, peer = lab.hosts
        await firewalld.start(host)
        await firewalld.command(host, "--remove-port=6783/tcp")
        await host.start_weft(peers=[])
        found = await until_check(host, "ports", "warn", "firewalld does not list them")
        await follow(host, found, "firewall-cmd --permanent --zone=public ")
        await until_check(host, "ports", "ok", "were not tested")
        await peer.start_weft(peers=[host.address])
        await until_check(host, "ports", "ok", "TCP 6783 is open to h2")
        changes = {"work": "--change-interface=eth0", "dmz": f"--add-source={peer.address}"}
        for zone, change in changes.items():
            await firewalld.command(host, f"--zone={zone}", change)
            assert not dials(peer, host)
            found = await until_check(host, "ports", "warn", "TCP 6783 is closed to h2")
            await follow(host, found, f"firewall-cmd --permanent --zone={zone} ")
            assert dials(peer, host)
