"""Helpers that build DNS responders with given names, and query them."""

from __future__ import annotations

import random
from collections.abc import Callable
from ipaddress import ip_address, ip_network
from typing import Any

import dns.flags
import dns.message
import dns.name
import dns.rcode
import dns.rdatatype

from tests.nameserver.world import NOW, ONE, US
from weftnet.base.ip import Family
from weftnet.mesh.gossip.dns_wire import Name, State
from weftnet.nameserver.directory import Directory, Membership, Runtime, Scope
from weftnet.nameserver.domain import Domain
from weftnet.nameserver.responder import Responder, ScopedResponder
from weftnet.nameserver.table import NameTable

DOMAIN = dns.name.from_text("weave.local.")
ADDRESSES = {
    "web": ["10.32.0.1"],
    "Mixed": ["10.32.0.1"],
    "chk": ["10.32.0.1"],
    "form": ["10.32.0.9"],
    "multi": ["10.32.0.20", "10.32.0.21", "10.32.0.22"],
    "many": [f"10.32.1.{number}" for number in range(60)],
}


def tables(names: dict[str, list[str]], origin: int = int(ONE)) -> list[NameTable]:
    """Return the tables of both families; each keeps only the entries of its own."""
    entries = [
        (Name(f"{name}.weave.local.", origin, "c", int(ip_address(each))), State(0, 0))
        for name, addresses in names.items()
        for each in addresses
    ]
    found = [NameTable(int(US), family) for family in Family]
    for table in found:
        table.merge(entries, NOW)
    return found


def responder(names: dict[str, list[str]] = ADDRESSES, *, prefer_local: bool = False) -> Responder:
    return Responder(
        Directory(tables(names), Domain()), 1, random.Random(1), prefer_local=prefer_local
    )


def ask(
    ours: Responder, name: str, kind: str = "A", *, tcp: bool = False, **options: Any
) -> dns.message.Message:
    query = dns.message.make_query(name, kind, **options)
    response = ours.respond(query.to_wire(), tcp=tcp)
    assert response, f"{name} is left to others"
    found = dns.message.from_wire(response)
    assert query.is_response(found)
    return found


def addresses(response: dns.message.Message) -> list[str]:
    return [each.address for rrset in response.answer for each in rrset]


def scoped(*subnets: str) -> ScopedResponder:
    names = {"db": ["10.40.1.2", "10.40.2.2"], "db.shop": ["10.40.1.2"], "far": ["10.40.2.3"]}
    names["db"] += ["fd00:32::a28:102", "fd00:32::a28:202"]
    scope = Scope((Membership("weave", (*map(ip_network, subnets),)),), Runtime.DOCKER)
    return ScopedResponder(Directory(tables(names), Domain()), scope, 1, random.Random(1))


def for_all(ours: Responder) -> Callable[[str], Responder]:
    return lambda _: ours
