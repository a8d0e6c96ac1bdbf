"""Decides which host holds the names of a container that runs on several hosts. Sans-IO.

Containers of different hosts that have the same name on one network are *copies* of each other,
unless they are labelled as replicas. One copy is the *holder*. The others *cede* the names that
they have in common with the holder, and keep their other names. Each host decides only about its
own containers, by these rules:

- A new container that starts while frames reach a holder cedes its names. Otherwise it becomes the
  holder, with a *term* above all terms before it. That is a failover, or a move.
- A copy that is created again stays unused while the holder's host is up, and has the network.
- If two holders meet, the one with the lower term cedes its names. That is a host that returns.
- A container that has ceded its names does not get them back by itself, not even while no holder
  runs. The holder may only be restarting, and the copy may be an empty or outdated database.

Ref: docs/protocol/dns.md#holders.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Final, Protocol

import msgspec
from msgspec.structs import replace

from weftnet.base.signals import Signal
from weftnet.contract.networks import NetworkEndpoint
from weftnet.nameserver.directory import Directory, Located

#: Number of standings above which those of containers that do not run are dropped, oldest first.
STANDINGS_MAX: Final = 4096
#: The term of a container that loses to any other holder.
_LOWEST_TERM: Final = -(1 << 60)


class Peers(Protocol):
    """What the decisions need to know about the other hosts."""

    def reaches(self, origin: int) -> bool:
        """Return whether frames reach a peer."""

    def is_on(self, origin: int, network: str) -> bool:
        """Return whether frames reach a peer, and that peer has a network."""

    def is_visiting_alone(self, network: str) -> bool:
        """Return whether this host is exposed in a network, and reaches no peer at all.

        That is an administrator's machine which is offline, and no substitute for a failed host.
        """


class Standing(msgspec.Struct, frozen=True, omit_defaults=True):
    """The decision about the last container of this host that had a name on a network.

    ``holder`` is the peer to which it has ``ceded`` names.
    """

    container: str
    term: int = 0
    ceded: tuple[str, ...] = ()
    holder: int = 0


class Holders:
    """The standings of this host's containers, beginning with the ``stored`` ones.

    ``clock`` returns the seconds since 1970.
    """

    def __init__(
        self,
        stored: Mapping[str, Standing],
        directory: Directory,
        peers: Peers,
        clock: Callable[[], float],
    ) -> None:
        #: Emitted with a holder's peer, and a new endpoint that has ceded its names to it. An idle
        #: link does not show that the peer has died, so the receiver has to probe the peer.
        self.ceded = Signal[[int, NetworkEndpoint]]()
        #: False until the endpoints of the other hosts have arrived.
        self.has_learned = False
        #: The keys of the standings that have changed, and are not stored yet.
        self.unsaved: set[str] = set()
        self._standings = dict(sorted(stored.items(), key=lambda each: each[1].term))
        self._directory = directory
        self._peers = peers
        self._clock = clock
        self._started_s = clock()

    def take_changes(self) -> dict[str, Standing | None]:
        """Map each key that has changed since the last call to its standing, or to None."""
        changed, self.unsaved = self.unsaved, set()
        return {key: self._standings.get(key) for key in changed}

    def decide(self, endpoint: NetworkEndpoint, attached_s: float) -> NetworkEndpoint:
        """Return an endpoint of this host with its term, and without the names that it cedes."""
        known = self._standings.get(_key(endpoint))
        # After a restart of the node, a standing applies before the runtime has been asked.
        is_known = known is not None and known.container == endpoint.container
        if not (endpoint.names and endpoint.label and (endpoint.unique or is_known)):
            return endpoint
        is_new = attached_s >= self._started_s
        if is_new and not self.has_learned:
            return _without(endpoint, endpoint.names)
        if known is None or not is_known:
            known = self._first_standing(endpoint, known, None if is_new else attached_s)
        ours = replace(endpoint, term=known.term, unique=True)
        rank = ours.rank(self._directory.ourself)
        for rival in () if known.ceded else self._rivals(endpoint):
            if rival.endpoint.rank(rival.origin) > rank:
                known = _ceding(endpoint, rival)
        self._put(_key(endpoint), known)
        return _without(replace(ours, term=known.term), known.ceded)

    def claim(self, endpoints: Iterable[NetworkEndpoint]) -> None:
        """Make a container the holder on the networks of its ``endpoints``."""
        for endpoint in endpoints:
            self._put(_key(endpoint), Standing(endpoint.container, self._next_term(endpoint)))

    def handle_endpoint(self, endpoint: NetworkEndpoint) -> str | None:
        """Handle another host's endpoint; return the container that must be decided again."""
        known = self._standings.get(key := _key(endpoint))
        if known is None or known.ceded or endpoint.term is None or endpoint.term < known.term:
            return None
        if not (endpoint.ceded or self._runs(key)):
            self._put(key, None)  # The names have moved, so a start here needs a new term.
        return known.container

    def _first_standing(
        self, endpoint: NetworkEndpoint, former: Standing | None, running_since_s: float | None
    ) -> Standing:
        """Decide about a container for the first time. ``former`` is about its predecessor."""
        if running_since_s is not None:
            # It ran under a release without holders. Of two such copies, the older one is more
            # likely the original, so it gets the higher term.
            return Standing(endpoint.container, -int(running_since_s * 1000))
        if (ceding := self._next_to_holder(endpoint, former)) is not None:
            self.ceded.emit(ceding.holder, endpoint)
            return ceding
        if self._peers.is_visiting_alone(endpoint.network):
            return Standing(endpoint.container, _LOWEST_TERM)
        # A holder that is created again keeps its term. So it cannot take the names back if its
        # host returns from a failure, and starts the container before it reaches the other hosts.
        keeps = former is not None and not former.ceded
        term = former.term if former and keeps else self._next_term(endpoint)
        return Standing(endpoint.container, term)

    def _next_to_holder(
        self, endpoint: NetworkEndpoint, former: Standing | None
    ) -> Standing | None:
        """Return the standing of a new container if another host holds its names; else None."""
        for rival in reversed(self._rivals(endpoint)):
            if self._peers.reaches(rival.origin):
                return _ceding(endpoint, rival)
        # An update on all hosts creates holder and copy again at the same time.
        if former and former.ceded and self._peers.is_on(former.holder, endpoint.network):
            return replace(former, container=endpoint.container)
        return None

    def _next_term(self, endpoint: NetworkEndpoint) -> int:
        seen = (rival.term or 0 for _, rival in self._rivals(endpoint))
        return max(int(self._clock() * 1000), max(seen, default=0) + 1)

    def _rivals(self, endpoint: NetworkEndpoint) -> list[Located]:
        """List the copies of an endpoint on other hosts that have their names, the best last."""
        copies = self._directory.labelled(endpoint.network, endpoint.label)
        ourself = self._directory.ourself
        found = (each for each in copies if each.origin != ourself and not each.endpoint.ceded)
        named = (each for each in found if each.endpoint.names)
        return sorted(named, key=lambda each: each.endpoint.rank(each.origin))

    def _runs(self, key: str) -> bool:
        label, _, network = key.partition(" ")
        copies = self._directory.labelled(network, label)
        return any(origin == self._directory.ourself for origin, _ in copies)

    def _put(self, key: str, standing: Standing | None) -> None:
        if self._standings.get(key) == standing:
            return
        self._standings.pop(key, None)
        self.unsaved.add(key)
        if standing is not None:
            if len(self._standings) >= STANDINGS_MAX:
                self._put(
                    next((each for each in self._standings if not self._runs(each)), key), None
                )
            self._standings[key] = standing


def _key(endpoint: NetworkEndpoint) -> str:
    return f"{endpoint.label} {endpoint.network}"


def _ceding(endpoint: NetworkEndpoint, rival: Located) -> Standing:
    common = (name for name in endpoint.names if name in rival.endpoint.names)
    return Standing(endpoint.container, ceded=tuple(common), holder=rival.origin)


def _without(endpoint: NetworkEndpoint, names: tuple[str, ...]) -> NetworkEndpoint:
    kept = tuple(name for name in endpoint.names if name not in names)
    return replace(endpoint, names=kept, ceded=names)
