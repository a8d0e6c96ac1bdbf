"""Checks that whole nodes must pass with every version of nft."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import pytest

from tests.netns.support import has_interface
from tests.waiting import until
from weftnet.contract.warnings import WarningCode, from_report
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab
from weftnet.lab.process import CommandError

OPTIONS = ("--ipalloc-range", "10.77.0.0/16", "--ipalloc-range6", "fd00:77::/56", "--port-security")
Change = Callable[[Host], Awaitable[object]]


async def filter_warning(host: Host) -> str:
    """Return the node's warning about its packet filter, or ""."""
    found = from_report(await host.report())
    return " ".join(str(each) for each in found if each.code == WarningCode.PACKET_FILTER_FAILED)


async def check_serves(lab: Lab, host: Host) -> None:
    """Check that a node attaches containers, which reach the host and each other."""
    one, other = lab.new_guest(host, "one"), lab.new_guest(host, "other")
    await one.attach()
    for address in (*await other.attach(), *await host.expose()):
        assert (await one.ping(address, count=1, wait_s=5.0)).ok, address
    assert "Traceback" not in host.weft.stderr()


async def check_fails_closed(break_nft: Change, repair_nft: Change) -> str:
    """Make nft crash under a running node and under a starting one; return the warning."""
    async with Lab(1) as lab:
        (host,) = lab.hosts
        await host.start_weft(*OPTIONS, peers=[], attach=False)
        await lab.new_guest(host, "early").attach()
        await break_nft(host)
        guest = lab.new_guest(host, "refused")
        for is_restarted in (False, True):
            if is_restarted:
                assert await host.stop_weft() == 0
                await host.start_weft(*OPTIONS, peers=[], attach=False)
            for command in (guest.attach, host.expose):
                with pytest.raises(CommandError, match="SIGSEGV"):
                    await command()
            assert not has_interface(guest, "ethwe")
            assert not (await host.run("ip", "-4", "addr", "show", "weave")).stdout
            warning = await filter_warning(host)
            assert "SIGSEGV" in warning
            assert "IPTABLES_BACKEND=none" in warning

        async def has_recovered() -> bool:
            return not await filter_warning(host)

        await repair_nft(host)
        await until(has_recovered, "the warning is gone")
        await check_serves(lab, host)
        found = await host.audit()
        assert (found["Leaks"], found["Unattached"]) == ([], [])
        return warning
