"""Tests that the remedy for a DNS address that cannot be bound matches the kernel's error."""

from __future__ import annotations

import errno
import os

import pytest

from weftnet.nameserver.listeners import explain


@pytest.mark.parametrize(
    ("code", "remedy"),
    [
        (errno.EADDRINUSE, "stop the other DNS server"),
        (errno.EACCES, "CAP_NET_BIND_SERVICE"),
        (errno.EADDRNOTAVAIL, "an address that this host has"),
        (errno.EMFILE, "LimitNOFILE="),
        (errno.ENFILE, "fs.file-max"),
        (errno.ENOBUFS, "--no-dns"),
    ],
)
def test_the_remedy_follows_the_error(code: int, remedy: str) -> None:
    text = str(explain(("10.32.0.1", 53), OSError(code, os.strerror(code))))
    assert text.startswith(f"cannot listen for DNS on 10.32.0.1:53: {os.strerror(code).lower()}; ")
    assert remedy in text
    assert ("other DNS server" in text) == (code == errno.EADDRINUSE)
