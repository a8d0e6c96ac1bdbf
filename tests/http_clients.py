"""HTTP transports to a node's unix socket.

httpx loads all CA certificates for each new transport unless ``verify`` is off. That costs more
than the request, and tests poll with a new client each time. No TLS is spoken here.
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
