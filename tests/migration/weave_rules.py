"""Samples of the rules that Weave Net writes into iptables.

Ref: docs/protocol/packet-filter.md#rules-of-weave-net.
"""

from __future__ import annotations

#: Every rule of Weave Net, with and without a policy controller.
FILTER = """
-N WEAVE-NPC
-N WEAVE-NPC-EGRESS
-N WEAVE-EXPOSE
-N WEAVE-CANARY
-A INPUT -i docker0 -d 172.17.0.1/32 -p tcp -m tcp --dport 6783 -j DROP
-A INPUT -i docker0 -d 172.17.0.1/32 -p udp -m udp --dport 6784 -j DROP
-A INPUT -i docker0 -p udp -m udp --dport 53 -j ACCEPT
-A INPUT -i docker0 -p tcp -m tcp --dport 53 -j ACCEPT
-A INPUT -d 127.0.0.1/32 -p tcp -m tcp --dport 6784 -m addrtype ! --src-type LOCAL -m conntrack \
 ! --ctstate RELATED,ESTABLISHED -m comment --comment "some words" -j DROP
-A INPUT -i weave -j WEAVE-NPC-EGRESS
-A FORWARD -i docker0 -o weave -j DROP
-A FORWARD -i weave -m comment --comment "before '-j KUBE'" -j WEAVE-NPC-EGRESS
-A FORWARD -o weave -m comment --comment "before" -j WEAVE-NPC
-A FORWARD -o weave -m state --state NEW -j NFLOG --nflog-group 86
-A FORWARD -o weave -j DROP
-A FORWARD -i weave -o weave -j ACCEPT
-A FORWARD -i weave ! -o weave -j ACCEPT
-A FORWARD -o weave -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A FORWARD -o weave -j WEAVE-EXPOSE
-A WEAVE-EXPOSE -d 10.32.0.0/12 -j ACCEPT
-A WEAVE-NPC -m state --state RELATED,ESTABLISHED -j ACCEPT
"""
NAT = """
-N WEAVE
-N WEAVE-CANARY
-A POSTROUTING -j WEAVE
-A POSTROUTING -o weave -j ACCEPT
-A WEAVE -s 10.32.0.0/12 -d 224.0.0.0/4 -j RETURN
-A WEAVE -s 10.32.0.0/12 ! -d 10.32.0.0/12 -j MASQUERADE
"""
