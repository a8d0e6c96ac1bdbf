"""The router's table of receivers, made from ring, address lists and peers' records. Sans-IO.

The router gets only the entries that have changed. Most changes of the ring are of free counts, and
cost nothing here.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import TypeVar

from weftnet.base.names import NAME_LEN, PeerName
from weftnet.contract.floods import Receives
from weftnet.control.floods.wire import CHANNEL, decode_groups
from weftnet.ipam.store import Change, Entry
from weftnet.mesh.gossip.peer_info import PeerInfo

_K = TypeVar("_K")
_V = TypeVar("_V")
#: Addresses that peers use but do not own, by the peer's number and the form of its list.
Lists = Mapping[tuple[int, int], frozenset[int]]


class Receivers:
    """The sources of the table as the router has them, and the changes that it lacks."""

    def __init__(self, ring: Iterable[Entry]) -> None:
        self._owners: dict[int, int] = {}
        self._peers: Mapping[PeerName, PeerInfo] = {}
        self._lists: Lists = {}
        #: Entry → True if it was added, False if it was removed.
        self._changes: dict[bytes, bool] = {}
        for entry in ring:
            self._set_owner(entry.token, entry.peer)

    @property
    def has_changes(self) -> bool:
        """True if :meth:`take_changes` has something to return."""
        return bool(self._changes)

    def take_changes(self) -> tuple[bytes, bytes]:
        """Return the entries that were removed since the last call, and those that were added."""
        changes, self._changes = sorted(self._changes.items()), {}
        removed = b"".join(entry for entry, is_added in changes if not is_added)
        return removed, b"".join(entry for entry, is_added in changes if is_added)

    def apply(self, change: Change) -> None:
        """Follow a change of the ring."""
        for token in list(self._owners) if change.reset else change.tokens_gone:
            self._set_owner(token, None)
        for entry in change.entries:
            self._set_owner(entry.token, entry.peer)

    def set_peers(self, peers: Mapping[PeerName, PeerInfo]) -> None:
        """Follow the records of the other peers; the caller gives the mapping up."""
        self._compare(self._peers, peers, _of_peer)
        self._peers = peers

    def set_lists(self, lists: Lists) -> None:
        """Follow the lists of the channel ``WeftOutside``; the caller gives the mapping up."""
        self._compare(self._lists, lists, _of_list)
        self._lists = lists

    def _set_owner(self, token: int, peer: int | None) -> None:
        before = self._owners.get(token)
        if before == peer:
            return
        if before is not None:
            del self._owners[token]
            self._changes[Receives.TOKEN.entry(before.to_bytes(NAME_LEN), token)] = False
        if peer is not None:
            self._owners[token] = peer
            self._changes[Receives.TOKEN.entry(peer.to_bytes(NAME_LEN), token)] = True

    def _compare(
        self, old: Mapping[_K, _V], new: Mapping[_K, _V], entries: Callable[[_K, _V], set[bytes]]
    ) -> None:
        changed = [key for key, value in new.items() if old.get(key) is not value]
        for key in (*changed, *(old.keys() - new.keys())):
            before, after = (entries(key, of[key]) if key in of else set() for of in (old, new))
            self._changes |= {entry: entry in after for entry in before ^ after}


def _of_peer(name: PeerName, info: PeerInfo) -> set[bytes]:
    if CHANNEL not in info.features:
        return set()
    groups = None if info.lan else decode_groups(info.groups)
    kinds = {Receives.PEER: True, Receives.LAN: info.lan, Receives.ALL: groups is None}
    found = {kind.entry(name.octets) for kind, applies in kinds.items() if applies}
    return found | {Receives.GROUP.entry(name.octets, group) for group in groups or ()}


def _of_list(key: tuple[int, int], addresses: frozenset[int]) -> set[bytes]:
    peer = key[0].to_bytes(NAME_LEN)
    return {Receives.ADDRESS.entry(peer, address) for address in addresses}
