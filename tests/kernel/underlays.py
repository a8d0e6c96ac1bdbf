"""Builders of underlays on which some kernels refuse UDP segmentation offload (GSO)."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

from weftnet.lab.host import Host

_ESP_KEY: Final = "0x" + "ab" * 20


@asynccontextmanager
async def no_checksum_offload(*hosts: Host) -> AsyncIterator[None]:
    """Let the kernel compute the checksums of everything that leaves the hosts."""
    for host in hosts:
        await host.run("ethtool", "-K", host.uplink, "tx", "off")
    try:
        yield
    finally:
        for host in hosts:
            await host.run("ethtool", "-K", host.uplink, "tx", "on")


@asynccontextmanager
async def vpn(one: Host, other: Host) -> AsyncIterator[None]:
    """Route what the two hosts send each other through a VPN, whose own packets go by eth0."""
    programs = []
    tool = str(Path(__file__).with_name("vpn.py"))
    try:
        for host, peer in ((one, other), (other, one)):
            ends = [f"192.0.2.{each.index}" for each in (host, peer)]
            host.ip("tuntap add dev vpn0 mode tun", f"addr add {ends[0]}/24 dev {host.uplink}")
            programs.append(host.spawn("/usr/bin/env", "python3", "-I", tool, "vpn0", *ends))
            host.ip("link set vpn0 mtu 1400 up", f"route add {peer.address}/32 dev vpn0")
        yield
        assert [program.returncode for program in programs] == [None, None]
    finally:
        for program in programs:
            program.close()
        for host in (one, other):
            host.ip("link del vpn0", f"addr del 192.0.2.{host.index}/24 dev {host.uplink}")


@asynccontextmanager
async def ipsec(one: Host, other: Host) -> AsyncIterator[None]:
    """Encrypt all that the two hosts send each other, in transport mode."""
    directions = [
        f"src {source.address} dst {target.address}"
        for source, target in ((one, other), (other, one))
    ]
    for host, (there, back) in ((one, directions), (other, reversed(directions))):
        host.ip(
            *(
                f"xfrm state add {ends} proto esp spi {100 + directions.index(ends)} mode transport"
                f" aead rfc4106(gcm(aes)) {_ESP_KEY} 128"
                for ends in directions
            ),
            f"xfrm policy add {there} dir out tmpl {there} proto esp mode transport",
            f"xfrm policy add {back} dir in tmpl {back} proto esp mode transport",
        )
    try:
        yield
    finally:
        for host in (one, other):
            host.ip("xfrm policy flush", "xfrm state flush")
