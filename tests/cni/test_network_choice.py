"""Table-driven tests of which network a CNI configuration selects."""

from __future__ import annotations

from ipaddress import IPv4Address, IPv4Network, ip_address, ip_interface
from typing import Any

import pytest
from msgspec.structs import replace

from weftnet.base.errors import CniError
from weftnet.cni.config import WeaveIpamConfig
from weftnet.cni.network_choice import (
    Action,
    Configuration,
    Decision,
    Known,
    Mode,
    check_required,
    decide,
    mode_of,
    outdated,
)
from weftnet.contract.networks import NamedNetwork, NetworkRequest
from weftnet.ipam.mapping import AddressMapping

DEFAULT, WIDE, ONE, PART, TWO = map(
    IPv4Network, ("10.32.0.0/12", "10.32.0.0/16", "10.32.8.0/24", "10.32.8.0/25", "10.32.9.0/24")
)
GATEWAY = IPv4Address("10.32.8.1")
SHOP = NamedNetwork("shop", ONE)
OPEN_SHOP = replace(SHOP, isolated=False)
OTHER = NamedNetwork("other", ONE)
UNCERTAIN = "hosts without named networks may have containers on it"


def config(
    subnet: IPv4Network | None = None,
    *,
    name: str = "shop",
    gateway: IPv4Address | None = None,
    ip: str = "",
    **keys: Any,
) -> Configuration:
    static = ((ip_interface if "/" in ip else ip_address)(ip),) if ip else ()
    ipam = WeaveIpamConfig(subnet, gateway, None, static, 10.0)
    return Configuration(
        name, ipam, AddressMapping(universe=DEFAULT, default_subnet=DEFAULT), **keys
    )


def known(*networks: NamedNetwork, **facts: bool) -> Known:
    named = next((one for one in networks if one.name == "shop"), None)
    return Known(named, networks, [one for one in networks if one.isolated], **facts)


def isolated(subnet: IPv4Network | None = None, **settings: Any) -> NetworkRequest:
    return NetworkRequest("shop", subnet, **settings)


def as_open(subnet: IPv4Network) -> NetworkRequest:
    return NetworkRequest("shop", subnet, isolated=False)


@pytest.mark.parametrize(
    ("given", "facts", "mode"),
    [
        (config(), known(), Mode.PREFERRED),
        (config(name="weave"), known(), Mode.IGNORED),
        (config(is_pod=True), known(SHOP, is_inherited=True), Mode.IGNORED),
        (config(), known(SHOP, is_inherited=True), Mode.INHERITED),
        (config(ONE, is_pod=True), known(SHOP), Mode.PREFERRED),
        (config(ONE), known(SHOP, is_inherited=True), Mode.PREFERRED),
        (config(ONE), known(OTHER, is_inherited=True), Mode.INHERITED),
        (config(needs_network=True, is_pod=True), known(is_inherited=True), Mode.REQUIRED),
    ],
)
def test_what_a_name_means(given: Configuration, facts: Known, mode: Mode) -> None:
    assert mode_of(given, facts) is mode


DECISIONS = {
    "a pod": (config(is_pod=True), known(), Decision(Action.SKIP, as_open(DEFAULT))),
    "an inherited name": (
        config(TWO),
        known(is_inherited=True),
        Decision(Action.RECORD, as_open(TWO)),
    ),
    "a required network, whatever the peers": (
        config(needs_network=True, internal=True),
        known(may_be_in_use=True),
        Decision(Action.JOIN, isolated(internal=True)),
    ),
    "a new name": (config(), known(), Decision(Action.JOIN, isolated())),
    "a new name with its addresses": (
        config(ONE, gateway=GATEWAY, ip="10.32.8.7"),
        known(),
        Decision(Action.JOIN, isolated(ONE, gateway=GATEWAY)),
    ),
    "a new name next to Weave Net": (
        config(TWO),
        known(OTHER, may_be_in_use=True),
        Decision(Action.RECORD, as_open(TWO), UNCERTAIN),
    ),
    "the same around an isolated subnet": (
        config(WIDE),
        known(OTHER, may_be_in_use=True),
        Decision(Action.SKIP, as_open(WIDE), UNCERTAIN),
    ),
    "an isolated network": (config(), known(SHOP), Decision(Action.JOIN, isolated())),
    "a gateway of the host's own": (
        config(ONE, gateway=GATEWAY),
        known(SHOP),
        Decision(Action.JOIN, isolated(ONE)),
    ),
    "an open network": (config(), known(OPEN_SHOP), Decision(Action.JOIN, isolated())),
    "the second subnet of an open name": (
        config(),
        known(OPEN_SHOP, replace(OPEN_SHOP, subnet=DEFAULT)),
        Decision(Action.JOIN, as_open(DEFAULT)),
    ),
    "another subnet than the open network's": (
        config(TWO),
        known(OPEN_SHOP),
        Decision(Action.SKIP, as_open(TWO)),
    ),
}


@pytest.mark.parametrize(("given", "facts", "decision"), DECISIONS.values(), ids=DECISIONS)
def test_decisions(given: Configuration, facts: Known, decision: Decision) -> None:
    assert decide(mode_of(given, facts), given, facts) == decision


@pytest.mark.parametrize("subnet", [ONE, PART])
def test_an_open_network_cannot_lie_in_an_isolated_one(subnet: IPv4Network) -> None:
    with pytest.raises(CniError, match=f'{ONE} is the subnet of the network "other"'):
        decide(Mode.PREFERRED, config(subnet), known(OTHER, may_be_in_use=True))


@pytest.mark.parametrize(
    ("given", "facts", "reason"),
    [
        (config(ip="10.32.1.7"), known(OTHER), "the address 10.32.1.7 needs ipam.subnet"),
        (config(ONE, ip="10.32.9.7/24"), known(SHOP), "is not an address of its subnet"),
        (config(TWO), known(SHOP), f"ipam.subnet is {TWO}, but the network has {ONE}"),
    ],
)
def test_a_configuration_that_cannot_be_isolated_is_refused(
    given: Configuration, facts: Known, reason: str
) -> None:
    with pytest.raises(CniError, match="does not fit") as caught:
        decide(mode_of(given, facts), given, facts)
    assert reason in caught.value.details


@pytest.mark.parametrize(
    ("given", "facts", "expected"),
    [
        (config(), known(SHOP), []),
        (config(ONE), known(SHOP), []),
        (config(TWO), known(SHOP), [SHOP]),
        (config(gateway=GATEWAY), known(SHOP), [SHOP]),
        (config(gateway=GATEWAY), known(OPEN_SHOP), []),
        (config(internal=True), known(SHOP), [SHOP]),
        (config(), known(loser := replace(SHOP, conflict="lost")), [loser]),
        (config(PART), known(OTHER), [OTHER]),
        (config(WIDE), known(OTHER), []),
    ],
)
def test_outdated_networks(
    given: Configuration, facts: Known, expected: list[NamedNetwork]
) -> None:
    assert outdated(given, facts) == expected


@pytest.mark.parametrize(
    ("given", "network", "refusal"),
    [
        (config(ip="10.32.8.7"), SHOP, ""),
        (config(ip="10.32.9.7"), OPEN_SHOP, ""),
        (config(ip="10.32.9.7"), SHOP, "does not fit"),
        (config(ip="10.32.8.7/16"), SHOP, "does not fit"),
        (config(internal=True), OPEN_SHOP, "is not isolated"),
    ],
)
def test_a_required_network(given: Configuration, network: NamedNetwork, refusal: str) -> None:
    if refusal:
        with pytest.raises(CniError, match=refusal):
            check_required(given, network)
    else:
        check_required(given, network)
