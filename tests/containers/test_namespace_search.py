"""Tests of the search for a container's network namespace among the host's processes."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.containers.wires import RealBridge, interface, with_a_process
from tests.native.namespace import in_new_netns
from weftnet.base.errors import PlatformError
from weftnet.containers.interfaces import DesiredInterface
from weftnet.containers.namespace_search import Namespaces
from weftnet.host.files import HostFiles
from weftnet.linux.links import find_link
from weftnet.linux.rtnetlink import RouteSocket


@contextmanager
def directory_of_an_ended_process() -> Iterator[Path]:
    """Yield the directory in /proc of a process that ended after the directory was looked up."""
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        directory = os.open(f"/proc/{process.pid}", os.O_RDONLY)
    try:
        # The descriptor keeps the directory, so every lookup in it meets the kernel's ESRCH.
        path = Path(f"/proc/self/fd/{directory}")
        with pytest.raises(ProcessLookupError):
            (path / "ns").stat()
        yield path
    finally:
        os.close(directory)


@in_new_netns
def test_a_process_that_ends_during_the_search_is_skipped(tmp_path: Path) -> None:
    proc = tmp_path / "proc"
    proc.mkdir()
    files = HostFiles(str(tmp_path), str(proc))
    with (
        RealBridge.up() as bridge,
        with_a_process() as container,
        directory_of_an_ended_process() as ended,
        RouteSocket() as host,
    ):
        wanted = DesiredInterface("c1", (interface("10.32.0.2/12"),))
        end = find_link(host, bridge.attacher.attach(container, wanted).host_ifname)
        assert end is not None
        (proc / "7").symlink_to(ended)
        with pytest.raises(PlatformError, match="it has no path"):
            Namespaces(host, files).of(end)

        (proc / "8").symlink_to(Path(container.path).parents[1])
        with Namespaces(host, files).of(end) as found:
            assert found.ident == container.ident
