"""The creation of connections, each with the introduction that this node sends first."""

from __future__ import annotations

import ipaddress
import random

from weftnet.base.ip import Family
from weftnet.mesh.address_cache import AddressCache
from weftnet.mesh.connection.connection import Connection
from weftnet.mesh.connection.features import IPV6, Features
from weftnet.mesh.connection.intro import Intro
from weftnet.mesh.dialer import Attempt
from weftnet.mesh.endpoints import family_of, split_addr
from weftnet.mesh.options import MeshOptions
from weftnet.mesh.topology.peer import Peer


class ConnectionFactory:
    """The factory of a router's connections. ``ourself`` has the current short ID."""

    def __init__(
        self, options: MeshOptions, ourself: Peer, address_cache: AddressCache, rng: random.Random
    ) -> None:
        self.options = options
        self._ourself = ourself
        self._address_cache = address_cache
        self._rng = rng
        #: Further overlays, offered before the others: on unencrypted connections, and encrypted
        #: ones.
        self.unencrypted_overlays: tuple[str, ...] = ()
        self.sealed_overlays: tuple[str, ...] = ()

    def make(self, ident: int, addr: str, attempt: Attempt | None, now: float) -> Connection:
        """Make a connection to ``addr`` (``IP:port``); ``attempt`` is None for an inbound one."""
        options = self.options
        conn_id = self._rng.getrandbits(64)
        trusts = self._trusts(addr)
        offered = self._overlays(trusts)
        required = {IPV6: "true"} if family_of(addr) is Family.IPV6 else {}
        features = Features(
            options.name,
            options.nick,
            options.uid,
            conn_id,
            self._ourself.short_id,
            trusts,
            offered,
            dict(options.features) | required,
        )
        intro = Intro(
            features,
            outbound=attempt is not None,
            password=options.password,
            old_password=options.old_password,
            versions=options.versions,
            required=IPV6 if required else "",
        )
        return Connection(
            ident,
            intro,
            options.name,
            now,
            addr=addr,
            target=None if attempt is None else attempt.addr,
            accept_new=attempt is None
            or attempt.configured
            or attempt.addr in self._address_cache.referrals,
            conn_id=conn_id,
            trusts=trusts,
            offered=offered,
        )

    def _overlays(self, trusts: bool) -> tuple[str, ...]:
        """Return the overlays to offer, which depend on the encryption of datagrams."""
        unencrypted = trusts or self.options.password is None
        more = self.unencrypted_overlays if unencrypted else self.sealed_overlays
        return (*more, *self.options.overlays)

    def _trusts(self, addr: str) -> bool:
        """Return whether an address lies in a trusted subnet."""
        split = split_addr(addr)
        if split is None:
            return False
        ip = ipaddress.ip_address(split[0])
        return any(ip in network for network in self.options.trusted_subnets)
