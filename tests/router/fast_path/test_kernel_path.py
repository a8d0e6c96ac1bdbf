"""Tests of which paths VXLAN may use, on kernels that can and cannot bind its source address."""

from __future__ import annotations

import os
import select
import socket

import msgspec
import pytest

from tests.host.netns_host import sh
from tests.native.namespace import in_new_netns
from tests.router.fakes import new_table
from tests.router.fast_path.node import CLEAR
from weftnet.capture.tap import open_tap
from weftnet.linux.xfrm import Direction
from weftnet.native.datapath import Datapath
from weftnet.router.fast_path.esp import EspManager
from weftnet.router.fast_path.kernel import KernelPath

TRUSTED = msgspec.structs.replace(CLEAR, trusted=("192.0.2.0/24",))


@pytest.mark.parametrize(
    ("binds", "connection", "source", "refusal"),
    [
        (True, TRUSTED, "192.0.2.8", ""),
        (True, CLEAR, "192.0.2.77", "this host has lost the connection's address"),
        (False, CLEAR, "192.0.2.9", ""),
        (False, CLEAR, "192.0.2.8", "VXLAN may leave from another address"),
        (False, TRUSTED, "192.0.2.9", "VXLAN may leave from another address"),
    ],
)
@in_new_netns
def test_paths(binds, connection, source, refusal) -> None:
    sh("ip link add eth0 up type veth; ip address add 192.0.2.9/24 dev eth0")
    sh("ip address add 192.0.2.8/24 dev eth0")
    datapath, port = Datapath(), open_tap("port0")
    kernel = KernelPath.open(new_table(datapath), EspManager(6784), "port0", 1438)
    kernel.maps.binds = binds
    found = kernel.route_refusal(
        Direction(source, "192.0.2.1"), trusted=bool(connection.trusted), esp=bool(connection.key)
    )
    kernel.close()
    port.close()
    assert found.startswith(refusal)
    assert bool(found) == bool(refusal)


@in_new_netns
def test_a_frame_waits_for_a_router_that_does_not_forward_yet() -> None:
    """In a handover the new programs replace the old ones before the new router reads."""
    sh("ip link set lo up")
    datapath, port = Datapath(), open_tap("port0")
    kernel = KernelPath.open(new_table(datapath), EspManager(6784), "port0", 1438)
    frame = bytes.fromhex("020000000001 020000000002 88b5") + b"early".ljust(46)
    with socket.socket(type=socket.SOCK_DGRAM) as sender:
        sender.sendto(bytes.fromhex("08000000 00100200") + frame, ("127.0.0.1", 6784))
    has_come = select.select([kernel.upcall_fd], [], [], 5.0)[0]
    upcall = os.read(kernel.upcall_fd, 2048) if has_come else b""
    kernel.close()
    port.close()
    assert upcall.endswith(frame)
