"""Tests of the oldest and the newest supported nft, and of the image's nft next to each of them.

Debian has no suite with 1.0.2. The oldest version is therefore Debian 11's 0.9.8, which has the
same limits that matter here, unless WEFT_OLDEST_NFT names a directory with another ``nft``. The
newest version is that of Debian unstable; delete build/versions to update it.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.netns.host.nft_checks import OPTIONS, check_fails_closed, check_serves, filter_warning
from tests.netns.support import netns
from tests.tree import ROOT
from tests.versions.nft_programs import of_debian, of_image
from weftnet.lab.lab import Lab

pytestmark = [*netns(1200), pytest.mark.xdist_group("nft")]

#: The tests that give nft the rules of every option and policy feature, or read its listings.
SUITES = (
    "tests/host/firewall",
    "tests/netns/host/test_third_party_state.py::test_odd_names_rules_and_routes_do_no_harm",
    "tests/policy/domains/test_ipv6.py",
    "tests/policy/test_enforcer.py",
    "tests/policy/test_ethernet.py",
    "tests/policy/test_ipv6.py",
    "tests/policy/test_kernel.py",
    "tests/policy/test_revocation.py",
    "tests/policy/watch/test_denials.py",
)
#: These tests load this machine's libnftables, which the sets of the newest nft may crash.
WITH_LIBRARY = "a_refusal_does_not_keep_other_chains_closed or configured_by_firewall_cmd"
#: This test saves a table with the flag "owner", which the stand-in for 1.0.2 cannot list.
WITH_OWNER = "saved_rules_load_while_the_guard_exists"
FIREWALL = """
table inet admin {
    set plain { type ipv4_addr; elements = { 198.51.100.1 }; }
    set pairs { type ipv4_addr . inet_service; flags interval; elements = { 198.51.100.0/24 . 5 }; }
    set typed { typeof vlan id; elements = { 5 }; }
    map verdicts { type ifname : verdict; elements = { "other" : drop }; }
    chain early {
        type filter hook prerouting priority 0
        meta nfproto ipv6 fib saddr . iif oif missing drop
    }
    chain transit {
        type filter hook forward priority 0; policy drop
        ip saddr @plain drop
        ip saddr . tcp dport @pairs drop
        iifname vmap @verdicts
    }
}
"""
#: What the image's nft has no words for.
NOVELTIES = """
table inet admin {
    set seen { type ipv4_addr; flags dynamic; last; elements = { 198.51.100.1 }; }
    set raw { typeof ip saddr . @th,32,32; elements = { 198.51.100.1 . 5, 198.51.100.2 . 6 }; }
    set tunnelled { typeof vxlan ip saddr; elements = { 198.51.100.1 }; }
    map queues { typeof ip saddr : queue; elements = { 198.51.100.1 : 1 }; }
    chain transit { update @seen { ip saddr } last; }
}
"""
#: Not every kernel takes these rules.
NOVEL_RULES = ("meta mark set meta mark or ct mark", "udp dport 4789 vxlan ip saddr @tunnelled")


def end_of_range(end: str) -> Path:
    if end == "newest":
        return of_debian("sid")
    return Path(os.environ.get("WEFT_OLDEST_NFT") or of_debian("bullseye"))


@pytest.fixture(scope="module")
def image_nft(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    home = tmp_path_factory.mktemp("image")
    yield of_image(home)
    shutil.rmtree(home)


@pytest.fixture
def use(monkeypatch: pytest.MonkeyPatch):
    """Return a function that makes nodes and tests run the nft of a directory."""
    return lambda directory: monkeypatch.setenv("PATH", str(directory), prepend=os.pathsep)


@pytest.mark.parametrize("end", ["oldest", "image", "newest"])
def test_packet_filter_and_policy(end, use, request):
    use(request.getfixturevalue("image_nft") if end == "image" else end_of_range(end))
    argv = [sys.executable, "-m", "pytest", "-q", "--tb=short", "-p", "no:cacheprovider", *SUITES]
    if end == "newest":
        argv += ["-k", f"not ({WITH_LIBRARY})"]
    elif end == "oldest" and "WEFT_OLDEST_NFT" not in os.environ:
        argv += ["-k", f"not {WITH_OWNER}"]
    subprocess.run(argv, cwd=ROOT, check=True)


@pytest.mark.parametrize("end", ["oldest", "newest"])
async def test_image_and_host_read_each_others_rules(end, image_nft, use):
    hosts_nft = str(end_of_range(end) / "nft")
    use(image_nft)
    async with Lab(1) as lab:
        (host,) = lab.hosts
        await host.run(hosts_nft, FIREWALL)
        if end == "newest":
            await host.run(hosts_nft, NOVELTIES)
            for rule in NOVEL_RULES:
                await host.run(hosts_nft, f"add rule inet admin transit {rule}", check=False)
        await host.start_weft(*OPTIONS, peers=[], attach=False)
        doctor = await host.weft_command("doctor", "--http-addr", host.http_socket, check=False)
        assert "inet admin early" in doctor  # the reverse path filter
        await host.expose()
        await check_serves(lab, host)
        assert not await filter_warning(host)
        await host.run(hosts_nft, "add element inet admin plain { 198.51.100.2 }")
        listed = (await host.run(hosts_nft, "list ruleset")).stdout
        assert all(text in listed for text in ("weft weave in", "own-addresses6", "198.51.100.2"))


async def test_a_node_fails_closed_if_a_newer_set_crashes_the_hosts_nft(use):
    newest = str(end_of_range("newest") / "nft")
    use(end_of_range("oldest"))
    warning = await check_fails_closed(
        lambda host: host.run(newest, "table inet admin { set plain { type ipv4_addr; }; }"),
        lambda host: host.run(newest, "delete table inet admin"),
    )
    assert "nft 1.1.2 or newer" in warning
    assert "upgrade nftables" in warning


async def test_doctor_names_an_nft_below_the_range(use):
    use(of_debian("bullseye"))
    async with Lab(1) as lab:
        assert "nft 0.9.8 is too old" in await lab.hosts[0].weft_command("doctor", check=False)
