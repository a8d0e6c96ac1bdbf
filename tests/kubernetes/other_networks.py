"""Helpers that give hosts the devices, routes, rules and conflists of flannel or Calico.

The daemons of these networks do not run. The reference plugin ``bridge`` serves the pods, as it
does under flannel. Node N has 10.32.N.0/24.
"""

from __future__ import annotations

import json

from tests.lab.kubernetes import settings
from tests.lab.kubernetes.node import KubeNode
from weftnet.base.ip import Family

#: After flannel's pkg/trafficmngr/iptables, and its back end vxlan.
FLANNEL = f"""
cp /usr/lib/cni/portmap /opt/cni/bin
ip link add flannel.1 type vxlan id 1 dstport 8472 nolearning
ip address add 10.32.1.0/32 dev flannel.1
ip link set flannel.1 up
ip route add 10.32.2.0/24 via 10.32.2.0 dev flannel.1 onlink
iptables-restore --noflush <<END
*filter
:FLANNEL-FWD -
-A FORWARD -m comment --comment "flanneld forward" -j FLANNEL-FWD
-A FLANNEL-FWD -s {settings.PODS[Family.IPV4]} -j ACCEPT
COMMIT
*nat
:FLANNEL-POSTRTG -
-A POSTROUTING -m comment --comment "flanneld masq" -j FLANNEL-POSTRTG
-A FLANNEL-POSTRTG -s {settings.PODS[Family.IPV4]} ! -d 224.0.0.0/4 -j MASQUERADE
COMMIT
END
"""
#: With IP-in-IP and VXLAN at once. tunl0 is a bridge: the module ipip would change all namespaces.
CALICO = f"""
touch /etc/cni/net.d/calico-kubeconfig
ip link add tunl0 up type bridge
ip address add 10.32.3.1/32 dev tunl0
ip route add 10.32.1.0/24 via 10.99.0.1 dev tunl0 onlink proto bird
ip route add blackhole 10.32.3.0/26 proto bird
ip link add vxlan.calico up type vxlan id 4096 dstport 4789 nolearning
ip address add 10.32.4.1/32 dev vxlan.calico
ip route add 10.32.5.0/26 via 10.32.5.0 dev vxlan.calico onlink proto 80
ip route add blackhole 10.32.4.0/26 proto 80
ipset create cali40masq-ipam-pools hash:net
ipset add cali40masq-ipam-pools {settings.PODS[Family.IPV4]}
iptables-restore --noflush <<END
*filter
:cali-FORWARD -
-I FORWARD -m comment --comment "cali:wUHhoiAYhphO9Mso" -j cali-FORWARD
-A FORWARD -m comment --comment "cali:S93hcgKJrXEqnTfs" -m mark --mark 0x10000/0x10000 -j ACCEPT
-A cali-FORWARD -i cali+ -j DROP
COMMIT
*nat
:cali-POSTROUTING -
-I POSTROUTING -m comment --comment "cali:O3lYWMrLQYEMJtB5" -j cali-POSTROUTING
-A cali-POSTROUTING -m set --match-set cali40masq-ipam-pools src -j MASQUERADE
COMMIT
END
"""
#: The status that calico-node gives its Node when it ends.
CALICO_IS_DOWN = {
    "conditions": [{"type": "NetworkUnavailable", "status": "True", "reason": "CalicoIsDown"}]
}
#: Stands for the manifest of either.
MANIFEST = json.dumps({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "old"}})


async def serve_by_bridge(
    node: KubeNode, number: int, name: str, bridge: str, *, host_ports: bool = False
) -> None:
    """Give a node the list ``10-NAME.conflist``, which puts its pods on a bridge."""
    ipam = {"type": "host-local", "subnet": f"10.32.{number}.0/24"}
    plugins = [{"type": "bridge", "bridge": bridge, "isDefaultGateway": True, "ipam": ipam}]
    plugins[0]["hairpinMode"] = True
    if host_ports:
        plugins.append({"type": "portmap", "capabilities": {"portMappings": True}})
    node.write("/run/list", json.dumps({"cniVersion": "0.3.1", "name": name, "plugins": plugins}))
    script = f"""
        cd /usr/lib/cni
        cp -n bridge host-local loopback /opt/cni/bin
        cp /run/list /etc/cni/net.d/10-{name}.conflist
    """
    await node.host.run("sh", "-ec", script)
