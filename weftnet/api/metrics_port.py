"""The sockets of ``--metrics-addr``. In a pod, a port that is taken must not end the network."""

from __future__ import annotations

import contextlib
import logging
import socket
from collections.abc import Iterator
from typing import Final

import anyio

from weftnet.api.http_addr import AddressInUseError, TcpAddr, listen_all, parse_http_addrs
from weftnet.base.errors import ConfigError
from weftnet.base.timer_scale import scaled
from weftnet.contract.warnings import NodeWarning, WarningCode
from weftnet.options.node import ControlOptions

OPTION: Final = "--metrics-addr"
_RETRY_S: Final = scaled(5.0)

log = logging.getLogger(__name__)


class MetricsPorts:
    """The addresses for metrics: ``sockets`` listen on the free ones, ``taken`` are the others.

    In a pod, an address is left out if ``--status-addr``, which serves metrics too, has its port.

    Raises:
        ConfigError: an address is malformed, not one of this host, or taken outside of a pod.
    """

    def __init__(self, options: ControlOptions, held: contextlib.ExitStack) -> None:
        self._held = held
        self.sockets: list[socket.socket] = []
        self.taken: list[str] = []
        status = parse_http_addrs(options.status_addr)
        ours = {each.port for each in status if isinstance(each, TcpAddr)}
        for address in parse_http_addrs(options.metrics_addr, OPTION):
            try:
                self.sockets += listen_all(str(address), held, OPTION, anywhere=True)
            except AddressInUseError:
                if not options.kubernetes:
                    raise
                if isinstance(address, TcpAddr) and address.port not in ours:
                    self.taken.append(str(address))
        for warning in self.warnings():
            log.warning(warning.line)

    async def wait_free(self) -> list[socket.socket]:
        """Wait until a taken address is free; return the sockets that listen on it."""
        while True:
            await anyio.sleep(_RETRY_S)
            for address in self.taken:
                with contextlib.suppress(ConfigError), contextlib.ExitStack() as attempt:
                    sockets = listen_all(address, attempt, OPTION, anywhere=True)
                    self._held.enter_context(attempt.pop_all())
                    self.taken = [each for each in self.taken if each != address]
                    return sockets

    def warnings(self) -> Iterator[NodeWarning]:
        """Yield a warning for each address that is taken."""
        for address in self.taken:
            yield NodeWarning(
                WarningCode.METRICS_PORT_TAKEN,
                f"metrics are not served on {address}, since another program listens there",
                "stop it, or set WEAVE_METRICS_ADDR to another address or to off",
                address,
            )
