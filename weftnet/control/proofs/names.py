"""Checks for ``weft doctor`` that the name server answers the host and its containers. Blocking."""

from __future__ import annotations

import socket
from collections.abc import Sequence
from functools import partial
from ipaddress import ip_address
from typing import Final

import dns.exception
import dns.message
import dns.rcode

from weftnet.base.ip import Address, split_host_port
from weftnet.base.text import list_some
from weftnet.control.proofs.exchange import Probe, Sender, exchange
from weftnet.doctor.check import FAIL, OK, WARN, Check, Opening
from weftnet.nameserver.forwarder import PORT
from weftnet.nameserver.status import NamesView

NAME: Final = "name server"
#: A name in the node's own domain, so that the query is never forwarded.
_LABEL: Final = "weft-doctor"
_TIMEOUT_S: Final = 2.0
_ADDRESSES_MAX: Final = 8
_LOOPBACK: Final = {4: ip_address("127.0.0.1"), 6: ip_address("::1")}


def prove_names(names: NamesView, host: Sender, senders: Sequence[Sender]) -> Check:
    """Query each address of the server from the host, and from the containers in its subnet.

    Raises:
        OSError, PlatformError: a socket cannot be opened.
    """
    if not names.addresses:
        return Check(NAME, OK, "it has no address on this host, so it was not queried")
    query = dns.message.make_query(f"{_LABEL}.{names.domain}", "A")
    # The probes and their senders' labels, by server and by whether the senders are containers.
    probes: dict[tuple[str, bool], list[tuple[Probe, str]]] = {}
    for text in names.addresses[:_ADDRESSES_MAX]:
        server, port = _server(text)
        clients = [(host, server)]
        clients += [
            (sender, own.ip)
            for sender in senders
            for own in sender.addresses
            if server in own.network
        ]
        for client, source in clients:
            if (sock := client.open(source, socket.SOCK_DGRAM)) is not None:
                probe = Probe(sock, (str(server), port), query.to_wire(), partial(_answers, query))
                probes.setdefault((text, client is not host), []).append((probe, client.label))
    exchange((probe for group in probes.values() for probe, _ in group), _TIMEOUT_S)
    result = Check(NAME, OK, f"it responds at {list_some(names.addresses)}")
    for (text, from_containers), sent in sorted(probes.items(), key=lambda each: not each[0][1]):
        counted = [(one, label) for one, label in sent if not (from_containers and one.is_refused)]
        if not (lost := [label for one, label in counted if not one.is_answered]):
            continue
        if len(lost) == len(counted):
            return _failure(text, host.ifname, from_containers=from_containers)
        detail = f"queries from {list_some(lost)} to {text} get no response"
        remedy = "if no other check names the container, look at its firewall and the host's rules"
        result = Check(NAME, WARN, detail, remedy)
    return result


def _server(text: str) -> tuple[Address, int]:
    host, port = split_host_port(text)
    address = ip_address(host)
    return _LOOPBACK[address.version] if address.is_unspecified else address, int(port or PORT)


def _answers(query: dns.message.Message, data: bytes) -> bool:
    try:
        response = dns.message.from_wire(data)
    except dns.exception.DNSException:
        return False
    return query.is_response(response) and response.rcode() in (
        dns.rcode.NOERROR,
        dns.rcode.NXDOMAIN,
    )


def _failure(address: str, bridge: str, *, from_containers: bool) -> Check:
    if not from_containers:
        remedy = "let this host's firewall accept DNS from lo; 'nft list ruleset' shows its rules"
        return Check(NAME, FAIL, f"queries from this host to {address} get no response", remedy)
    server, port = _server(address)
    opening = Opening(dict.fromkeys(("udp", "tcp"), str(port)), str(server), bridge)
    detail = f"queries from containers to {address} get no response"
    return Check(NAME, FAIL, detail, f"open {opening} to the bridge {bridge}", opening=opening)
