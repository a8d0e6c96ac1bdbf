"""This module compares a new pod's settings with those of the running node that it will replace.

Some settings must be the same on all nodes, so a rolling update cannot change them. Weave Net's
router serves the same report as ours, so the comparison also covers a migration.
"""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Final

import anyio
import httpcore2
import msgspec

from weftnet.api.http_addr import UnixAddr, parse_http_addrs
from weftnet.base.address_plan import FAMILIES, IPV4_ONLY, AddressPlan

_TIMEOUT_S: Final = 3.0
_AT_ONCE: Final = "'kubectl -n kube-system delete pods -l name=weave-net'"
#: Matches the versions of Weftnet before the preceding release, and no version of Weave Net 2.
_TOO_OLD: Final = re.compile(r"0\.[0-5]\.")


class _Connection(msgspec.Struct, rename="pascal"):
    state: str = ""


class _Router(msgspec.Struct, rename="pascal"):
    encryption: bool
    port: int
    connections: list[_Connection] | None = None


class _Ipam(msgspec.Struct):
    range: str = msgspec.field(name="Range")
    active_ips: int = msgspec.field(name="ActiveIPs", default=0)
    prefix: str = msgspec.field(name="Prefix6", default="")
    families: str = msgspec.field(name="IPFamilies", default="ipv4")

    def change(self, range_: str, plan: AddressPlan) -> str:
        """Return which setting would take the running pods' addresses from them; "" for none.

        An IPv6 prefix may be added. It may be removed if no pod gets an address from it. One family
        may be removed while the other stays, because running pods keep their addresses.
        """
        if range_ != self.range:
            return f"IPALLOC_RANGE is {range_ or 'empty'}, but pods have addresses of {self.range}"
        if self.families != "ipv4" and (prefix := str(plan.prefix or "empty")) != self.prefix:
            return f"IPALLOC_RANGE6 is {prefix}, but pods have addresses of {self.prefix}"
        if set(plan.families).isdisjoint(FAMILIES.get(self.families, plan.families)):
            return f"IP_FAMILIES leaves out {self.families}, the only family that pods have"
        return ""


class _Members(msgspec.Struct, rename="pascal"):
    locked: bool


class Report(msgspec.Struct, rename="pascal"):
    """The part of a router's ``GET /report`` that is compared."""

    version: str
    router: _Router
    ipam: _Ipam | None = msgspec.field(name="IPAM", default=None)
    members: _Members | None = None

    def release_problem(self) -> str:
        """Return why the router's release cannot hand over to this one; "" if it can."""
        if _TOO_OLD.match(self.version):
            return f"the running node has release {self.version}, which is too old to hand over"
        return ""

    def conflict(
        self, encrypts: bool, port: int, range_: str, plan: AddressPlan = IPV4_ONLY
    ) -> str:
        """Return why a node with these settings must not replace the router; "" if it may.

        ``encrypts`` is true if the new node has a password. A node locked to host keys needs none.
        """
        if problem := self.release_problem():
            return f"{problem}; update to 0.6.0 first, or replace all pods at once with {_AT_ONCE}"
        is_locked = self.members is not None and self.members.locked
        if self.router.encryption and not encrypts and not is_locked:
            return (
                "the running router encrypts, so this pod would connect to no other node; turn "
                f"encryption off on all nodes at once with {_AT_ONCE}"
            )
        has_peers = any(each.state == "established" for each in self.router.connections or ())
        remedy = f"correct it, or change all nodes at once with {_AT_ONCE}"
        if has_peers and port != self.router.port:
            return f"WEAVE_PORT is {port}, but the other nodes use {self.router.port}; {remedy}"
        # A node that serves pods always uses one address, for its bridge. Without peers, only a
        # second address therefore shows that pods use the range.
        in_use = self.ipam is not None and self.ipam.active_ips >= (1 if has_peers else 2)
        if in_use and self.ipam is not None and (change := self.ipam.change(range_, plan)):
            return f"{change}; {remedy}, and then restart all other pods"
        return ""


async def read_report(http_addr: str) -> Report | None:
    """Return the report of the router at one of these addresses; None if none responds."""
    for addr in parse_http_addrs(http_addr):
        path, host = (str(addr), "localhost") if isinstance(addr, UnixAddr) else (None, str(addr))
        failures = (httpcore2.NetworkError, httpcore2.ProtocolError, msgspec.DecodeError)
        async with httpcore2.AsyncConnectionPool(uds=path) as pool:
            with anyio.move_on_after(_TIMEOUT_S), suppress(*failures):
                headers = [("Accept", "application/json")]
                response = await pool.request("GET", f"http://{host}/report", headers=headers)
                return msgspec.json.decode(response.content, type=Report)
    return None
