"""An imitation of Weave Net for a real Kubernetes: its API objects, and a router in its pods.

The DaemonSet is laid out like Weave Net's. It has the containers weave and weave-npc with their
commands, the init container, and volumes with the same names and paths. The commands are test
scripts. They start our router, restricted to Weave Net's protocol. When the router ends, they leave
on the host what Weave Net would leave (:mod:`tests.weave_left`). Like Weave Net, the scripts refuse
a host that has the devices of another mode.

Ref: docs/reference/cni.md#installed-files, docs/protocol/cni.md#kubernetes;
docs/protocol/packet-filter.md#layout.
"""

from __future__ import annotations

import json
import re
import shutil
import sys
from typing import Any, Final

from tests.control.processes import ROOT
from tests.lab.kubernetes import programs, settings
from tests.lab.kubernetes.cluster import Cluster
from weftnet.base.ip import Family

MANIFEST: Final = programs.MANIFEST.read_text(encoding="utf-8")
(IMAGE,) = set(re.findall(r"image: (\S+)", MANIFEST))
#: Below /run of every host.
_DIRECTORY: Final = "weave-scripts"
_LIST: Final = {
    "cniVersion": "0.3.0",
    "name": "weave",
    "plugins": [
        {"name": "weave", "type": "weave-net", "hairpinMode": True},
        {"type": "portmap", "capabilities": {"portMappings": True}, "snat": True},
    ],
}
_INIT: Final = f"""\
#!/bin/sh -e
weft kube-init --plugin-dir /host/opt/cni/bin
[ -e /host/opt/cni/bin/portmap ] || cp /home/weave/portmap /host/opt/cni/bin
list=/host/etc/cni/net.d/10-weave.conflist
[ -e $list ] || echo '{json.dumps(_LIST)}' >$list
"""
_LAUNCH: Final = f"""\
#!/bin/sh -e
PYTHONPATH={ROOT} chroot /host {sys.executable} -m tests.weave_host no-fastdp
# what its own last life has left
[ ! -e /sys/class/net/vethwe-bridge ] || again=--adopt
leave() {{ # its place is free only when all is as it leaves it
    for each in /proc/[0-9]*; do
        [ $each = /proc/$$ ] || kill -STOP ${{each#/proc/}} || true
    done
    cp -r /host/run/weave-played /host/run/weave-left
    rm -r /host/run/weave-played
    PYTHONPATH={ROOT} chroot /host {sys.executable} -m tests.weave_left /run/weave-left/ ""
    rm -r /host/run/weave-left
    exit 0
}}
mkdir -p /host/run/weave-played /host/run/weave
# Weave Net derives its name from the machine, and so gets its range back after a rollback
name=02$(echo $HOSTNAME | md5sum | cut -c1-10 | sed 's/../:&/g')
weft launch $again --name $name --nickname $HOSTNAME --db-prefix /host/run/weave-played/ \\
    --capture packet --no-fastdp --no-masq-local --no-password \\
    --control-socket /host/run/weave/router.sock \\
    --ipalloc-range {settings.PODS[Family.IPV4]} \\
    --ipalloc-init consensus=$(echo $PEERS | wc -w) $PEERS &
router=$!
trap leave TERM
until weft expose >/dev/null 2>&1; do sleep 0.2; done
wait $router
"""
#: It reads blocked connections from the kernel's log, and does nothing here.
_CONTROLLER: Final = """\
#!/usr/bin/env python3
import signal, socket, struct, sys
signal.signal(signal.SIGTERM, lambda *_: sys.exit())
reader = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, 12)
reader.bind((0, 0))
bind = struct.pack(">BBH", 0, 0, 86) + struct.pack("=HHB3x", 5, 1, 1)
reader.send(struct.pack("=IHHII", 16 + len(bind), 4 << 8 | 1, 5, 1, 0) + bind)
while True:
    reader.recv(65536)
"""
_SCRIPTS: Final = {"init.sh": _INIT, "launch.sh": _LAUNCH, "weave-npc": _CONTROLLER}


def manifest(cluster: Cluster) -> str:
    """Return Weave Net's DaemonSet; its account and rights are those that ours has as well."""
    peers = " ".join(node.host.address for node in cluster.nodes)
    environment = [
        {"name": "HOSTNAME", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}},
        {"name": "PEERS", "value": peers},
    ]
    volumes = {
        "weavedb": "/var/lib/weave",
        "cni-bin": "/opt",
        "cni-conf": "/etc",
        "root": "/",
        "scripts": f"/run/{_DIRECTORY}",
    }
    scripts = {"name": "scripts", "mountPath": "/home/weave"}
    pod = {
        "hostNetwork": True,
        "serviceAccountName": "weave-net",
        "tolerations": [{"operator": "Exists"}],
        "initContainers": [
            _container(
                "weave-init",
                "init.sh",
                volumeMounts=[
                    {"name": "cni-bin", "mountPath": "/host/opt"},
                    {"name": "cni-conf", "mountPath": "/host/etc"},
                    scripts,
                ],
            )
        ],
        "containers": [
            _container(
                "weave",
                "launch.sh",
                env=environment,
                readinessProbe={
                    "httpGet": {"host": "127.0.0.1", "path": "/status", "port": 6784},
                    "periodSeconds": 2,
                },
                volumeMounts=[
                    {"name": "weavedb", "mountPath": "/weavedb"},
                    {"name": "root", "mountPath": "/host"},
                    scripts,
                ],
            ),
            _container("weave-npc", "weave-npc", volumeMounts=[scripts]),
        ],
        "volumes": [{"name": name, "hostPath": {"path": at}} for name, at in volumes.items()],
    }
    labels = {"name": "weave-net"}
    shape = json.dumps(
        {
            "apiVersion": "apps/v1",
            "kind": "DaemonSet",
            "metadata": {"name": "weave-net", "namespace": "kube-system", "labels": labels},
            "spec": {
                "selector": {"matchLabels": labels},
                "updateStrategy": {"type": "RollingUpdate"},
                "template": {"metadata": {"labels": labels}, "spec": pod},
            },
        }
    )
    # as people write it, for those who change it by sed
    return "---\n" + shape.replace('"type": "RollingUpdate"', "type: RollingUpdate")


def _container(name: str, script: str, **more: Any) -> dict[str, Any]:
    return {
        "name": name,
        "image": IMAGE,
        "imagePullPolicy": "Never",
        "command": [f"/home/weave/{script}"],
        "securityContext": {"privileged": True},
        **more,
    }


def prepare(cluster: Cluster) -> None:
    """Put the scripts on every host, with the plugin portmap that Weave Net's list needs."""
    for node in cluster.nodes:
        for name, text in _SCRIPTS.items():
            node.write(f"/run/{_DIRECTORY}/{name}", text)
            (node.host.run_path / _DIRECTORY / name).chmod(0o755)
        shutil.copy("/usr/lib/cni/portmap", node.host.run_path / _DIRECTORY)


async def register(cluster: Cluster) -> None:
    """Write the ConfigMap as Weave Net's pods do."""
    peers = []
    for node in cluster.nodes:
        report = json.loads(await node.host.weft_command("report", "--json"))
        peers.append({"PeerName": report["Router"]["Name"], "NodeName": node.name})
    metadata = {
        "name": "weave-net",
        "namespace": "kube-system",
        "annotations": {"kube-peers.weave.works/peers": json.dumps({"Peers": peers})},
    }
    shape = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata}
    await cluster.kubectl("delete", "--ignore-not-found", "--filename=-", stdin=json.dumps(shape))
    await cluster.kubectl("create", "--filename=-", stdin=json.dumps(shape))
