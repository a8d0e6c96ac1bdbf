"""The check that booted hosts forward a stream by their flow caches."""

from __future__ import annotations

from tests.cached_stream import CLIENT, SERVER, cached_packets
from tests.systemd.machine import Machine
from tests.waiting import until_sync

#: A bare host has only the package's interpreter.
_PYTHON = "/usr/lib/weftnet/bin/python"


def check_cached(client: tuple[Machine, str], server: tuple[Machine, str], address: str) -> None:
    """Stream between two network namespaces, given by host and path, until both hosts cache it."""

    def counts() -> list[int]:
        return [cached_packets(host.run("weft", "status", "--json")) for host, _ in ends]

    def is_cached() -> bool:
        for (host, path), argv in zip(ends, (SERVER, (*CLIENT, address)), strict=True):
            host.ask("nsenter", f"--net={path}", _PYTHON, *argv[1:])
        return all(now > then for now, then in zip(counts(), before, strict=True))

    ends = (server, client)
    before = counts()
    until_sync(is_cached, "a cached stream")
