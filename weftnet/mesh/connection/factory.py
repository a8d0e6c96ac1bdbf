"""The creation of connections, each with the introduction that this node sends first."""

from __future__ import annotations

import random
from collections.abc import Callable
from functools import partial

from msgspec.structs import replace

from weftnet.base.ip import Family
from weftnet.contract.features import Feature
from weftnet.mesh.address_cache import AddressCache
from weftnet.mesh.connection.connection import Connection
from weftnet.mesh.connection.features import Features
from weftnet.mesh.connection.intro import Intro, KeyTerms
from weftnet.mesh.dialer import Attempt
from weftnet.mesh.endpoints import family_of
from weftnet.mesh.host_keys import HostKeys
from weftnet.mesh.topology.peer import Peer


class ConnectionFactory:
    """The factory of a router's connections. ``ourself`` has the current short ID.

    ``on_queued`` is called with the number of a connection whenever something is queued for it.
    """

    def __init__(
        self,
        keys: HostKeys,
        ourself: Peer,
        address_cache: AddressCache,
        rng: random.Random,
        on_queued: Callable[[int], None],
    ) -> None:
        self._keys = keys
        self._ourself = ourself
        self._address_cache = address_cache
        self._rng = rng
        self._on_queued = on_queued
        #: Additional overlays (data paths) that are offered first. The first attribute applies to
        #: connections whose datagrams are unencrypted, and the second to those with encrypted ones.
        self.unencrypted_overlays: tuple[str, ...] = ()
        self.sealed_overlays: tuple[str, ...] = ()

    def make(self, ident: int, addr: str, attempt: Attempt | None, now: float) -> Connection:
        """Make a connection to ``addr`` (``IP:port``); ``attempt`` is None for an inbound one."""
        options = self._keys.options
        conn_id = self._rng.getrandbits(64)
        if attempt is not None and attempt.conn_id is not None:
            conn_id = attempt.conn_id
        trusts = options.trusts(addr)
        required: dict[str, str] = {Feature.IPV6: "true"} if family_of(addr) is Family.IPV6 else {}
        features = Features(
            options.name,
            options.nick,
            options.uid,
            conn_id,
            self._ourself.short_id,
            trusts,
            self._overlays(sealed=not trusts and options.password is not None),
            dict(options.features) | required,
        )
        key_terms = None
        if (roster := self._keys.roster) is not None:
            extra = {**features.extra, Feature.KEY_RENEWAL: "true"}
            overlays = self._overlays(sealed=not trusts)
            key_terms = KeyTerms(roster, replace(features, overlays=overlays, extra=extra))
        intro = Intro(
            features,
            outbound=attempt is not None,
            password=options.password,
            old_password=options.old_password,
            versions=self._keys.versions(attempt),
            required=Feature.IPV6 if required else "",
            key_terms=key_terms,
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
            on_queued=partial(self._on_queued, ident),
            is_upgrade=attempt is not None and attempt.is_upgrade,
            is_second=attempt is not None and attempt.is_second,
            expected=None if attempt is None else attempt.expected,
        )

    def _overlays(self, *, sealed: bool) -> tuple[str, ...]:
        """Return the overlays to offer, which depend on the encryption of datagrams."""
        more = self.sealed_overlays if sealed else self.unencrypted_overlays
        return (*more, *self._keys.options.overlays)
