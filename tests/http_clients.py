"""HTTP transports that connect to a node's Unix socket.

They turn ``verify`` off, because no TLS is used. Otherwise httpx would load all CA certificates for
each new transport. That takes longer than the request, and tests create a new client for each poll.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import httpx


def unix_transport(socket: Path | str) -> httpx.HTTPTransport:
    """Make a transport for blocking clients."""
    return httpx.HTTPTransport(uds=str(socket), verify=False)


def async_unix_transport(socket: Path | str, **options: Any) -> httpx.AsyncHTTPTransport:
    """Make a transport for async clients."""
    return httpx.AsyncHTTPTransport(uds=str(socket), verify=False, **options)
