"""A ClusterIP Service in front of a benchmark's server, with kube-proxy's iptables rules.

Ref: Kubernetes, pkg/proxy/iptables/proxier.go. The rules' comments and counters are left out.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from bench.system.load import REQUEST_PORT, Pair
from weftnet.lab import plan
from weftnet.lab.host import Host

CLUSTER_IP: Final = "10.96.0.80"
_POD_RANGE: Final = "10.32.0.0/12"
_NEW: Final = "-m conntrack --ctstate NEW"
_MARKED: Final = "--mark 0x4000/0x4000"


def _rules(endpoint: str) -> str:
    """Return the input of ``iptables-restore`` for one Service with one endpoint."""
    service = f"-d {CLUSTER_IP}/32 -p tcp -m tcp --dport {REQUEST_PORT}"
    return f"""\
*filter
:KUBE-EXTERNAL-SERVICES -
:KUBE-FIREWALL -
:KUBE-FORWARD -
:KUBE-NODEPORTS -
:KUBE-PROXY-FIREWALL -
:KUBE-SERVICES -
-A INPUT {_NEW} -j KUBE-PROXY-FIREWALL
-A INPUT -j KUBE-NODEPORTS
-A INPUT {_NEW} -j KUBE-EXTERNAL-SERVICES
-A INPUT -j KUBE-FIREWALL
-A FORWARD {_NEW} -j KUBE-PROXY-FIREWALL
-A FORWARD -j KUBE-FORWARD
-A FORWARD {_NEW} -j KUBE-SERVICES
-A FORWARD {_NEW} -j KUBE-EXTERNAL-SERVICES
-A OUTPUT {_NEW} -j KUBE-PROXY-FIREWALL
-A OUTPUT {_NEW} -j KUBE-SERVICES
-A OUTPUT -j KUBE-FIREWALL
-A KUBE-FIREWALL ! -s 127.0.0.0/8 -d 127.0.0.0/8 -m conntrack \
! --ctstate RELATED,ESTABLISHED,DNAT -j DROP
-A KUBE-FORWARD -m conntrack --ctstate INVALID -j DROP
-A KUBE-FORWARD -m mark {_MARKED} -j ACCEPT
-A KUBE-FORWARD -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
COMMIT
*nat
:KUBE-MARK-MASQ -
:KUBE-NODEPORTS -
:KUBE-POSTROUTING -
:KUBE-SEP-BENCH -
:KUBE-SERVICES -
:KUBE-SVC-BENCH -
-A PREROUTING -j KUBE-SERVICES
-A OUTPUT -j KUBE-SERVICES
-A POSTROUTING -j KUBE-POSTROUTING
-A KUBE-MARK-MASQ -j MARK --or-mark 0x4000
-A KUBE-POSTROUTING -m mark ! {_MARKED} -j RETURN
-A KUBE-POSTROUTING -j MARK --xor-mark 0x4000
-A KUBE-POSTROUTING -j MASQUERADE --random-fully
-A KUBE-SERVICES {service} -j KUBE-SVC-BENCH
-A KUBE-SERVICES -m addrtype --dst-type LOCAL -j KUBE-NODEPORTS
-A KUBE-SVC-BENCH ! -s {_POD_RANGE} {service} -j KUBE-MARK-MASQ
-A KUBE-SVC-BENCH -j KUBE-SEP-BENCH
-A KUBE-SEP-BENCH -s {endpoint}/32 -j KUBE-MARK-MASQ
-A KUBE-SEP-BENCH -p tcp -m tcp -j DNAT --to-destination {endpoint}:{REQUEST_PORT}
COMMIT
"""


async def create(pair: Pair, hosts: Sequence[Host]) -> Pair:
    """Set up a pair's hosts as Nodes are; return the pair with the Service as its destination.

    Raises:
        WeftError: a host cannot be exposed, or refuses the rules.
    """
    rules = _rules(pair.server.ipv4).encode()
    for host, container in zip(hosts, (pair.client, pair.server), strict=True):
        gateway = plan.container_address(host.index, 254)
        host.sysctl({"net/ipv4/ip_forward": 1})
        await host.expose(f"{gateway}/{plan.OVERLAY_PREFIX_LEN}")
        await host.run("iptables-restore", "--noflush", stdin=rules)
        container.ip(f"route add default via {gateway}")
    return replace(pair, cluster_ip=CLUSTER_IP)
