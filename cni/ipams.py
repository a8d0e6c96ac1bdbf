"""The IPAMs that a configuration can name besides Weave's own, and the choice among all of them.

Source of truth: docs/protocol/cni.md#other-ipam-plugins, #host-local.
"""

from __future__ import annotations

import logging
from ipaddress import IPv4Interface, IPv4Network
from typing import Final

import anyio
import anyio.abc

from weftnet.base.errors import ClaimConflictError, CniError, NotHeldError, WeftError
from weftnet.base.log import kv
from weftnet.cni.codes import Code
from weftnet.cni.config import BUILT_IN_IPAM
from weftnet.cni.delegate import DelegatedIpam
from weftnet.cni.plugin import Call, Plugin
from weftnet.cni.result import Result
from weftnet.host.files import HostFiles
from weftnet.ipam.addresses import Addresses
from weftnet.ipam.mapping import AddressMapping

log = logging.getLogger(__name__)

#: Types that mean our own host-local; the first is the reference plugin's, which it replaces.
HOST_LOCAL_TYPES: Final = ("host-local", "weft-host-local")
#: The type that queries a DHCP server through the container's interface, which must exist before.
NEEDS_INTERFACE: Final = "dhcp"
_UNDO_TIMEOUT_S: Final = 10
_EVERYWHERE: Final = IPv4Network("0.0.0.0/0")


class Ipams:
    """All IPAMs of a node. Without allocation ``weave`` is None."""

    def __init__(self, weave: Plugin | None, local: Plugin, files: HostFiles) -> None:
        self._files = files
        self._weave = weave
        self._local = local

    def of_type(self, ipam_type: str) -> Plugin:
        """Return the IPAM that ``ipam.type`` names.

        Raises:
            CniError: code 11, the type is Weave's own IPAM, and allocation is switched off.
        """
        if ipam_type in BUILT_IN_IPAM:
            if self._weave is None:
                raise no_allocation()
            return self._weave
        if ipam_type in HOST_LOCAL_TYPES:
            return self._local
        return DelegatedIpam(ipam_type, self._files)


def no_allocation() -> CniError:
    """Return the error for a request to Weave's own IPAM on a node that allocates no addresses."""
    return CniError(Code.TRY_AGAIN, "this node allocates no addresses", "name another ipam.type")


class AddressClaims:
    """The claims that one ADD makes for ``ident`` on addresses from another IPAM.

    An IPAM such as host-local knows nothing of the node's allocator. If it allocates from the
    node's own range, both could allocate one address to two containers, on this host or on another.
    So such an address is claimed. One that is in use is returned to its IPAM, which is asked for
    another one until it offers the same one for the second time. A claim does not wait for
    unreachable peers, since such an IPAM works without them, too.

    ``addresses`` is None on a node without an allocator, where nothing needs to be claimed.
    """

    def __init__(self, addresses: Addresses | None, ident: str) -> None:
        self._addresses = addresses
        self._ident = ident
        #: Claimed addresses that the ident did not hold before.
        self.made: list[IPv4Interface] = []

    async def obtain(self, call: Call, ipam: Plugin) -> Result:
        """Run the IPAM's ADD and claim the addresses that it returns.

        Raises:
            ClaimConflictError: every address that the IPAM offers is in use.
            CniError, WeftError: the IPAM returns no address, or the claim cannot be recorded. After
                any error the addresses are released.
        """
        refused: set[IPv4Interface] = set()
        while True:
            given = await ipam.add(call)
            wanted: IPv4Interface | None = None
            try:
                for wanted in self._in_range(given):
                    await self._claim(wanted)
                return given
            except ClaimConflictError:
                await self.release(call, ipam)
                if wanted is None or wanted in refused:
                    raise
                refused.add(wanted)
            except BaseException:
                await self.release(call, ipam)
                raise

    def _in_range(self, given: Result) -> list[IPv4Interface]:
        if self._addresses is None:
            return []
        mapping = AddressMapping.of(self._addresses)
        found = (mapping.number(ip.address) for ip in given.ips)
        return [one for one in found if one is not None and one.ip in mapping.universe]

    async def _claim(self, address: IPv4Interface) -> None:
        if self._addresses is None:
            return
        held = await self._addresses.lookup(self._ident, _EVERYWHERE)
        await self._addresses.claim(self._ident, address, no_error_on_unknown=True)
        if address.ip not in {each.ip for each in held}:
            self.made.append(address)

    async def release(self, call: Call, ipam: Plugin) -> None:
        """Undo the claims and the IPAM's ADD; log failures instead of raising them."""
        with anyio.move_on_after(_UNDO_TIMEOUT_S, shield=True):
            try:
                while self.made and self._addresses is not None:
                    await _free(self._addresses, self._ident, self.made.pop())
                await ipam.delete(call)
            except (WeftError, OSError) as err:
                log.error("cannot release address", extra=kv(container=call.container_id, err=err))


async def _free(addresses: Addresses, ident: str, address: IPv4Interface) -> None:
    try:
        await addresses.free(ident, address.ip)
    except NotHeldError:
        return
