"""Keeps DNS responses diverted during an upgrade from a release that stops diverting when it exits.

For rules with ``domainNames``, nftables tables divert DNS responses to a queue, where the node
reads them. In earlier releases these tables disappear with the control process. During an upgrade,
responses would then pass unread until the new process has installed its own tables.

The standby (the new node that waits to take over) therefore installs its tables in advance. It
copies the pods and resolvers from the nftables sets of the running node, its *predecessor*. Until
the takeover, both sets of tables divert, so the predecessor reads each response twice.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Final

from weftnet.base.ip import Family, unpack
from weftnet.base.log import kv
from weftnet.host.firewall.ruleset import POLICY_TABLE
from weftnet.linux.packet_filter.nft_elements import read_keys
from weftnet.policy.domains.interception import Diversion, Diverted
from weftnet.policy.knowledge import snapshot
from weftnet.policy.rules.model import Direction, Domains

log = logging.getLogger(__name__)

_POLL_S: Final = 1.0


class _Follower:
    def __init__(self, tables: Diversion, state: Path) -> None:
        self._tables = tables
        self._file = state / snapshot.FILE
        self._saved_at = 0
        self._patterns = frozenset[str]()
        self._diverted = Diverted()

    def run(self, done: threading.Event) -> None:
        while not done.wait(_POLL_S):
            self.poll()

    def poll(self) -> None:
        try:
            self._follow()
        except OSError as err:
            log.debug("cannot divert DNS responses on standby", extra=kv(err=str(err)))

    def _follow(self) -> None:
        before = self._diverted
        if pods := frozenset(map(unpack, _keys("pods"))):
            self._tables.beat()
        elif not before.pods:
            return
        resolvers = frozenset(
            (unpack(each[:-4]), int.from_bytes(each[-4:-2], "big")) for each in _keys("resolvers")
        )
        wanted = Diverted(pods or before.pods, resolvers or before.resolvers, self._read_patterns())
        if wanted != before:
            self._tables.divert(wanted if wanted.patterns else Diverted())
            self._diverted = wanted

    def _read_patterns(self) -> frozenset[str]:
        saved_at = self._file.stat().st_mtime_ns
        if saved_at != self._saved_at and (saved := snapshot.load(self._file)) is not None:
            self._patterns = frozenset(
                pattern
                for policy in saved.cluster_policies.values()
                for rule in policy.rules.get(Direction.EGRESS, ())
                for peer in rule.peers or ()
                if isinstance(peer, Domains)
                for pattern in peer.patterns
            )
        self._saved_at = saved_at
        return self._patterns


def _keys(name: str) -> Iterator[bytes]:
    for family in Family:
        with suppress(FileNotFoundError):
            found = read_keys(family.nft, POLICY_TABLE, name)
            yield from (each for each in found if isinstance(each, bytes))


@contextmanager
def following_predecessor(state: Path) -> Iterator[None]:
    """Within this context, divert the same responses as a predecessor of such a release, if any.

    ``state`` is the directory of the predecessor's saved files.
    """
    with closing(Diversion()) as tables:
        follower, done = _Follower(tables, state), threading.Event()
        follower.poll()
        thread = threading.Thread(target=follower.run, args=(done,), name="dns-diversion")
        with suppress(RuntimeError):  # if no thread can be started, the first poll must suffice
            thread.start()
        try:
            yield
        finally:
            done.set()
            if thread.is_alive():
                thread.join()
