"""The table of all fuzz targets, by name.

A target must return for any bytes. Every exception that it raises is a finding.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from tests.fuzz import addresses, core, dns, members, networks, packet_filters, text, wire

TARGETS: Final[dict[str, Callable[[bytes], None]]] = {
    "control_link": wire.control_link,
    "core": core.core,
    "datagram": wire.datagram,
    "denials": wire.denials,
    "detour": wire.detour,
    "dns_gossip": dns.dns_gossip,
    "dns_gossip6": dns.dns_gossip6,
    "dns_query": dns.dns_query,
    "dns_response": dns.dns_response,
    "envelope": wire.envelope,
    "features": wire.features,
    "frames": wire.frames,
    "gob": wire.gob_stream,
    "intro": wire.intro,
    "ipam_delta": addresses.ipam_delta,
    "ipam_peer": wire.ipam_peer,
    "ipam_state": wire.ipam_state,
    "lease_messages": addresses.lease_messages,
    "stream_ticket": wire.stream_ticket,
    "key_handshake": members.key_handshake,
    "key_renewal": wire.key_renewal,
    "listings": packet_filters.listings,
    "members": members.members,
    "names": text.names,
    "password": text.password,
    "packet_log": wire.packet_log,
    "path_offers": wire.path_offers,
    "api_list": text.api_list,
    "networks": networks.networks,
    "peer_info": wire.peer_info,
    "peers_file": text.peers_file,
    "ping": wire.ping,
    "pods": wire.pods,
    "policies": text.policies,
    "tcp": wire.tcp,
    "token": members.token,
    "update": wire.update,
}
