"""Translation of netavark's calls into CNI calls, and of their responses back.

``setup`` becomes an ADD of :class:`weftnet.cni.netavark.plugin.PodmanNet`, so it has the order,
time limit and undo of every CNI call. The stub itself turns ``teardown`` into a DEL of
``weave-net``, which can be stored while the node is down.

Source of truth: docs/protocol/cni.md#netavark.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import msgspec

from weftnet.base.errors import CniError
from weftnet.cni.codes import EXIT_FAILED, invalid
from weftnet.cni.config import decode_object
from weftnet.cni.dispatch import Dispatcher
from weftnet.cni.netavark.messages import DRIVER, create, parse_setup, status_block
from weftnet.cni.request import Request, Response
from weftnet.cni.result import decode
from weftnet.ipam.addresses import Addresses
from weftnet.ipam.mapping import AddressMapping

#: The key under which the configuration of an ADD has the input of ``setup``.
SETUP_KEY: Final = "netavark"
_CREATE: Final = "CREATE"
_VERSION: Final = "1.0.0"


class NetavarkFront:
    """Serves netavark's calls, and passes all others to ``dispatcher`` unchanged.

    ``addresses`` is None on a node that allocates none. ``pending`` is the directory of pending
    releases.
    """

    def __init__(
        self, dispatcher: Dispatcher, addresses: Addresses | None, bridge: str, pending: Path
    ) -> None:
        self._dispatcher = dispatcher
        self._addresses = addresses
        self._mapping = AddressMapping.of(addresses)
        self._bridge = bridge
        self._pending = pending

    async def handle(self, request: Request, netns_fd: int | None) -> Response:
        """Serve one call; an error becomes a response, too."""
        if request.personality != DRIVER:
            return await self._dispatcher.handle(request, netns_fd)
        try:
            if self._addresses is None:
                raise invalid(
                    "this node allocates no addresses", "add --ipalloc-range to its options"
                )
            if request.variables.get("CNI_COMMAND") == _CREATE:
                given = decode_object(request.config)
                return _response(0, create(given, self._mapping, self._bridge, str(self._pending)))
            add = _as_add(request, self._mapping)
            return _translated(await self._dispatcher.handle(add, netns_fd))
        except CniError as err:
            return _response(EXIT_FAILED, {"error": str(err)})

    async def overdue(self, request: Request) -> Response:
        """Wait until the call times out; return an error response that names the cause."""
        if request.personality != DRIVER:
            return await self._dispatcher.overdue(request)
        try:
            request = _as_add(request, self._mapping)
        except CniError:
            pass  # not a valid setup, so handle() responds at once
        return _translated(await self._dispatcher.overdue(request))


def _as_add(request: Request, mapping: AddressMapping) -> Request:
    """Return the ADD for a ``setup``. Raises CniError if its input is invalid."""
    given = decode_object(request.config)
    setup = parse_setup(given, mapping)
    variables = {
        "CNI_COMMAND": "ADD",
        "CNI_CONTAINERID": setup.container,
        "CNI_IFNAME": setup.ifname,
        "CNI_NETNS": request.variables.get("CNI_NETNS", ""),
        "CNI_ARGS": f"K8S_POD_NAME={setup.name}",  # as podman 4 names its containers
    }
    config = {
        "cniVersion": _VERSION,
        "name": setup.network.name,
        "mtu": setup.network.mtu,
        "timeout": setup.network.timeout_s,
        "runtimeConfig": {"mac": setup.mac, "aliases": setup.aliases},
        SETUP_KEY: given,
    }
    return Request(DRIVER, variables, msgspec.json.encode(config))


def _translated(response: Response) -> Response:
    shape = msgspec.json.decode(response.stdout)
    if response.status == 0:
        return _response(0, status_block(decode(shape, _VERSION)), response.stderr)
    text = ": ".join(filter(None, (shape["msg"], shape.get("details"))))
    return _response(response.status, {"error": text}, response.stderr)


def _response(status: int, shape: Mapping[str, Any], stderr: bytes = b"") -> Response:
    return Response(status, msgspec.json.encode(shape) + b"\n", stderr)
