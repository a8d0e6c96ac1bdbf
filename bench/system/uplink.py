"""A count of the BPF programs on a host's uplink, taken from the kernel rather than the node."""

from __future__ import annotations

from pathlib import Path

import msgspec

from weftnet.lab.host import Host


async def programs(host: Host, tcx_tool: Path) -> dict[str, int]:
    """Return the number of programs by direction, whether attached by tcx or as filters.

    Raises:
        WeftError: a tool failed.
    """
    listed = await host.run(str(tcx_tool), host.uplink)
    found = msgspec.json.decode(listed.stdout, type=dict[str, int])
    for direction in found:
        filters = await host.run("tc", "filter", "show", "dev", host.uplink, direction)
        lines = filters.stdout.splitlines()
        found[direction] += sum(" bpf " in line and " handle " in line for line in lines)
    return found
