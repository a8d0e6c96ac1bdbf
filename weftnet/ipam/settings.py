"""This module parses the ``--ipalloc-*`` options, and turns them into the allocator's options.

``--ipalloc-range ""`` turns address allocation off.

Ref: docs/protocol/addresses.md#initialising-the-ring.
"""

from __future__ import annotations

import time
from ipaddress import IPv4Network
from typing import Final

import msgspec

from weftnet.base.address_plan import AddressPlan, parse_plan
from weftnet.base.errors import OptionError
from weftnet.base.names import UNKNOWN_PEER, PeerName
from weftnet.ipam.address import AddressError, Cidr, parse_universe
from weftnet.ipam.mapping import AddressMapping
from weftnet.ipam.options import AllocatorOptions, Mode
from weftnet.options.node import IpamOptions

#: The largest number of peers that can vote.
_PEERS_MAX: Final = 10_000
#: A machine with a shorter uptime than this has just booted, and may have been reinstalled.
_BOOTED_S: Final = 300.0
#: Seconds that a node without configured peers waits on such a machine before it seeds the ring
#: alone. Hosts that knew the node before connect within this time, and bring their ring.
_BOOT_DELAY_S: Final = 8.0
_INIT: Final = "--ipalloc-init"


class IpamSettings(msgspec.Struct, frozen=True):
    """The range and how its ring is seeded; see :class:`weftnet.ipam.options.AllocatorOptions`."""

    universe: Cidr
    default_subnet: Cidr
    mode: Mode = Mode.CONSENSUS
    expected: int = 0
    seeds: tuple[PeerName, ...] = ()
    in_cluster: bool = False

    def mapping(self, plan: AddressPlan) -> AddressMapping:
        """Return the translation between interface addresses and this range's ring addresses."""
        universe, default = tuple(self.universe), tuple(self.default_subnet)
        return AddressMapping(plan, IPv4Network(universe), IPv4Network(default))

    def options(self, name: PeerName, nick: str, uid: int) -> AllocatorOptions:
        """Return the allocator's options for the peer ``name``.

        ``uid`` is the random ID of this process run, which the mesh announces.
        """
        return AllocatorOptions(
            name=name,
            nick=nick,
            uid=uid,
            universe=self.universe,
            default_subnet=self.default_subnet,
            mode=self.mode,
            expected=self.expected,
            seeds=self.seeds,
            unix_now=int(time.time()),
            boot_delay_s=_BOOT_DELAY_S if _uptime_s() < _BOOTED_S else 0.0,
            in_cluster=self.in_cluster,
        )


def _uptime_s() -> float:
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def parse_allocation(
    options: IpamOptions, *, in_cluster: bool
) -> tuple[IpamSettings | None, AddressPlan]:
    """Parse all options of address allocation; see :func:`parse_ipam`. Raises ConfigError."""
    # On Kubernetes the API server decides which node seeds the ring, unless --ipalloc-init is set.
    init = options.ipalloc_init or ("observer" if in_cluster and options.ipalloc_range else "")
    settings = parse_ipam(options.ipalloc_range or "", options.ipalloc_default_subnet, init)
    plan = parse_plan(options.ipalloc_range6, options.ip_families)
    if settings is None and plan.prefix is not None:
        raise OptionError("--ipalloc-range6", "needs a range; give --ipalloc-range, too")
    return settings and msgspec.structs.replace(settings, in_cluster=in_cluster), plan


def parse_ipam(range_text: str, subnet_text: str, init_text: str) -> IpamSettings | None:
    """Parse ``--ipalloc-range``, ``--ipalloc-default-subnet`` and ``--ipalloc-init``.

    Return None if the range is "", which turns address allocation off.

    Raises:
        ConfigError: an option is wrong, or does not fit the others.
    """
    if not range_text:
        for option, text in (("--ipalloc-default-subnet", subnet_text), (_INIT, init_text)):
            if text:
                raise OptionError(option, "needs a range; give --ipalloc-range, too")
        return None
    universe = _parse("--ipalloc-range", range_text, universe=True)
    subnet = universe
    if subnet_text:
        subnet = _parse("--ipalloc-default-subnet", subnet_text)
        if not subnet.range.overlaps(universe.range):
            raise OptionError(
                "--ipalloc-default-subnet",
                f"{subnet} lies outside the range {universe}; choose one inside",
            )
    mode, expected, seeds = _parse_init(init_text)
    return IpamSettings(universe, subnet, mode, expected, seeds)


def _parse(option: str, text: str, *, universe: bool = False) -> Cidr:
    try:
        return parse_universe(text) if universe else Cidr.parse_subnet(text)
    except AddressError as err:
        raise OptionError(
            option, f'{err}; write a network as "10.32.0.0/12", /30 or larger'
        ) from err


def _parse_init(text: str) -> tuple[Mode, int, tuple[PeerName, ...]]:
    word, equals, value = text.partition("=")
    match word:
        case "observer" if not equals:
            return Mode.OBSERVER, 0, ()
        case "seed":
            seeds = _parse_seeds(value)
            return (Mode.SEED, 0, seeds) if seeds else (Mode.CONSENSUS, 0, ())
        case "" | "consensus":
            return Mode.CONSENSUS, _parse_count(value) if equals else 0, ()
        case _:
            raise OptionError(
                _INIT,
                f'"{text}" is not a valid value; use consensus, consensus=N, '
                "seed=NAME,NAME or observer",
            )


def _parse_count(text: str) -> int:
    """Parse the number of peers. As in Weave Net, any value below 1 gives 0, meaning "guess"."""
    try:
        if not text.removeprefix("-").isascii() or len(text) > 12:
            raise ValueError
        count = int(text)
    except ValueError:
        raise OptionError(_INIT, f'consensus={text}: "{text}" is not a number of peers') from None
    if count > _PEERS_MAX:
        raise OptionError(_INIT, f"consensus={count}: at most {_PEERS_MAX} peers")
    return max(count, 0)


def _parse_seeds(text: str) -> tuple[PeerName, ...]:
    found: dict[PeerName, None] = {}
    for part in filter(None, text.split(",")):
        try:
            name = PeerName.parse(part)
        except ValueError as err:
            raise OptionError(_INIT, f'seed: {err}; write names like "ce:01:00:00:00:01"') from err
        if name == UNKNOWN_PEER:
            raise OptionError(_INIT, f"seed: {name} is not a valid peer name")
        found[name] = None
    if len(found) > _PEERS_MAX:
        raise OptionError(_INIT, f"seed: at most {_PEERS_MAX} peers")
    return tuple(found)
