"""Functions that inject and remove faults of a host's firewall and routes, and of the underlay.

If the doctor's remedy is a command, the test runs it while the firewall or the VPN is still in
place. In that case, the code after ``yield`` removes nothing from the faulty host, so that the test
proves that the remedy works. A ban is lifted only after traffic flows again, since the doctor warns
as long as the host cannot dial its peer.
"""

from __future__ import annotations

import socket
from contextlib import asynccontextmanager

from tests.faults import doctor
from tests.faults.scene import PORT, FaultableLabHost, Scene, Staged
from tests.waiting import until

#: Frames take TCP after 10 s without UDP, also after a restart; the rest is for a busy machine.
_TCP_FALLBACK_S = 20.0

# --- the host's firewall -------------------------------------------------------------------------


async def _close(site: FaultableLabHost, hook: str) -> None:
    """Allow only SSH and what is established, and everything between the host and containers."""
    device = {"input": "iifname", "output": "oifname"}[hook]
    await site.sh(
        f"""nft 'table inet mine {{ chain {hook} {{
            type filter hook {hook} priority 0; policy drop
            ct state established,related accept
            {device} {{ lo, weave }} accept
            tcp dport 22 accept
        }}; }}'"""
    )


def _connects(source: FaultableLabHost, target: FaultableLabHost) -> bool:
    with source.host.call(socket.socket) as client:
        client.settimeout(1)
        return client.connect_ex((target.host.address, PORT)) == 0


async def closed_ports(hook: str, scene: Scene) -> Staged:
    """Close the ports in one direction. The hosts can still connect in the other."""
    ends = (scene.healthy, scene.faulty)[:: 1 if hook == "input" else -1]
    await _close(scene.faulty, hook)
    assert not _connects(*ends)
    yield
    assert _connects(*ends)


async def closed_ports_on_both_hosts(scene: Scene) -> Staged:
    for site in (scene.faulty, scene.healthy):
        await _close(site, "input")
    yield
    await scene.traffic.until_flowing()
    await scene.healthy.sh("nft delete table inet mine")


async def ban_in_a_set(scene: Scene) -> Staged:
    """Ban the other host as CrowdSec does."""
    await scene.faulty.sh(
        f"""nft 'table ip bans {{
            set banned {{ type ipv4_addr; elements = {{ {scene.healthy.host.address} }}; }}
            chain input {{ type filter hook input priority -10; ip saddr @banned drop; }}
        }}'"""
    )
    yield
    await scene.traffic.until_flowing()
    await scene.faulty.sh("nft flush set ip bans banned")


async def ban_by_a_rule(scene: Scene) -> Staged:
    """Ban the other host from all ports as fail2ban does."""
    await scene.faulty.sh(
        "iptables -N f2b-recidive && iptables -I INPUT -j f2b-recidive && "
        f"iptables -I f2b-recidive -s {scene.healthy.host.address} -j REJECT"
    )
    yield
    await scene.traffic.until_flowing()
    await scene.faulty.sh("iptables -F f2b-recidive")


async def flushed_ruleset(scene: Scene) -> Staged:
    """Flush all rules, as a restart of nftables.service does."""
    site = scene.faulty

    async def rules() -> list[str]:
        listing = await site.sh("nft --stateless --terse list ruleset")
        return sorted(listing.stdout.splitlines())

    before = await rules()
    await site.sh("nft flush ruleset")

    async def is_restored() -> bool:
        return await rules() == before

    await until(is_restored, "the node has restored its rules")
    yield


async def notrack(scene: Scene) -> Staged:
    """Exempt all arriving packets from conntrack, as some guides to tuning advise."""
    await scene.faulty.sh("iptables -t raw -A PREROUTING -j NOTRACK")
    yield
    await scene.faulty.sh("iptables -t raw -D PREROUTING -j NOTRACK")


async def nat_rule(rule: str, scene: Scene) -> Staged:
    await scene.faulty.sh(f"iptables -t nat -A {rule}")
    yield
    await scene.faulty.sh(f"iptables -t nat -D {rule}")


# --- the host's routes ---------------------------------------------------------------------------


def _start_vpn(site: FaultableLabHost) -> None:
    site.host.ip("tuntap add tun0 mode tun", "link set tun0 up")


async def vpn_routes(destinations: str, scene: Scene) -> Staged:
    _start_vpn(scene.faulty)
    scene.faulty.host.ip(*(f"route add {each} dev tun0" for each in destinations.split()))
    yield
    scene.faulty.host.ip("route flush dev tun0")


async def vpn_route_to_peer(scene: Scene) -> Staged:
    async with asynccontextmanager(vpn_routes)(f"{scene.healthy.host.address}/32", scene):
        yield
    await scene.traffic.until_flowing()


async def vpn_rule_for_containers(scene: Scene) -> Staged:
    """Send everything but the LAN to a VPN's own table, as for an exit node of Tailscale."""
    _start_vpn(scene.faulty)
    scene.faulty.host.ip(
        "route add default dev tun0 table 52",
        "route add throw 10.99.0.0/24 table 52",
        "rule add pref 5270 lookup 52",
    )
    yield


async def vpn_rule_for_peer(scene: Scene) -> Staged:
    """Accept a VPN's route to a part of the host's own LAN, as from a subnet router."""
    _start_vpn(scene.faulty)
    scene.faulty.host.ip("route add 10.99.0.0/25 dev tun0 table 52", "rule add pref 5270 lookup 52")
    yield
    await scene.traffic.until_flowing()


# --- the underlay --------------------------------------------------------------------------------


async def blocked_udp(scene: Scene) -> Staged:
    """Drop UDP between the hosts, as a security group does that has only the TCP port."""
    hosts = f"{{ {scene.faulty.host.address}, {scene.healthy.host.address} }}"
    rule = f"ip saddr {hosts} ip daddr {hosts} ip protocol udp drop"
    chain = f"chain c {{ type filter hook forward priority 0; {rule}; }}"
    scene.reconnect_s = _TCP_FALLBACK_S
    async with scene.outage():
        await scene.lab.switch.run("nft", f"table bridge cloud {{ {chain}; }}")
    yield
    await scene.lab.switch.run("nft", "delete table bridge cloud")


async def lossy_link(scene: Scene) -> Staged:
    """Drop 40 % of the datagrams in one direction. The doctor's first run must blame the link."""
    rule = f"ip saddr {scene.faulty.host.address} ip protocol udp numgen random mod 10 < 4 drop"
    chain = f"chain c {{ type filter hook forward priority 0; {rule}; }}"
    await scene.lab.switch.run("nft", f"table bridge line {{ {chain}; }}")
    assert [each["Code"] for each in await doctor.examine(scene.faulty)] == ["link-lossy"]
    yield
    await scene.lab.switch.run("nft", "delete table bridge line")


async def mtu_black_hole(scene: Scene) -> Staged:
    """Drop packets above 1400 bytes between the hosts, without ICMP."""
    for site in (scene.faulty, scene.healthy):
        await site.host.set_underlay_offloads(on=False)
    scene.lab.set_switch_mtu(1400)
    yield
    scene.lab.set_switch_mtu(1500)


async def found_mtu_black_hole(scene: Scene) -> Staged:
    """Keep the black hole until large packets pass again, since their senders know the path MTU."""
    async with asynccontextmanager(mtu_black_hole)(scene):
        one, other = scene.faulty.container, scene.healthy.container

        async def passes() -> bool:
            return (await one.ping(other, count=1, size=one.mtu(one.interface) - 28)).ok

        assert not await passes()
        await until(passes, "large packets pass")
        yield
