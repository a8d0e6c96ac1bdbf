"""Tests that a process can wait for a descriptor even when it cannot open another descriptor."""

from __future__ import annotations

import resource
import socket

import anyio
import pytest

from weftnet.base.readiness import wait_readable


@pytest.mark.anyio
async def test_a_wait_outlasts_a_shortage_of_descriptors():
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    reader, writer = socket.socketpair()
    with reader, writer:
        resource.setrlimit(resource.RLIMIT_NOFILE, (3, limits[1]))
        try:
            with anyio.move_on_after(0.01) as silent:
                await wait_readable(reader.fileno())
            writer.send(b"x")
            await wait_readable(reader.fileno())
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert silent.cancelled_caught
