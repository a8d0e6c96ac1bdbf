"""Manages the node's configured peers: the addresses that the user has given, and the inviter's.

The *inviter* is the host through which this host has joined the network with a token. After a
crash, or with ``--resume``, a node begins with the peers in its state file. Otherwise it begins
with the peers that were given at launch.

If the node has a signed member list or trusted subnets, it stores which peer it has met at each
configured address. It uses this record to stop dialling former members, and to recognise the second
address of a neighbour.

Ref: docs/protocol/mesh.md#dialling, docs/internals/testing.md#weave-nets-smoke-tests (row 175).
"""

from __future__ import annotations

import json
import logging
import os
from collections.abc import Callable, Container, Iterable
from typing import Final

from weftnet.base.errors import ConfigError
from weftnet.base.ip import Family, split_host_port
from weftnet.base.log import kv
from weftnet.base.names import PeerName
from weftnet.base.reconciler import Reconciler
from weftnet.base.standby import REPLACES
from weftnet.base.threads import run_in_thread
from weftnet.mesh.dialer import ConfiguredPeer
from weftnet.mesh.endpoints import host_of, same_spelling
from weftnet.mesh.interface import Mesh
from weftnet.mesh.lookup import TemporaryLookupError, UnresolvedError, resolve_all
from weftnet.options.node import MembershipOptions
from weftnet.state.store import StateStore

#: The name of the setting in the state file that holds the inviter's address.
INVITER: Final = "inviter"
#: The name of the setting that records the peer that was last met at each configured address.
_MET: Final = "configured_names"
_STORE_AFTER_S: Final = 2.0

log = logging.getLogger(__name__)


def store_inviter(store: StateStore, peer: str, port: int) -> str:
    """Store ``peer`` (``HOST:PORT``) as the inviter, which is dialled at every start. Blocks.

    An empty ``peer`` removes the inviter. Return the stored text, which omits the port if it equals
    ``port``, the node's own port.

    Raises:
        ConfigError: the change could not be stored.
    """
    host, given = split_host_port(peer)
    text = host if given == str(port) else peer
    if text:
        store.set_setting(INVITER, text)
    else:
        store.forget_setting(INVITER)
    # Forget the peer that was met at that address, since it may have been another member.
    store.set_peer_addresses(
        _MET, {a: n for a, n in store.peer_addresses(_MET).items() if a != peer}
    )
    return text


class ConfiguredPeers:
    """Maintains the mesh's list of configured peers. ``changed`` is called after each change."""

    def __init__(
        self,
        mesh: Mesh,
        settings: MembershipOptions,
        store: StateStore,
        changed: Callable[[], None],
    ) -> None:
        self._mesh = mesh
        self._settings = settings
        self._store = store
        self._changed = changed
        #: The names of former members; None without a signed member list.
        self._former: Container[PeerName] | None = None
        self._met = store.peer_addresses(_MET)
        #: The configured peers that are not dialled because they are former members. The key is the
        #: peer's address as the user gave it.
        self._retired: dict[str, ConfiguredPeer] = {}
        self._members = Reconciler(
            "store the members at its peers' addresses", self._store_met, debounce_s=_STORE_AFTER_S
        )

    # --- the start -------------------------------------------------------------------------------

    async def choose(self) -> list[ConfiguredPeer]:
        """Return the peers to dial at the start. The names of some may not be resolved yet.

        Raises:
            ConfigError: a given peer is invalid.
        """
        peers = await self._wanted()
        if (former := self._former) is not None:
            # A state file may have only the neighbours' addresses, so use these as a fallback.
            known = self._store.neighbours().items()
            self._met = {addr: name for name, addr in known if name not in former} | self._met
        self._mesh.restore_met(self._met)
        self._retire(filter(self._is_former, peers))
        return [each for each in peers if each.text not in self._retired]

    async def _wanted(self) -> list[ConfiguredPeer]:
        peers = await self._given()
        inviter, _ = await resolve_all(filter(None, [self._store.setting(INVITER)]), ConfigError)
        taken = {each.text for each in peers}.union(*(each.ips for each in peers))
        return [*peers, *(one for one in inviter if taken.isdisjoint((one.text, one.ip)))]

    async def _given(self) -> list[ConfiguredPeer]:
        given = list(dict.fromkeys(self._settings.peers or ()))
        # A pod without given peers uses its stored peers, until the API server lists the Nodes.
        resumes = self._settings.resume or (self._settings.kubernetes and not given)
        if not (self._store.crashed() or resumes):
            # A name that has gone from DNS must not keep a node from serving its containers.
            later = UnresolvedError if self._store.has_served() else TemporaryLookupError
            found, errors = await resolve_all(given, later)
            if errors:
                raise ConfigError(errors[0])
            kept, _ = await resolve_all(self._connected_before(given), ConfigError)
            return [*found, *kept]
        # Add to the stored peers only those given peers that are new in this run. The user may have
        # removed some of the earlier ones with weft forget, and they must stay removed.
        before = self._store.given()
        new = [text for text in given if text not in before]
        found, _ = await resolve_all(dict.fromkeys([*self._store.peers(), *new]), ConfigError)
        return found

    def _connected_before(self, given: list[str]) -> list[str]:
        """List the peers that ``weft connect`` gave to the node that this one replaces, if any."""
        if not (replaced := os.environ.get(REPLACES)):
            return []
        known = {*given, *json.loads(replaced), self._store.setting(INVITER)}
        return [text for text in self._store.peers() if text not in known]

    # --- commands --------------------------------------------------------------------------------

    async def connect(self, peers: list[str], *, replace: bool) -> list[str]:
        """Add configured peers. With ``replace``, they replace all other configured peers.

        Return an error message for each peer that was refused. With ``replace``, nothing is changed
        if any peer is refused.

        Raises:
            ConfigError: the change could not be stored; nothing was changed.
        """
        found, errors = await resolve_all(peers)
        if errors and replace:
            return errors
        await self._store_peers([*(() if replace else self.texts()), *(p.text for p in found)])
        if replace:
            self._retired.clear()
        for peer in found:  # The user may have put another host at a former member's address.
            self._retired.pop(peer.text, None)
            for addr in self._mesh.targets_of(peer):
                self._met.pop(addr, None)
        self._mesh.add(found, replace=replace)
        self.established()
        self._changed()
        return errors

    async def forget(self, peers: list[str]) -> None:
        """Remove configured peers; their connections stay.

        Raises:
            ConfigError: the change could not be stored; nothing was changed.
        """
        unwanted = set(map(same_spelling, peers))
        kept = {text: same_spelling(text) not in unwanted for text in self.texts()}
        await self._store_peers([text for text in kept if kept[text]])
        self._retired = {text: each for text, each in self._retired.items() if kept.get(text, True)}
        self._mesh.forget(text for text in kept if not kept[text])
        self._changed()

    async def set_inviter(self, peer: str) -> None:
        """Make ``peer`` (``HOST:PORT``) the running node's inviter; "" removes the inviter.

        Raises:
            ConfigError: the change could not be stored.
        """
        before = self._store.setting(INVITER)
        if before and before not in (self._settings.peers or ()):
            await self.forget([before])
        port = self._settings.port
        text = await run_in_thread(store_inviter, self._store, peer, port)
        # Add the peers again to dial them now, since an earlier refusal may have left a long pause.
        self._mesh.add(self._mesh.configured())
        if text and not self._mesh.is_configured(host_of(peer)):
            await self.connect([text], replace=False)

    def reload(self) -> None:
        """Handle SIGHUP. Never fails."""
        log.info("no peers file to reread; change the peers with weft connect and weft forget")

    def texts(self) -> list[str]:
        """List the peers as the user gave them, including former members, for a later resume."""
        return [*self._mesh.configured_peers(), *self._retired]

    async def _store_peers(self, texts: list[str]) -> None:
        def store() -> None:
            if self._settings.kubernetes:  # A new Node must be dialled even if the disk is full.
                self._store.set_or_defer_peers(texts)
            else:
                self._store.set_peers(texts)
            if (inviter := self._store.setting(INVITER)) in before and inviter not in texts:
                self._store.forget_setting(INVITER)

        before = self.texts()
        await run_in_thread(store)

    # --- former members --------------------------------------------------------------------------

    def set_former(self, former: Container[PeerName]) -> None:
        """Update the set of former members. Call this before the mesh closes their connections."""
        if former != self._former:
            self._observe()  # Record their addresses while they still count as members.
        self._former = former
        self._reconcile()

    def established(self) -> None:
        """Schedule an update of the stored peers, because the node may have a new neighbour."""
        if self._former is not None or self._mesh.options.trusted_subnets:
            self._members.request()

    async def run(self) -> None:
        """Store the members at the configured addresses, until cancelled."""
        await self._members.run()

    async def _store_met(self) -> None:
        self._reconcile()
        await run_in_thread(self._store.set_peer_addresses, _MET, dict(self._met))

    def _reconcile(self) -> None:
        mesh = self._mesh
        self._observe()
        back = [each for each in self._retired.values() if not self._is_former(each)]
        gone = list(filter(self._is_former, mesh.configured()))
        if back or gone:
            self._retired = {text: one for text, one in self._retired.items() if one not in back}
            self._retire(gone)
            mesh.add(back)
            mesh.forget(each.text for each in gone)
            self._changed()

    def _observe(self) -> None:
        """Record which member is at each configured address, judging by the reachable members."""
        # Until the node has started, the list of configured peers is empty. Return early then, or
        # the stored record would be erased.
        if not (peers := [*self._mesh.configured(), *self._retired.values()]):
            return
        mesh, former, met = self._mesh, self._former or (), {}
        members = {name for name in mesh.peers.reachable() if name not in former}
        cached = {addr: name for name, addr in mesh.cached_addresses().items() if name in members}
        dialled = {addr: name for addr, name in mesh.met_at_configured().items() if name in members}
        dialled |= {e.addr: e.peer for e in mesh.connections() if e.outbound and e.peer in members}
        for addr in (addr for peer in peers for addr in mesh.targets_of(peer)):
            known = self._met.get(addr)
            # A reachable member that is already recorded outranks the mesh's cache, because other
            # hosts behind the same NAT may connect from this address.
            seen = known if known in members else cached.get(addr, known)
            if (name := dialled.get(addr, seen)) is not None:
                met[addr] = name
        if met != self._met:
            self._met = met
            self._members.request()

    def _is_former(self, peer: ConfiguredPeer) -> bool:
        """Return whether a configured peer stands for a single host, which is a former member."""
        names = [self._met[addr] for addr in self._mesh.targets_of(peer) if addr in self._met]
        is_one = len(peer.ips) == len(set(map(Family.of, peer.ips)))
        return bool(names) and is_one and all(name in (self._former or ()) for name in names)

    def _retire(self, peers: Iterable[ConfiguredPeer]) -> None:
        for peer in peers:
            self._retired[peer.text] = peer
            log.info("peer is not dialled, since it is a former member", extra=kv(addr=peer.text))
