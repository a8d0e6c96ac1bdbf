"""This module holds the member list (roster) of a cluster that uses host keys. Sans-IO.

The members are the Nodes, and the outside hosts that a ConfigMap lists. The API server vouches for
both, so nothing is signed. A Node's annotation or a ConfigMap's entry, called a *source*, lists a
host as ``PEER-NAME KEY``, with the public key in hex.

A *locked* node accepts no peer without a listed key. A node locks itself once every router has had
a key for ``SETTLE_S``. It is unlocked again only if some Node lists ``PEER-NAME none``, which means
that this Node's pod was configured to give up its key. If it did so for a password, peers without
a key need that password. A Node that merely lacks a key unlocks nothing and cannot join.

Each Node's annotation also says whether its node is locked. A new node begins locked, and adopts
the cluster's state from its first list of Nodes.

Ref: docs/protocol/members.md#kubernetes.
"""

from __future__ import annotations

import enum
import itertools
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

import msgspec

from weftnet.base.names import PeerName
from weftnet.crypto.host_key import KEY_LEN, PrivateKey, fingerprint
from weftnet.kube_api.nodes import FOR_PASSWORD, NO_KEY, gives_up_key
from weftnet.mesh.connection.key_handshake import Keyless

#: How long all routers must have had keys before a node locks. The delay gives hosts outside the
#: cluster, which may have no key, time to connect.
SETTLE_S: Final = 10.0
REVOKED_MAX: Final = 1024
#: The prefix of the sources that are entries of the ConfigMap. No Node's name has a slash, so these
#: sources cannot be confused with Nodes.
OUTSIDE: Final = "outside/"


class Lock(enum.StrEnum):
    """Whether a node refuses routers without a key."""

    UNLOCKED = "unlocked"
    LOCKED = "locked"


class Listed(NamedTuple):
    """A host's name and public key."""

    name: PeerName
    key: bytes

    def __str__(self) -> str:
        return f"{self.name} {self.key.hex()}"

    @classmethod
    def parse(cls, text: str) -> Listed | None:
        """Parse an annotation or a value of the ConfigMap; return None if it has another form."""
        try:
            name, key, *_ = text.split()
            found = cls(PeerName.parse(name), bytes.fromhex(key))
        except ValueError:
            return None
        return found if len(found.key) == KEY_LEN else None


class Cached(msgspec.Struct, frozen=True):
    """What a node stores, so that it needs no API server to start.

    ``listed`` and ``revoked`` have each host's text by its source: a Node's name, or OUTSIDE plus
    a key of the ConfigMap. ``was_open`` is true if the node had no password when it got its key.
    """

    lock: Lock
    was_open: bool
    listed: dict[str, str] = {}
    revoked: tuple[tuple[str, str], ...] = ()


class NodeRoster:
    """The :class:`~weftnet.mesh.connection.key_handshake.Roster` of the host with ``key``."""

    def __init__(self, key: PrivateKey, cached: Cached, *, has_password: bool) -> None:
        self.key = key
        self.lock = cached.lock
        self.listed: dict[str, Listed] = {}
        #: The former members with their sources, the oldest first.
        self.former: dict[PeerName, tuple[str, Listed]] = {}
        #: The Nodes that have given up their keys.
        self.given_up: set[str] = set()
        self._has_password = has_password
        self._was_open = cached.was_open
        self._pairs: Counter[Listed] = Counter()
        self._names: Counter[PeerName] = Counter()
        self._complete_since: float | None = None
        #: What the Nodes say about their locks. A stored annotation may say nothing.
        self._locks: dict[str, str] = {}
        for source, text in cached.revoked:
            if (found := Listed.parse(text)) is not None:
                self.former[found.name] = source, found
        for source, text in cached.listed.items():
            self.put(source, text)
        self._is_first_list = not self.sources(outside=False)

    @property
    def cached(self) -> Cached:
        """The record to store."""
        listed = {source: str(each) for source, each in self.listed.items()}
        without = f"- {NO_KEY}" if self._was_open else f"- {NO_KEY} {FOR_PASSWORD}"
        listed |= dict.fromkeys(self.given_up, without)
        revoked = tuple((source, str(each)) for source, each in self.former.values())
        return Cached(self.lock, self._was_open, listed, revoked)

    # --- changes ---------------------------------------------------------------------------------

    def put(self, source: str, text: str) -> None:
        """Record the text of a source, which is an existing Node or an entry of the ConfigMap."""
        self._unlist(source)
        if (found := Listed.parse(text)) is not None:
            self.listed[source] = found
            self._pairs[found] += 1
            self._names[found.name] += 1
            self.former.pop(found.name, None)
            if (said := text.split()[2:]) and not source.startswith(OUTSIDE):
                self._locks[source] = said[0]
        elif gives_up_key(text) and not source.startswith(OUTSIDE):
            self.given_up.add(source)
            self.lock, self._was_open = Lock.UNLOCKED, text.split()[2:] != [FOR_PASSWORD]

    def returned(self, name: PeerName) -> None:
        """End the revocation of a name that a Node has again, with or without a key."""
        self.former.pop(name, None)

    def remove(self, source: str) -> None:
        """Revoke a deleted Node, or a host that the ConfigMap no longer has."""
        if (found := self._unlist(source)) is not None and found.name not in self._names:
            self.former[found.name] = source, found
            for name in list(itertools.islice(self.former, max(0, len(self.former) - REVOKED_MAX))):
                del self.former[name]

    def sources(self, *, outside: bool) -> set[str]:
        """Return the Nodes that are known, or the outside hosts."""
        known = (*self.listed, *self.given_up)
        return {each for each in known if each.startswith(OUTSIDE) == outside}

    @property
    def has_locked_node(self) -> bool:
        """True if a Node says that it is locked."""
        return Lock.LOCKED in self._locks.values()

    def adopt(self, *, keyless_nodes: bool) -> None:
        """Lock or unlock this node like the other Nodes, if it has just read them the first time.

        ``keyless_nodes`` is true if some Nodes have a router without a key.
        """
        is_first, self._is_first_list = self._is_first_list, False
        if not is_first or self.given_up:
            return
        if self.has_locked_node:
            self.lock = Lock.LOCKED
        # A stored annotation may not show whether its Node is locked. If that is true of all Nodes
        # with keys, this node's lock stays unchanged.
        elif self._locks or (keyless_nodes and not self.sources(outside=False)):
            self.lock = Lock.UNLOCKED

    def advance(self, keyless_routers: bool, now: float) -> None:
        """Lock once every router has had a key for SETTLE_S."""
        if keyless_routers or self.given_up:
            self._complete_since = None
        elif self._complete_since is None:
            self._complete_since = now
        elif now >= self._complete_since + SETTLE_S:
            self.lock = Lock.LOCKED

    def _unlist(self, source: str) -> Listed | None:
        self.given_up.discard(source)
        self._locks.pop(source, None)
        if (found := self.listed.pop(source, None)) is not None:
            self._pairs[found] -= 1
            self._names[found.name] -= 1
            if not self._pairs[found]:
                del self._pairs[found]
            if not self._names[found.name]:
                del self._names[found.name]
        return found

    def without_keys(self, names: Iterable[PeerName]) -> Iterator[PeerName]:
        """Yield those of ``names`` that are neither members nor revoked."""
        return (name for name in names if name not in self._names and name not in self.former)

    # --- for the mesh ----------------------------------------------------------------------------

    @property
    def keyless(self) -> Keyless:
        """Which hosts without a listed key may connect."""
        if self.lock is Lock.LOCKED:
            return Keyless.NONE
        return Keyless.ALL if self._was_open and not self._has_password else Keyless.PASSWORD

    @property
    def revoked(self) -> frozenset[PeerName]:
        """The names of former members, except those that have returned."""
        return frozenset(self.former)

    @property
    def has_ended(self) -> bool:
        """True if this host's key is that of a former member."""
        return any(host.key == self.key.public for _, host in self.former.values())

    def has_key(self, name: PeerName) -> bool:
        """Return whether a key is listed with this name."""
        return name in self._names

    def refusal(self, name: PeerName, key: bytes) -> str:
        """Return why a peer with this name and key is no member; "" if it is one."""
        if Listed(name, key) in self._pairs:
            return ""
        if name in self.former:
            source = self.former[name][0]
            if source.startswith(OUTSIDE):
                return f"{name} is revoked: it was removed from the outside hosts"
            return f"{name} is revoked: its Node {source} was deleted"
        return f"neither a Node nor an outside host is {name} with the key {fingerprint(key)}"

    def credentials(self, _peer_key: bytes, *, refused: bool) -> bytes:  # noqa: ARG002
        """Return nothing, since every member reads the list from the API server."""
        return b""

    def learn(self, _credentials: bytes, _name: PeerName, _key: bytes) -> str:
        """Ignore a peer's credentials."""
        return ""
