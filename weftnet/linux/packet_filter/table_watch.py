"""This module tells whether another program has changed one of our nftables tables.

The kernel queues the notifications of a transaction before that transaction returns, and marks them
with its *generation*, a counter of the transactions of all programs. So a notification about our
tables is another program's, unless it arrives during a transaction of ours and is of the only
generation that does so. No table is ever listed.

Ref: docs/protocol/packet-filter.md#changes-by-other-programs.
"""

from __future__ import annotations

import weakref
from collections.abc import Collection, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from enum import IntEnum

from weftnet.linux import uapi
from weftnet.linux.netlink import NetlinkSocket
from weftnet.linux.packet_filter.nft_chains import read_handles
from weftnet.linux.packet_filter.nft_events import (
    FAMILIES,
    NftEvents,
    decode_changes,
    request_generation,
)
from weftnet.linux.packet_filter.nft_netlink import CREATE, DELETE, Message, change_tables


class Damage(IntEnum):
    """What is known about changes by other programs."""

    NONE = 0
    #: Notifications were lost, as when another program loads a large ruleset.
    POSSIBLE = 1
    CERTAIN = 2


class TableWatch:
    """Watches the tables of one name from the first :meth:`changing` on. It has no lock.

    After :meth:`remember_handles`, lost notifications are no damage if the handles are the same.
    """

    def __init__(self, name: str, families: Collection[str]) -> None:
        self.name = name
        self._families = {FAMILIES[each]: each for each in families}
        self._stack = ExitStack()
        weakref.finalize(self, self._stack.close)
        self._events: NftEvents | None = None
        #: A socket for requests. It stays open, because closing it blocks until the kernel has
        #: freed what earlier transactions have deleted.
        self.kernel: NetlinkSocket | None = None
        self._handles: list[list[int]] | None = None
        self._damage = Damage.NONE

    def close(self) -> None:
        """Stop watching."""
        self._events = self.kernel = None
        self._stack.close()

    def poll(self) -> Damage:
        """Return whether another program has changed the tables since the last call."""
        generations, lost = self._receive()
        damage, self._damage = self._damage, Damage.NONE
        if generations:
            return Damage.CERTAIN
        if lost and (self._handles is None or self._handles != self._read_handles()):
            return damage or Damage.POSSIBLE
        return damage

    @contextmanager
    def changing(self) -> Iterator[None]:
        """Ignore the one transaction that the ``with`` block commits, unless the block raises."""
        if self._events is not None:
            self._damage = self.poll()
        with suppress(OSError):  # The transaction will fail too, with a clearer message.
            self.kernel = self.kernel or self._stack.enter_context(
                NetlinkSocket(uapi.NETLINK_NETFILTER)
            )
            self._events = self._events or self._stack.enter_context(NftEvents())
        before = self._generation()
        yield
        generations, lost = self._receive()
        if len(generations) > 1:
            self._damage = Damage.CERTAIN
        elif lost and (before is None or self._generation() != before + 1):
            self._damage = self._damage or Damage.POSSIBLE

    def remember_handles(self) -> None:
        """Read the handles of the tables and of their rules. This call blocks."""
        self._handles = self._read_handles()

    def _receive(self) -> tuple[set[int], bool]:
        """Return the generations that have changed the tables, and whether some may be lost."""
        datagrams, lost = self._events.take() if self._events else ([], True)
        name = self.name.encode() + b"\0"
        changes = (each for one in datagrams if name in one for each in decode_changes(one))
        own = (each for each in changes if each.table == self.name)
        return {each.generation for each in own if each.family in self._families}, lost

    def _generation(self) -> int | None:
        with suppress(OSError):
            return request_generation(self.kernel) if self.kernel else None
        return None

    def _read_handles(self) -> list[list[int]] | None:
        with suppress(OSError):
            return [read_handles(family, self.name) for family in self._families.values()]
        return None


class NetlinkTable:
    """A watched table whose rules ``nft`` cannot express. Methods block, and may raise OSError."""

    def __init__(self, family: str, name: str) -> None:
        self._family = family
        self._watch = TableWatch(name, [family])
        self.close = self._watch.close
        self._is_intact = False

    def is_intact(self) -> bool:
        """Return whether the table was replaced, and no other program has changed it since."""
        self._is_intact = self._is_intact and not self._watch.poll()
        return self._is_intact

    def replace(self, content: Iterable[Message]) -> None:
        """Replace the table in one transaction, whatever it held."""
        self._is_intact = False
        self._watch.poll()
        self.change([CREATE, DELETE, CREATE, *content])
        self._is_intact = True

    def change(self, messages: Iterable[Message]) -> None:
        """Change the table in one transaction."""
        with self._watch.changing():
            change_table(self._family, self._watch.name, messages)
        self._watch.remember_handles()


def change_table(family: str, name: str, messages: Iterable[Message]) -> None:
    """Change a table in one transaction. This call blocks, and may raise OSError."""
    # The buffer is large because each message gets an error reply if the table is missing.
    with NetlinkSocket(uapi.NETLINK_NETFILTER, buffer_bytes=4 << 20) as kernel:
        change_tables(kernel, name, {family: messages})


def delete_tables(name: str, families: Iterable[str] = ("ip", "ip6")) -> None:
    """Try to delete the tables of this name from this thread's namespace. This call blocks."""
    for family in families:
        with suppress(OSError):
            if read_handles(family, name):
                change_table(family, name, [DELETE])
