"""This module decides which IP addresses may join a cluster's network without a password. Sans-IO.

The addresses of the Nodes may join, and so may those in ``ALLOWED_PEERS``. Weave Net admits
everybody, so the network may have *outside peers* (hosts that are not Nodes), which a migration
must not disconnect. Weave Net does not record them. Unless ``ALLOWED_PEERS`` is set, a migrated
node therefore admits everybody for ten minutes, and permanently *keeps* the hosts that connect.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable
from ipaddress import ip_address, ip_network
from typing import Final

import msgspec
from msgspec.structs import replace

from weftnet.base.errors import ConfigError
from weftnet.base.ip import Family, Network
from weftnet.options.variables import ALLOWED_PEERS

VARIABLE: Final = ALLOWED_PEERS.pod
#: Time for which everybody is admitted. It exceeds the longest pause between two dials of Weave
#: Net, which is nine minutes.
OPEN_S: Final = 600.0
#: Maximum number of kept peers. A limit is needed because other hosts decide how many connect.
KEPT_MAX: Final = 1024
_WORDS: Final = {"all": tuple(each.everywhere for each in Family), "none": ()}


def parse_allowed(text: str) -> tuple[Network, ...] | None:
    """Parse the value of ``ALLOWED_PEERS``; return None if it is empty.

    Raises:
        ConfigError: a part of it is neither an IP address nor a CIDR.
    """
    parts = re.findall(r"[^\s,]+", text)
    if len(parts) == 1 and parts[0].lower() in _WORDS:
        return _WORDS[parts[0].lower()]
    found = []
    for part in parts:
        try:
            found.append(ip_network(part))
        except ValueError:
            raise ConfigError(
                f'{VARIABLE}: "{part}" is neither an IP address nor a network; give a list such '
                'as "192.0.2.7,198.51.100.0/24,2001:db8::/64", or "all", or "none"'
            ) from None
    return tuple(found) or None


class Known(msgspec.Struct, frozen=True):
    """The addresses that a node stores, so that it needs no API server to start.

    ``was_open`` is true if the node has taken over from Weave Net, at the Unix time ``since``.
    """

    nodes: frozenset[str] = frozenset()
    kept: frozenset[str] = frozenset()
    was_open: bool = False
    since: float = 0.0


class AllowedPeers:
    """The rule for admission. ``networks`` is ``ALLOWED_PEERS``; ``now`` is always Unix time."""

    def __init__(self, networks: tuple[Network, ...] | None, known: Known) -> None:
        self.networks = networks
        self._known = known
        #: The addresses of the Nodes, and how many Nodes have each.
        self.nodes = Counter(known.nodes)
        #: The addresses of all Nodes of this run, even deleted ones; None until Nodes are listed.
        self._ever_nodes: set[str] | None = None

    @property
    def known(self) -> Known:
        """The record to store."""
        return replace(self._known, nodes=frozenset(self.nodes))

    @property
    def has_nodes(self) -> bool:
        """Whether the API server has listed the Nodes in this run."""
        return self._ever_nodes is not None

    @property
    def kept(self) -> frozenset[str]:
        """The outside peers that are admitted because they were there before the migration."""
        return self._known.kept if self.networks is None else frozenset()

    def admits(self, ip: str, now: float) -> bool:
        """Return whether a peer at ``ip`` may join."""
        return self.is_listed(ip) or self._is_on_trial(ip, now)

    def is_listed(self, ip: str) -> bool:
        """Return whether ``ip`` is admitted without a time limit."""
        if ip in self.nodes or ip in self.kept:
            return True
        return any(ip_address(ip) in each for each in self.networks or ())

    def is_open(self, now: float) -> bool:
        """Return whether everybody is still admitted, since Weave Net's peers are unknown."""
        known = self._known
        return self.networks is None and known.was_open and 0 <= now - known.since < OPEN_S

    def set_nodes(self, addresses: Iterable[str]) -> None:
        """Replace the addresses of the Nodes. None of them stays as an outside peer."""
        self._ever_nodes = self._ever_nodes or set(self.nodes)
        self.nodes.clear()
        self.change_node((), addresses)

    def change_node(self, old: Iterable[str], new: Iterable[str]) -> None:
        """Replace the addresses of one Node, after :meth:`set_nodes`."""
        assert self._ever_nodes is not None
        for ip in old:
            self.nodes[ip] -= 1
            if not self.nodes[ip]:
                del self.nodes[ip]
        for ip in new:
            self.nodes[ip] += 1
            self._ever_nodes.add(ip)
            if ip in self._known.kept:
                self._known = replace(self._known, kept=self._known.kept - {ip})

    def connected(self, addresses: Iterable[str], now: float) -> None:
        """Keep Weave Net's outside peers among the neighbours at ``addresses``."""
        self.keep(ip for ip in addresses if self._is_on_trial(ip, now))

    def keep(self, addresses: Iterable[str]) -> None:
        """Keep outside peers permanently, once the Nodes are listed and can be excluded."""
        if self._ever_nodes is not None:
            kept = self._known.kept
            new = sorted(set(addresses) - kept - self._ever_nodes)[: max(0, KEPT_MAX - len(kept))]
            self._known = replace(self._known, kept=kept.union(new))

    def _is_on_trial(self, ip: str, now: float) -> bool:
        return self.is_open(now) and ip not in (self._ever_nodes or ())
