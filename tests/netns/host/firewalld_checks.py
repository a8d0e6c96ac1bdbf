"""Checks that a whole node must pass with every version of firewalld."""

from __future__ import annotations

import re
import shlex
import socket
from concurrent.futures import ThreadPoolExecutor

import anyio

from tests.netns.firewalld import Firewalld
from tests.netns.host.nft_checks import filter_warning
from tests.waiting import until
from weftnet.base.ip import Family
from weftnet.doctor.check import OK, Check
from weftnet.doctor.ports import NodePorts, Peer, examine_ports
from weftnet.lab.lab import Lab
from weftnet.lab.namespaces import Namespace
from weftnet.lab.syscalls import CLONE_NEWNET, setns


async def check_denies_hold(firewalld: Firewalld) -> str:
    """Deny two addresses by a policy, while all else works; return firewalld's table."""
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
        await firewalld.command(host, "--runtime-to-permanent")
        rules = "".join(
            f'<rule family="ipv{Family.of(one).version}">'
            f'<destination address="{one}"/><drop/></rule>'
            for one in denied
        )
        zones = '<ingress-zone name="ANY"/><egress-zone name="ANY"/>'
        (host.run_path / "own.xml").write_text(f'<policy target="CONTINUE">{zones}{rules}</policy>')
        policy = f"--new-policy-from-file=/run/{host.name}/own.xml"
        await firewalld.command(host, "--permanent", policy)
        await firewalld.command(host, "--reload")

        async def is_named() -> bool:
            named = str((await host.report())["WarningDetails"])
            is_all = all(f"daddr {each} drop" in named for each in denied)
            return is_all and not await filter_warning(host)

        await until(is_named, "the denies are named")
        table = (await host.run("nft", "list", "table", "inet", "firewalld")).stdout
        for address in (*allowed, outside.address):
            assert (await client.ping(address, count=1, wait_s=10.0)).ok, f"{address}\n{table}"
        for address in denied:
            assert not (await client.ping(address, count=1, wait_s=0.4)).ok, f"{address}\n{table}"
        for command in ("status", "doctor"):
            shown = await host.weft_command(command, "--http-addr", host.http_socket, check=False)
            assert all(f"daddr {each} drop" in shown for each in denied)
        return table


def commands(check: Check) -> list[str]:
    """Return the commands of a remedy."""
    return re.findall(r"(?:run|with) '([^']+)'", check.remedy)


def closed_ports(host: Namespace, ports: NodePorts) -> list[Check]:
    """Return the faults that the check of the ports finds on a host."""
    with ThreadPoolExecutor(1, initializer=setns, initargs=(host.net_fd, CLONE_NEWNET)) as pool:
        found = pool.submit(anyio.run, examine_ports, ports).result()
    return [each for each in found if each.state != OK]


async def check_closed_ports(firewalld: Firewalld) -> None:
    """Close the ports by the uplink's zone and by a rich rule, and follow each remedy."""
    async with Lab(2, containers=0) as lab:
        host, outside = lab.hosts
        ports = NodePorts(6783, (Peer("outside", (outside.address,)),))
        await firewalld.start(host)

        def connects() -> bool:
            with outside.call(socket.socket) as client:
                client.settimeout(0.3)
                return client.connect_ex((host.address, 6783)) == 0

        assert closed_ports(host.namespace, ports) == []
        deny = f"rule family=ipv4 source address={outside.address} drop"
        with host.call(lambda: socket.create_server(("", 6783))):
            for change in ("--change-interface=eth0", f"--add-rich-rule={deny}"):
                await firewalld.command(host, "--zone=work", change)
                (found,) = closed_ports(host.namespace, ports)
                assert "inbound TCP 6783, UDP 6783, UDP 6784" in found.detail
                assert not connects()
                for tool, *words in map(shlex.split, commands(found)[0].split(" && ")):
                    assert (tool, "--zone=work" in words) == ("firewall-cmd", True)
                    await firewalld.command(host, *words)
                assert connects()
                assert closed_ports(host.namespace, ports) == []
