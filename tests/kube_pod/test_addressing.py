"""Tests of the rules for pods' addresses."""

from __future__ import annotations

import json
import random
from contextlib import suppress

import pytest

from weftnet.base.address_plan import parse_plan
from weftnet.base.errors import CniError
from weftnet.ipam.address import Cidr, format_address, parse_address
from weftnet.kube_pod.addressing.annotations import (
    IPS,
    STATEFUL_LABEL,
    Annotations,
    Pod,
    Rules,
    fixed_address,
    read_pod,
    reserved_by,
)

RANGE = Cidr.parse("10.32.0.0/12")
NAMESPACES = {
    "plain": Annotations(),
    "all": Annotations(subnet="10.32.0.0/12"),
    "shop": Annotations(subnet="10.40.0.0/16"),
    "twin": Annotations(subnet="10.40.0.0/16"),
    "till": Annotations(subnet="10.40.1.0/24"),
    "few": Annotations(ips="10.41.0.1-10.41.0.2"),
    "typo": Annotations(subnet="10.42.0.1/24"),
}


def choose(namespace: str, ips: str = "", subnet: str = "", ordinal: int | None = None) -> str:
    rules = Rules(RANGE, RANGE, namespace, NAMESPACES[namespace], reserved_by(NAMESPACES))
    chosen = rules.choose(Pod("uid", Annotations(ips, subnet), ordinal))
    return str(chosen) if isinstance(chosen, Cidr) else " ".join(map(format_address, chosen))


def test_what_a_pod_gets() -> None:
    assert choose("plain", "10.33.0.9, 10.33.0.1 - 10.33.0.2") == "10.33.0.9 10.33.0.1 10.33.0.2"
    assert choose("plain", "10.33.0.9,10.33.0.1-10.33.0.2", ordinal=2) == "10.33.0.2"
    assert choose("plain", subnet="10.33.0.0/24") == "10.33.0.0/24"
    assert choose("shop") == "10.40.0.0/16"
    assert choose("shop", subnet="10.40.2.0/24") == "10.40.2.0/24"
    assert choose("twin", "10.40.2.1") == "10.40.2.1"
    assert choose("till", "10.40.1.1") == "10.40.1.1"
    assert choose("few", ordinal=7) == "10.41.0.1 10.41.0.2"


@pytest.mark.parametrize(
    ("namespace", "ips", "subnet", "cause"),
    [
        ("plain", "10.33.0.1/12", "", "neither an address nor a range"),
        ("plain", "fd00::1", "", "the network has no IPv6 prefix"),
        ("plain", "10.33.0.1,", "", "neither an address nor a range"),
        ("plain", "10.33.0.2-10.33.0.1", "", "ends before it begins"),
        ("plain", "10.33.0.1-10.33.0.3,10.33.0.2", "", "repeats"),
        ("plain", "10.32.0.1-10.47.0.0", "", "more than 256"),
        ("plain", "192.0.2.1", "", "outside the pod network"),
        ("plain", "10.32.0.0", "", "outside the pod network"),
        ("plain", "10.47.255.255", "", "outside the pod network"),
        ("plain", "", "10.0.0.0/8", "outside the pod network"),
        ("plain", "", "10.33.0.0/31", "not a subnet of 4 or more"),
        ("plain", "10.33.0.1", "10.34.0.0/24", "outside its weft/subnet"),
        ("plain", "10.41.0.2", "", "reserved for the namespace few"),
        ("plain", "", "10.40.7.0/24", "reserved for the namespace shop"),
        ("shop", "10.40.1.1", "", "reserved for the namespace till"),
        ("shop", "10.33.0.1", "", "allows 10.40.0.0/16"),
        ("till", "", "10.40.0.0/16", "allows 10.40.1.0/24"),
        ("few", "10.41.0.3", "", "allows 10.41.0.1-10.41.0.2"),
        ("typo", "", "", "of the namespace typo is invalid"),
    ],
)
def test_a_refusal_names_its_cause(namespace: str, ips: str, subnet: str, cause: str) -> None:
    with pytest.raises(CniError, match=cause):
        choose(namespace, ips, subnet)


def choose_mapped(ips: str, subnet: str = "") -> Cidr | list[int]:
    plan = parse_plan("fd00:32::/56", "ipv6")
    reserved = reserved_by({"shop": Annotations(subnet="fd00:32::a28:0/112")}, plan)
    return Rules(RANGE, RANGE, "plain", Annotations(), reserved, plan).choose(
        Pod("uid", Annotations(ips, subnet))
    )


def test_a_mapped_address_is_treated_as_its_ring_address() -> None:
    first = parse_address("10.33.0.1")
    assert choose_mapped("fd00:32::a21:1 - FD00:32::10.33.0.2") == [first, first + 1]
    assert choose_mapped("10.33.0.1,fd00:32::a21:1") == [first]
    assert choose_mapped("", "fd00:32::a21:0/120") == Cidr.parse("10.33.0.0/24")


@pytest.mark.parametrize(
    ("ips", "subnet", "cause"),
    [
        ("fd00:33::a21:1", "", "choose a part of fd00:32::/96"),
        ("fd00:32::1", "", "fd00:32::1 in .* choose host addresses of fd00:32::a20:0/108"),
        ("fd00:32::a21:1,fd00:32::a21:1", "", "repeats"),
        ("fd00:32::a21:1/108", "", "neither an address nor a range"),
        ("10.40.0.1", "", "fd00:32::a28:1 is reserved for the namespace shop"),
        ("", "fd00:32::/64", "outside the pod network"),
        ("", "fd00:32::a21:0/127", "write one like fd00:32::a28:100/120"),
        ("", "fd00:32::a21:1/120", "without host bits"),
    ],
)
def test_a_refusal_in_ipv6(ips: str, subnet: str, cause: str) -> None:
    with pytest.raises(CniError, match=cause):
        choose_mapped(ips, subnet)


@pytest.mark.slow
def test_any_text_is_refused_or_stays_in_the_namespace() -> None:
    rng = random.Random(1)
    words = ["10.40.1.", "10.40.2.", "0", "7", "255", "-", ",", "/", "28", " ", "²", "\0", "::"]
    granted = []
    for _ in range(5000):
        text = "".join(rng.choices(words, k=rng.randint(1, 5)))
        with suppress(CniError):
            granted += choose("till", *rng.sample([text, ""], 2)).split()
    assert granted
    assert all(each.startswith("10.40.1.") for each in granted)


def test_only_a_stateful_pod_with_an_entry_has_a_fixed_address() -> None:
    def fixed(name: str, ips: str, label: str = STATEFUL_LABEL) -> int | None:
        shape = {"metadata": {"name": name, "labels": {label: ""}, "annotations": {IPS: ips}}}
        return fixed_address(read_pod(json.dumps(shape).encode()), parse_plan("fd00:32::/56"))

    assert fixed("db-1", "10.33.0.9,fd00:32::a21:1") == parse_address("10.33.0.1")
    assert fixed("db-1", "10.33.0.9") is fixed("db-0", "") is fixed("db-0", "typo") is None
    assert fixed("db-0", "10.33.0.9", "app") is None
