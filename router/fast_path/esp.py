"""Encrypts the fast path's VXLAN datagrams with the kernel's IPsec (ESP), as Weave Net does.

No frame may leave unencrypted, even if another program removes security associations or policies.
Three measures prevent that, and each would be enough alone:

- The kernel forwards no frames before both ends have security associations.
- An IPsec policy makes the kernel drop datagrams for which there is no association.
- A BPF program on the underlay's interfaces, the *guard*, drops unencrypted VXLAN to a neighbour
  that uses ESP (:mod:`weftnet.linux.guards`). It is attached first and removed last.

No frame is accepted unencrypted either. An inbound policy drops such a frame. So do the fast path's
BPF programs, which require the mark that the inbound association sets.

An association that was removed is never created again. Its sequence numbers would restart from zero
under a key that was already used.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from typing import Final

import anyio

from weftnet.base.errors import NetlinkError, PlatformError
from weftnet.base.ip import Family
from weftnet.base.timer_scale import scaled
from weftnet.contract.ipc import ConnectionSpec
from weftnet.crypto.ciphers import Cipher
from weftnet.crypto.esp import Offer
from weftnet.crypto.renewal import Key, Renewal
from weftnet.linux.routes import route
from weftnet.linux.xfrm import ANY_SPI, Association, Direction, Ipsec

#: Within this time after a handover, Weftnet neighbours stop using the predecessor's associations.
INHERITED_S: Final = scaled(120.0)


class EspLink:
    """The security associations with one neighbour.

    ``here`` is our IPv4 address, and ``there`` is the neighbour's. Each key of the connection has
    one association for each direction.
    """

    def __init__(self, ipsec: Ipsec, here: str, there: str, names: tuple[bytes, bytes]) -> None:
        self._ipsec = ipsec
        self._in, self._out = Direction(there, here), Direction(here, there)
        self._ours, self._theirs = names
        self._chosen = Offer.fresh()
        #: The SPIs that are installed in the kernel, by key number.
        self._spis_in: dict[int, int] = {}
        self._spis_out: dict[int, int] = {}

    @property
    def offer(self) -> bytes:
        """The message for the neighbour with our SPI and nonce for the first (handshake) key."""
        return self._chosen.encode()

    @property
    def ready(self) -> bool:
        """True once an outgoing association exists, so that datagrams may be sent."""
        return bool(self._spis_out)

    def update(self, keys: Renewal, their_offer: bytes) -> None:
        """Make the associations match the keys. ``their_offer`` is b"" until the offer arrives.

        Raises:
            NetlinkError: the kernel refused.
            RemoteProtocolError: the neighbour's message is not a valid offer.
        """
        accepted = {key.number: key for key in keys.accepted}
        if accepted.keys() != self._spis_in.keys():
            for number in accepted.keys() - self._spis_in.keys():
                self._add_incoming(accepted[number])
            # A policy cannot name two SPIs, so it accepts any SPI while there are two keys.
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
        # For the first key, install the policy before the association, so that nothing leaves
        # unencrypted. For a later key, install the association first, or frames would be dropped.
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
    """The router's access to the kernel's IPsec. It also records where ESP cannot be used."""

    def __init__(self, vxlan_port: int) -> None:
        self.vxlan_port = vxlan_port
        self.ipsec: Ipsec | None = None
        #: Why this kernel's IPsec cannot be used; "" until :meth:`open` has failed.
        self.refused = ""
        #: The connections that must not use ESP, as connection number and reason, by neighbour.
        self._given_up: dict[bytes, tuple[int, str]] = {}
        #: The associations that the predecessor has left in the kernel.
        self._inherited: list[Association] = []
        self._inherited_until = time.monotonic() + INHERITED_S

    def open(self, *, remove_old: bool) -> None:
        """Open the kernel's IPsec. If that fails, store the reason in ``refused``.

        ``remove_old`` removes the associations of an earlier router. After a handover they must
        stay, because neighbours use them until they notice that our heartbeats have stopped.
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

    def remove_inherited(self, connections: Iterable[ConnectionSpec], now: float) -> None:
        """Remove the predecessor's associations, once INHERITED_S has passed.

        Their keys could decrypt all traffic that was sent with them, so they must not stay. The
        exception is a Weave Net neighbour, which may use them until the handed-over connection
        ends; its associations stay until then.
        """
        if self.ipsec is None or not self._inherited or now < self._inherited_until:
            return
        given_up = {conn for conn, _ in self._given_up.values()}
        in_use = {each.addr for each in connections if each.bridge_loses and each.conn in given_up}
        for each in list(self._inherited):
            if in_use.isdisjoint((each.direction.source, each.direction.target)):
                self.ipsec.remove(each.direction, each.spi)
                self._inherited.remove(each)

    def refusal(self, name: bytes, connection: ConnectionSpec) -> str:
        """Return why the kernel cannot encrypt for a neighbour; "" if it can."""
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
        """Create the inbound association for a neighbour, and return the new link.

        ``direction`` leads from us to the neighbour; a source of "" lets the kernel choose.
        ``names`` are our peer name and the neighbour's. ``guard`` takes an interface index,
        attaches the guard to that interface, and returns whether that worked.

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
        """Return whether a policy drops all VXLAN from this address that did not arrive in ESP."""
        if self.ipsec is None or Family.of(addr) is Family.IPV6:
            return False
        return self.ipsec.is_required(Direction(addr, ""), inbound=True)

    def give_up(self, name: bytes, conn: int, reason: str) -> None:
        """Stop using ESP for a neighbour. Until this connection ends, the router encrypts."""
        self._given_up[name] = conn, reason

    def take_over(self, connections: Iterable[ConnectionSpec]) -> None:
        """Do not use ESP on the connections that were taken over in a handover.

        New associations would get the same keys that the predecessor's associations may have used.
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
    """Return the overlay MTU over ESP, for a path on which the encrypted sleeve has ``mtu``.

    Both encapsulations add 86 bytes, but ESP also pads its payload to a multiple of four bytes.
    """
    return min(mtu, (mtu + 2) & ~3)
