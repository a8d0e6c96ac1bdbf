"""ESP around the VXLAN datagrams of one encrypted neighbour, as in Weave Net.

Nothing may leave unencrypted, even if somebody removes associations or policies. Each of three
measures alone would prevent that:

- the kernel forwards no frames before both ends have associations;
- a policy makes the kernel drop datagrams that have no association;
- a program on the underlay's interfaces drops unencrypted VXLAN to such a neighbour
  (:mod:`weftnet.linux.guards`). It is attached before the others begin, and removed after them.

Nothing is accepted unencrypted either: a second policy drops it, and so do the programs, which
demand the mark that the incoming association sets.

A removed association is not created again: its sequence numbers would start from zero under a key
that was already used.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from typing import Final

import anyio

from weftnet.base.errors import NetlinkError, PlatformError
from weftnet.base.ip import Family
from weftnet.base.timer_scale import scaled
from weftnet.contract.ipc import Connection
from weftnet.crypto.ciphers import Cipher
from weftnet.crypto.esp import Offer
from weftnet.crypto.renewal import Key, Renewal
from weftnet.linux.routes import route
from weftnet.linux.xfrm import ANY_SPI, Association, Direction, Ipsec

#: The time after a handover by which Weftnet neighbours have left the predecessor's associations.
INHERITED_S: Final = scaled(120.0)


class EspLink:
    """The security associations with a neighbour. ``here`` and ``there`` are IPv4 addresses.

    Each key of the connection's datagrams has one association for each direction.
    """

    def __init__(self, ipsec: Ipsec, here: str, there: str, names: tuple[bytes, bytes]) -> None:
        self._ipsec = ipsec
        self._in, self._out = Direction(there, here), Direction(here, there)
        self._ours, self._theirs = names
        self._chosen = Offer.fresh()
        #: The SPIs in the kernel, by the number of their key.
        self._spis_in: dict[int, int] = {}
        self._spis_out: dict[int, int] = {}

    @property
    def offer(self) -> bytes:
        """Message for the neighbour with the SPI and nonce for the handshake's key."""
        return self._chosen.encode()

    @property
    def ready(self) -> bool:
        """True once an outgoing association exists, so that datagrams may be sent."""
        return bool(self._spis_out)

    def update(self, keys: Renewal, their_offer: bytes) -> None:
        """Make the associations match the keys; ``their_offer`` is b"" until it arrives.

        Raises:
            NetlinkError: the kernel refused.
            RemoteProtocolError: the neighbour's message is not a valid offer.
        """
        accepted = {key.number: key for key in keys.accepted}
        if accepted.keys() != self._spis_in.keys():
            for number in accepted.keys() - self._spis_in.keys():
                self._add_incoming(accepted[number])
            # a policy cannot name two SPIs
            spi = self._spis_in[keys.current.number] if keys.spare is None else ANY_SPI
            self._ipsec.require(self._in, spi, inbound=True)
        if keys.current.number not in self._spis_out and (keys.current.number or their_offer):
            self._add_outgoing(keys.current, their_offer)
        self._remove(but=accepted.keys())

    def _add_incoming(self, key: Key) -> None:
        offer = Offer.of_renewed(key.secret, self._ours) if key.number else self._chosen
        self._ipsec.add(self._in, offer.spi, offer.key(key.secret, self._ours), inbound=True)
        self._spis_in[key.number] = offer.spi

    def _add_outgoing(self, key: Key, message: bytes) -> None:
        offer = Offer.of_renewed(key.secret, self._theirs) if key.number else Offer.decode(message)
        # The first policy precedes its association. A later one follows it, or frames would drop.
        if is_first := not self.ready:
            self._ipsec.require(self._out, offer.spi, inbound=False)
        self._ipsec.add(self._out, offer.spi, offer.key(key.secret, self._theirs), inbound=False)
        self._spis_out[key.number] = offer.spi
        if not is_first:
            self._ipsec.require(self._out, offer.spi, inbound=False)

    def _remove(self, but: Iterable[int] = ()) -> None:
        for direction, spis in ((self._in, self._spis_in), (self._out, self._spis_out)):
            for number in spis.keys() - but:
                self._ipsec.remove(direction, spis.pop(number))

    def intact(self) -> bool:
        """Return True while the kernel still has all associations and policies."""
        return self._has(self._in, self._spis_in.values()) and (
            not self.ready or self._has(self._out, self._spis_out.values())
        )

    def _has(self, direction: Direction, spis: Iterable[int]) -> bool:
        required = self._ipsec.is_required(direction, inbound=direction is self._in)
        return required and all(self._ipsec.is_there(direction, spi) for spi in spis)

    def close(self) -> None:
        """Remove associations and policies. The kernel must have stopped forwarding."""
        self._remove()
        self._ipsec.allow(self._out, inbound=False)
        self._ipsec.allow(self._in, inbound=True)


class EspManager:
    """The router's use of IPsec, with the neighbours for which the kernel does not encrypt."""

    def __init__(self, vxlan_port: int) -> None:
        self.vxlan_port = vxlan_port
        self.ipsec: Ipsec | None = None
        #: Why this kernel has no IPsec; "" before :meth:`open`.
        self.refused = ""
        #: By neighbour: the connection whose frames the router has to encrypt, and the reason.
        self._given_up: dict[bytes, tuple[int, str]] = {}
        #: The associations that the previous router has left in the kernel.
        self._inherited: list[Association] = []
        self._inherited_until = time.monotonic() + INHERITED_S

    def open(self, *, remove_old: bool) -> None:
        """Open the kernel's IPsec; without it ``refused`` has the reason.

        ``remove_old`` removes the associations of an earlier router. After a handover they must
        stay: neighbours use them until they notice that heartbeats have stopped.
        """
        ipsec: Ipsec | None = None
        try:
            ipsec = Ipsec(self.vxlan_port)
            if remove_old:
                ipsec.remove_all()
            else:
                self._inherited = ipsec.own_associations()
            ipsec.test_support()
            self.ipsec = ipsec
        except PlatformError as err:
            self.refused = err.reason if err.operation == "use" else str(err)
            if ipsec is not None:
                ipsec.close()

    def close(self) -> None:
        """Remove all associations. The kernel must have stopped forwarding."""
        if self.ipsec is not None:
            self.ipsec.close()

    def remove_inherited(self, connections: Iterable[Connection], now: float) -> None:
        """Remove the previous router's associations, whose keys open all that they have sealed.

        Weave Net may use them for as long as the connection lasts that was handed over.
        """
        if self.ipsec is None or not self._inherited or now < self._inherited_until:
            return
        given_up = {conn for conn, _ in self._given_up.values()}
        in_use = {each.addr for each in connections if each.bridge_loses and each.conn in given_up}
        for each in list(self._inherited):
            if in_use.isdisjoint((each.direction.source, each.direction.target)):
                self.ipsec.remove(each.direction, each.spi)
                self._inherited.remove(each)

    def refusal(self, name: bytes, connection: Connection) -> str:
        """Return the reason why the kernel does not encrypt for a neighbour; "" if it can."""
        if connection.cipher == Cipher.GCM.label:
            return f"it is encrypted with {connection.cipher}, which is faster in the router"
        if connection.family is Family.IPV6:
            return "it is encrypted, and ESP is used over IPv4 only"
        if self.ipsec is None:
            return f"it is encrypted, and {self.refused}" if self.refused else "it is encrypted"
        conn, reason = self._given_up.get(name, (0, ""))
        return f"it is encrypted, and {reason}" if conn == connection.conn else ""

    def begin(
        self,
        keys: Renewal,
        direction: Direction,
        names: tuple[bytes, bytes],
        guard: Callable[[int], bool],
    ) -> EspLink:
        """Create the incoming association of a neighbour. ``direction`` points to it.

        Its source is "" for the kernel's choice. ``guard`` guards the interface with an index.
        ``names`` are ours and the neighbour's.

        Raises:
            NetlinkError: the interface towards the neighbour has no guard, or the kernel refused.
        """
        assert self.ipsec is not None
        there = direction.target
        path = route(there, direction.source)
        if not guard(path.interface):
            raise NetlinkError("guard", there, "cannot attach a tc filter to its interface")
        link = EspLink(self.ipsec, path.source, there, names)
        try:
            link.update(keys, b"")
        except NetlinkError:
            link.close()
            raise
        return link

    def admits_only_esp(self, addr: str) -> bool:
        """Return whether a policy drops all VXLAN from an address that did not come by ESP."""
        if self.ipsec is None or Family.of(addr) is Family.IPV6:
            return False
        return self.ipsec.is_required(Direction(addr, ""), inbound=True)

    def give_up(self, name: bytes, conn: int, reason: str) -> None:
        """Let the router encrypt for a neighbour as long as this connection lasts."""
        self._given_up[name] = conn, reason

    def take_over(self, connections: Iterable[Connection]) -> None:
        """Let the router encrypt on all connections taken over from another router.

        New associations would get the same keys that the predecessor's may have used.
        """
        for each in connections:
            if each.key:
                self._given_up[each.peer] = each.conn, "another router has used its IPsec keys"

    async def watch(self, check: Callable[[], None]) -> None:
        """Call ``check`` whenever another program changes IPsec in the kernel, until cancelled."""
        assert self.ipsec is not None
        while True:
            await anyio.wait_readable(self.ipsec.events_fd)
            if self.ipsec.changed():
                check()


def esp_mtu(mtu: int) -> int:
    """Return the longest IP packet over ESP where an encrypted sleeve datagram holds ``mtu``.

    Both add 86 bytes, but ESP also pads its content to a multiple of four.
    """
    return min(mtu, (mtu + 2) & ~3)
