"""Tests of encrypted frames that pass all stages in one call: none is lost or sent unencrypted."""

from __future__ import annotations

import os
import socket

import pytest

from bench.rig import PortPair
from tests.native.crypto.nodes import CIPHERS, FORWARDER, NAMES, NOW_S, Node, some_frames
from tests.native.world import only_socket
from weftnet.native import lib

pytestmark = pytest.mark.native


@pytest.mark.parametrize("cipher", CIPHERS)
def test_a_lone_frame_is_sealed_and_opened(cipher: int) -> None:
    ours, theirs = Node(0), Node(1)
    key = os.urandom(32)
    ours.set_key(key, cipher, outbound=True)
    theirs.set_key(key, cipher, outbound=False)
    (frame,) = some_frames(1, 300)
    with (
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as wire,
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as end,
    ):
        for one in (wire, end):
            one.bind(("127.0.0.1", 0))
            one.settimeout(5)
        ours.datapath.set_forwarder(FORWARDER, 1, NAMES[1], "127.0.0.1", wire.getsockname()[1])
        bridge = PortPair(*socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET))
        bridge.send([frame])
        fd = bridge.ours.fileno()
        got = lib.wn_workers_egress(
            ours.datapath.c, ours.batch.c, fd, lib.WN_PORT_TAP, only_socket(end), NOW_S, 1
        )
        assert got == lib.WN_WORKERS_DONE
        datagram = wire.recv(2000)
        assert datagram[:6] == NAMES[0]
        assert len(datagram) == 44 + len(frame)
        assert frame[14:34] not in datagram
        end.sendto(datagram, wire.getsockname())
        got = lib.wn_workers_ingress(
            theirs.datapath.c, theirs.batch.c, fd, 0, only_socket(wire), lib.WN_IPV4, NOW_S, 64
        )
        assert got == lib.WN_WORKERS_DONE
        bridge.theirs.settimeout(5)
        assert bridge.theirs.recv(2000)[10:] == frame
        bridge.ours.close()
        bridge.theirs.close()
