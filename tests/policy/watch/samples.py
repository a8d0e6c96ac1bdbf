"""Sample denials, and the policies that cause them."""

from __future__ import annotations

from weftnet.linux.packet_filter.packet_log import LoggedPacket
from weftnet.policy.rules.evaluator import Rules
from weftnet.policy.rules.model import Direction, Pod, PodSelector, Policy, Tier
from weftnet.policy.watch.records import Denial

WEB, DB, SCANNER = "10.32.0.1", "10.32.0.2", "10.32.0.3"
CLOSED = "NetworkPolicy shop/closed isolates it, and none of its rules matches"


class SampleShop:
    """Three pods, of which those in ``shop`` are isolated. ``ports`` has pods' addresses."""

    def __init__(self) -> None:
        subject = PodSelector(namespace="shop")
        closed = Policy(Tier.NETWORK, "closed", subject, {Direction.INGRESS: ()}, "shop")
        self.rules = Rules.of([closed], {})
        self.ports: dict[str, str] = {}
        self._pods = {WEB: Pod("shop", "web"), DB: Pod("shop", "db"), SCANNER: Pod("lab", "scan")}

    def pod_at(self, address: str) -> Pod | None:
        return self._pods.get(address)

    def pod_on(self, port_name: str) -> Pod | None:
        return self._pods.get(self.ports.get(port_name, ""))


def packet(source: str = WEB, port: int = 80, prefix: str = "ingress logged") -> LoggedPacket:
    """Return a packet to the database, as the kernel logs it."""
    return LoggedPacket(prefix, source, DB, "TCP", 40000, port)


def denial(source: str = "shop/web", port: int = 80) -> Denial:
    """Return a denied connection to the database."""
    return Denial(0, 1e9, "TCP", source, WEB, "shop/db", DB, port, "ingress", CLOSED)
