"""Functions that inject and remove faults of single containers, and their unusual settings."""

from __future__ import annotations

import re
from functools import partial

from tests.faults import doctor
from tests.faults.doctor import Finding
from tests.faults.scene import FaultableLabHost, Scene, Staged
from tests.waiting import until
from weftnet.lab.guest import Guest


async def _known_container(site: FaultableLabHost, other: FaultableLabHost, name: str) -> Guest:
    """Start a container on ``site``, and wait until the ``other`` host knows it."""
    guest = await site.new_container(name)
    await until(partial(other.resolve, name), f"{other.host.name} knows {name}")
    return guest


async def one_of_two_cut_off(scene: Scene) -> Staged:
    """Drop the frames of one of the other host's two containers. That host's doctor fails."""
    site = scene.healthy
    await _known_container(site, scene.faulty, "spared")
    mac = (await site.container.run("ip", "-br", "link", "show", "ethwe")).stdout.split()[2]
    chain = f"chain c {{ type filter hook forward priority 0; ether saddr {mac} drop; }}"
    await site.sh(f"nft 'table bridge ban {{ {chain}; }}'")
    yield
    finding = Finding("fail", "containers", "not even ARP passes .*from spared to c1 ")
    await doctor.until_named(site, finding, harms=True)
    await site.sh("nft delete table bridge ban")


async def wrong_neighbour_entry(scene: Scene) -> Staged:
    """Give one container a wrong MAC address for one of the other host's two containers."""
    await _known_container(scene.healthy, scene.faulty, "spared")
    entry = f"{scene.healthy.container.address} dev ethwe"
    scene.faulty.container.ip(f"neigh replace {entry} lladdr 02:00:00:00:00:01 nud permanent")
    yield
    scene.faulty.container.ip(f"neigh del {entry}")


async def stolen_address(scene: Scene) -> Staged:
    """Let a container take the address of another host's container, in addition to its own."""
    victim = await _known_container(scene.healthy, scene.faulty, "victim")
    thief = await scene.faulty.new_container("thief")
    thief.ip(f"addr add {victim.address}/16 dev ethwe")
    yield
    await thief.detach()
    await victim.detach()


_IGNORE_PINGS = "sysctl -qw net.ipv4.icmp_echo_ignore_all="
_FIREWALL = "nft 'table inet own {{ chain c {{ type filter hook {} priority 0; {}; }}; }}'"
_NO_FIREWALL = "nft delete table inet own"
_SPARE = "10.50.200.1/16 dev ethwe"
#: A container's settings: the command that makes each, the one that undoes it, and the words of
#: the warnings, split by ";", on the container's own host and on the other. "" means all is well.
_SETTINGS = (
    ("ip link set ethwe mtu 1200", "ip link set ethwe mtu $MTU", "MTU is 1200", "of full size"),
    (f"ip addr add {_SPARE}", f"ip addr del {_SPARE}", "10.50.200.1/16 was not given", ""),
    (
        f"ip addr del $OWN dev ethwe && ip addr add {_SPARE}",
        f"ip addr del {_SPARE} && ip addr add $OWN dev ethwe",
        "is missing.*10.50.200.1/16 was not given",
        "not even ARP",
    ),
    ("ip link set ethwe down", "ip link set ethwe up", "interface is down", "not even ARP"),
    (f"{_IGNORE_PINGS}1", f"{_IGNORE_PINGS}0", "but pings are lost", "but pings are lost"),
    (
        _FIREWALL.format("input", "policy drop"),
        _NO_FIREWALL,
        "IP packets are;queries from odd to",
        "IP packets are",
    ),
    (_FIREWALL.format("output", "icmp type echo-request drop"), _NO_FIREWALL, "", ""),
)


async def unusual_settings(scene: Scene) -> Staged:
    """Give a container one setting after the other. Neither host's doctor may ever fail."""
    sites = scene.faulty, scene.healthy
    odd = await _known_container(*sites, "odd")
    variables = f"MTU={odd.mtu(odd.interface)} OWN={odd.addresses()[0]}"
    for make, undo, *expected in _SETTINGS:
        await odd.run("sh", "-c", f"{variables}; {make}")
        for site, words in zip(sites, expected, strict=True):
            found = await doctor.examine(site)
            patterns = words.split(";") if words else []
            assert [each["State"] for each in found] == ["warn"] * len(patterns), (make, found)
            for pattern, detail in zip(patterns, (each["Detail"] for each in found), strict=True):
                assert re.search(pattern, detail), (make, detail)
                assert re.search(r"\bodd\b", detail), (make, detail)
        await odd.run("sh", "-c", f"{variables}; {undo}")
        await until(partial(_responds, odd, scene), "the container responds again")
    yield


async def _responds(guest: Guest, scene: Scene) -> bool:
    return (await scene.healthy.container.ping(guest, count=1)).ok
