"""Run a release's nodes, and copy their state directories into ``stored/COMMIT/``. Needs root.

    PATH=$PATH:$PWD/build/bin .venv/bin/python -m tests.state.record 7cba2079

``host/`` is of a node with Docker, CNI networks and a peer, ``pod/`` of one in Kubernetes.
``admin/``, ``member/`` and ``revoked/`` are of one network with host keys and networks by name, and
``tokens.json`` has that admin's tokens. All nodes are dual-stack; the members take the prefix and
the DNS domain from their admin. ``compose/`` has the nodes and Docker's database of networks of two
hosts with Compose projects, and ``podman/`` has a node and podman's files of three networks.

The steps are those for the latest release. Further arguments select some of these directories.

The state file becomes an SQL dump, the machine's boot id becomes ``BOOT``, the installation's path
becomes the package's, and private keys are left out; nothing else is changed. Ids and times differ
in each run, so a release is recorded once.
"""

from __future__ import annotations

import json
import lzma
import socket
import sqlite3
import sys
from contextlib import ExitStack, closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import anyio
import dns.message

from tests.cluster.server import CLUSTER_POLICIES, NAMESPACES, PODS, POLICIES
from tests.cni.calls.runtime import Pod
from tests.netns.addresses import until_one_ring
from tests.netns.kube import Cluster
from tests.policy.domains.packets import response
from tests.releases import built
from tests.runtimes.docker import Docker, start_dockers
from tests.runtimes.docker_driver import OURS, SERVER, until_network
from tests.runtimes.host import RuntimeLabHost, wait_for_cleanup
from tests.runtimes.netavark import Podman5
from tests.runtimes.test_docker_networks import POOLS, compose, launch, together
from tests.state.support import (
    BOOT,
    DOCKER_NETWORKS,
    DOMAIN,
    PASSWORD,
    PREFIX,
    ROLES,
    RUN,
    STORED,
    write_host_key,
)
from tests.waiting import until
from weftnet.base.names import PeerName
from weftnet.kube_pod.addressing.annotations import IPS, STATEFUL_LABEL, SUBNET
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab
from weftnet.linux.boot import boot_id
from weftnet.linux.netns import Netns
from weftnet.policy.knowledge import snapshot

RESOLVER = "198.18.53.1"
NETAVARK = {
    "container_id": "published",
    "container_name": "published",
    "port_mappings": [{"host_port": 8080, "container_port": 80}],
    "network": {
        "name": "podman",
        "driver": "weave",
        "subnets": [{"subnet": "10.32.4.0/24"}],
        "ipam_options": {"driver": "weave"},
        "options": {"routerSocket": "/run/cni.sock"},
    },
    "network_options": {"interface_name": "eth0"},
}
POLICY = {
    "metadata": {"namespace": "shop", "name": "db"},
    "spec": {
        "podSelector": {"matchLabels": {"app": "db-0"}},
        "ingress": [
            {
                "from": [
                    {"podSelector": {"matchLabels": {"app": "web"}}},
                    {"ipBlock": {"cidr": "198.51.100.0/24", "except": ["198.51.100.128/25"]}},
                    {"ipBlock": {"cidr": "2001:db8::/32"}},
                ],
                "ports": [{"port": 5432}],
            }
        ],
    },
}
CLUSTER_POLICY = {
    "metadata": {"name": "names"},
    "spec": {
        "tier": "Admin",
        "priority": 7,
        "subject": {"namespaces": {"matchLabels": {"team": "sales"}}},
        "egress": [
            {"action": "Accept", "to": [{"domainNames": ["*.a.example"]}]},
            {"action": "Accept", "to": [{"nodes": {}}]},
            {"action": "Deny", "to": [{"networks": ["203.0.113.0/24"]}]},
        ],
    },
}
#: It denies pods that the node does not watch, so policy.state gets format 2.
DENY_PODS = {
    "metadata": {"name": "closed"},
    "spec": {
        "tier": "Admin",
        "priority": 8,
        "subject": {"namespaces": {"matchLabels": {"team": "audit"}}},
        "ingress": [{"action": "Deny", "from": [{"namespaces": {}}]}],
    },
}


async def record_host(code: Path, scratch: Path, target: Path) -> None:
    async with Lab(2, containers=0) as lab:
        await run_release(lab, code, scratch)
        copy(lab.hosts[0], target)


async def run_release(lab: Lab, code: Path, scratch: Path) -> Docker:
    """Give the first of two nodes every kind of container and address, then stop that node."""
    host, peer = lab.hosts
    (docker,) = await start_dockers(host)
    await host.run(sys.executable, str(code / "cni/stub/build.py"), str(scratch / "weave"))
    for name in ("weave-net", "weave-ipam", "weft-host-local"):
        (scratch / name).symlink_to("weave")
    for each, other in ((host, peer), (peer, host)):
        each.code = code
        await each.start_weft(
            "--ipalloc-range6", PREFIX, peers=[other.address], password=PASSWORD, attach=False
        )
    await host.wait_established(1)
    await until_network(docker)
    for bridge in ("br1", "br2"):
        host.ip(f"link add {bridge} up type bridge")

    async def weft(line: str) -> None:
        await host.ask_weft(*line.split())

    async def cni(command: str, name: str, plugin: str = "weave-net", **keys: Any) -> None:
        if command == "ADD":
            await host.run("ip", "netns", "add", name)
        config = {"cniVersion": "1.0.0", "name": f"net-{name}", "type": plugin}
        config |= {"routerSocket": "/run/cni.sock", "pendingDir": "/run/pending-del", **keys}
        await call_plugin(host, scratch / plugin, command, name, f"/run/netns/{name}", config)

    await weft("expose -h gate")
    await weft("expose --without-masquerade 10.32.3.254/24")
    await weft("expose 10.2.1.1/24 fd00:99::1/64")
    await weft("dns-add 192.0.2.7 2001:db8::7 -h printer")

    app = "-d weave --ipam-driver=weave --ipv6 --subnet=10.32.3.0/24 --gateway=10.32.3.254"
    app += " --subnet=fd00:32::a20:300/120 --gateway=fd00:32::a20:3fe"
    app += " -o works.weave.multicast=false -o com.docker.network.driver.mtu=1300"
    await docker("network", "create", *app.split(), "app")
    await docker("run", "-d", "--net=app", "--name=db", "--ip=10.32.3.7", *SERVER)

    async def is_named() -> bool:  # as db, or since networks have names as db.app
        return "10.32.3.7" in await host.ask_weft("status", "dns")

    await until(is_named)

    await host.run("ip", "netns", "add", "published")
    await host.run(
        str(scratch / "weave"), "setup", "/run/netns/published", stdin=json.dumps(NETAVARK).encode()
    )
    await cni("ADD", "ended")
    await cni("ADD", "side", bridge="br1", ipam={"subnet": "10.32.5.0/24"})
    ranges = [[{"subnet": "10.60.1.0/24"}], [{"subnet": "fd00:60::/64"}]]
    local = {"type": "host-local", "ranges": ranges, "dataDir": "/run/h1/networks"}
    await cni("ADD", "local", bridge="br2", ipam=local)
    await cni(
        "ADD", "lent", "weft-host-local", ipam=local | {"ranges": [[{"subnet": "10.61.1.0/24"}]]}
    )
    await cni("ADD", "foreign", "weave-ipam", ipam={"type": "weave-ipam"})

    # `hide` keeps an address allocated while a container has it as its gateway
    await weft("expose 10.32.6.1/24")
    await host.run("ip", "netns", "add", "blue")
    await weft("attach 10.32.6.2/24 blue")
    await host.run("ip", "-n", "blue", "route", "add", "default", "via", "10.32.6.1")
    await weft("hide 10.32.6.1/24")

    for name in ("web", "job"):
        await docker("run", "-d", "--net=none", f"--name={name}", *SERVER)
    await weft("attach -h shop --rewrite-hosts --add-host mail:192.0.2.25 --mtu 1350 web")
    await weft("attach --bridge br2 --without-dns 10.60.1.77/24 job")
    await weft("attach --bridge br1 --name eth1 --without-dns 10.62.0.1/24 job")
    await docker("stop", "job")

    await host.stop_weft()
    await cni("DEL", "ended")
    return docker


async def call_plugin(
    host: Host, plugin: Path, command: str, name: str, netns: str, config: dict[str, Any]
) -> None:
    """Run a CNI plugin for the container ``name``."""
    environment = {
        "CNI_COMMAND": command,
        "CNI_CONTAINERID": name,
        "CNI_NETNS": netns,
        "CNI_IFNAME": "eth0",
        "CNI_PATH": "/opt/cni/bin",
        "PATH": "/usr/bin",
    }
    await host.run(str(plugin), stdin=json.dumps(config).encode(), env=environment)


async def record_pod(code: Path, scratch: Path, target: Path) -> None:
    async with Lab(2, containers=0) as lab:
        host, other = lab.hosts
        with Cluster(lab, scratch) as cluster, ExitStack() as stack:
            api = cluster.api.collections
            shop = {"labels": {"team": "sales"}, "annotations": {SUBNET: "10.32.7.0/24"}}
            api[NAMESPACES].put({"metadata": {"name": "shop", **shop}})
            api[POLICIES].put(POLICY)
            api[CLUSTER_POLICIES].put(CLUSTER_POLICY)
            api[CLUSTER_POLICIES].put(DENY_PODS)
            for each in (host, other):  # the other one, so that policy.state has a Node's record
                each.code = code
                cluster.join(each)
                cluster.start(
                    each, IPALLOC_RANGE6=PREFIX, POLICY_RESOLVERS=RESOLVER, WEFT_HOST_KEYS="1"
                )
                await cluster.serving(each)
            for name, labels, fixed in (
                ("db-0", {STATEFUL_LABEL: "db-0"}, {IPS: "10.32.7.20-10.32.7.21"}),
                ("web", {}, {}),
            ):
                meta = {"namespace": "shop", "name": name, "uid": f"uid-{name}"}
                more = {"labels": {"app": name, **labels}, "annotations": fixed}
                shape = {"metadata": meta | more, "spec": {"nodeName": host.name}}
                api[PODS].put(shape)
                pod = stack.enter_context(closing(Pod(name)))
                args = f"K8S_POD_NAMESPACE=shop;K8S_POD_NAME={name};K8S_POD_UID=uid-{name}"
                result = cluster.call(host, "ADD", pod, args=args).result
                ips = [{"ip": each["address"].partition("/")[0]} for each in result["ips"]]
                api[PODS].put(shape | {"status": {"podIP": ips[0]["ip"], "podIPs": ips}})
            resolve(host, pod)

            def saved() -> bool:
                wanted = {
                    "policy": b"shop/web",
                    "annotations": b"shop/db-0",
                    "policy-domains": b"203.0.113.9",
                }
                files = {each.stem: each.read_bytes() for each in host.run_path.glob("*.state")}
                policy = snapshot.load(host.run_path / snapshot.FILE)
                has_record = (
                    policy is not None and int(PeerName.parse(other.peer_name)) in policy.records
                )
                return has_record and all(
                    text in files.get(name, b"") for name, text in wanted.items()
                )

            await until(saved, "the caches are saved")
            await cluster.kill(host)
            copy(host, target)


async def record_members(code: Path, scratch: Path, target: Path) -> None:
    """Record three hosts. The last is down while it is revoked, so its own list still has it."""
    async with Lab(3, containers=0) as lab:
        admin, member, revoked = lab.hosts
        for host, role in zip(lab.hosts, ROLES, strict=True):
            host.code = code
            write_host_key(role, host.run_path)
        await admin.start_weft("--ipalloc-range6", PREFIX, "--dns-domain", DOMAIN, peers=[])
        await admin.expose()  # which seeds the ring
        tokens = {"cancelled": await admin.invite()}
        await admin.ask_weft("invite", "--cancel")
        for host in (revoked, member):
            tokens["used"] = await admin.invite()
            await host.start_weft("--join", tokens["used"], peers=[])
        await revoked.wait_established(2)
        await revoked.stop_weft()
        await admin.ask_weft("revoke", revoked.name)
        tokens["unused"] = await admin.invite()

        # by CNI, since a network of `weft attach` ends with its containers, as at a reboot
        plugin = scratch / "weave-net"
        await admin.run(sys.executable, str(code / "cni/stub/build.py"), str(plugin))
        for host, name, network in (
            (admin, "web", {"name": "shop"}),
            (member, "db", {"name": "shop"}),
            (member, "job", {"name": "batch", "ipam": {"subnet": "10.33.0.0/24"}}),
        ):
            config = {"cniVersion": "1.0.0", "type": plugin.name, **network}
            config |= {"routerSocket": f"/run/{host.name}/cni.sock", "pendingDir": "/run/pending"}
            await call_plugin(host, plugin, "ADD", name, lab.new_guest(host, name).netns, config)

        (scratch / "weave").symlink_to(plugin)
        await use_custom_subnet(member, scratch / "weave", lab.new_guest(member, "pihole").netns)
        await until_one_ring([admin, member])
        for host, role in zip(lab.hosts, ROLES, strict=True):
            await host.stop_weft()
            copy(host, target / role)
    (target / "tokens.json").write_text(json.dumps(tokens, indent=1) + "\n")


async def use_custom_subnet(host: Host, plugin: Path, netns: str) -> None:
    """Create a network outside the range as podman does, and start a container on it."""
    network = {
        "name": "home",
        "driver": "weave",
        "subnets": [{"subnet": "172.20.0.0/24"}],
        "options": {"routerSocket": f"/run/{host.name}/cni.sock"},
    }
    created = await host.run(str(plugin), "create", stdin=json.dumps(network).encode())
    request = {
        "container_id": "pihole",
        "container_name": "pihole",
        "network": json.loads(created.stdout),
        "network_options": {"interface_name": "eth0", "static_ips": ["172.20.0.2"]},
    }
    await host.run(str(plugin), "setup", netns, stdin=json.dumps(request).encode())


async def record_compose(code: Path, _scratch: Path, target: Path) -> None:
    """Record the networks of two projects, and one more on each host; no container is left."""
    async with Lab(2, containers=0) as lab:
        first, second = dockers = await start_dockers(*lab.hosts, options=POOLS)
        await together(launch(first, second, code), launch(second, first, code))
        await together(compose(first, "up", "-d", "web"), compose(second, "up", "-d", "db"))
        await first(*OURS, "--internal", "by-hand")
        await second(*OURS, "--subnet=10.40.3.0/24", "mixed")
        for docker in dockers:
            await compose(docker, "rm", "--stop", "--force")
        for docker in dockers:
            host = docker.host
            await docker.stop()
            await host.stop_weft()
            copy(host, target / host.name)
            await host.run("cp", DOCKER_NETWORKS, "/run/networks.db")
            content = lzma.compress((host.run_path / "networks.db").read_bytes())
            (target / f"{host.name}-docker.db.xz").write_bytes(content)


async def record_podman(code: Path, scratch: Path, target: Path) -> None:
    async with Lab(1, containers=0) as lab:
        (host,) = lab.hosts
        host.code = code
        await host.start_weft(peers=[])
        podman = Podman5(RuntimeLabHost(host, scratch / host.name))
        podman("network create -d weave plain")
        podman("network create -d weave --subnet 10.41.0.0/24 --gateway 10.41.0.1 shop")
        podman("network create -d weave --subnet 10.42.0.0/24 --internal storage")
        try:  # the first container of a network gives the host its gateway
            for network in ("plain", "shop", "storage"):
                podman.start(network, f"--network {network}")
            definitions = {file.name: file.read_text() for file in podman.node.data.glob("*.json")}
        finally:
            podman.clear()
            wait_for_cleanup(podman.node)
        await host.stop_weft()
        copy(host, target / host.name)
        for name, text in definitions.items():
            (target / name).write_text(text.replace(str(host.run_path), RUN))


def resolve(host: Host, pod: Pod) -> None:
    """Let a pod resolve a name that the cluster policy allows."""
    host.ip(f"address add {RESOLVER}/32 dev lo")
    with (
        Netns.open(pod.netns) as inside,
        inside.run(lambda: socket.socket(type=socket.SOCK_DGRAM)) as client,
        host.call(lambda: socket.socket(type=socket.SOCK_DGRAM)) as server,
    ):
        server.bind((RESOLVER, 53))
        server.settimeout(10)
        client.settimeout(10)
        client.sendto(dns.message.make_query("www.a.example", "A").to_wire(), (RESOLVER, 53))
        query, sender = server.recvfrom(512)
        reply = response("www.a.example.", "www.a.example. 300 A 203.0.113.9").to_wire()
        server.sendto(query[:2] + reply[2:], sender)
        client.recv(512)


def copy(host: Host, target: Path) -> None:
    """Copy a node's files; in a lab they share their directory with those of /run."""
    source = host.run_path
    with TemporaryDirectory() as scratch:  # SQLite cannot open a path into the lab's mounts
        for part in source.glob("weft-data.db*"):
            Path(scratch, part.name).write_bytes(part.read_bytes())
        with closing(sqlite3.connect(f"{scratch}/weft-data.db")) as file:
            header = [
                f"PRAGMA {name} = {file.execute(f'PRAGMA {name}').fetchone()[0]};"
                for name in ("application_id", "user_version")
            ]
            files = {"weft-data.sql": "\n".join([*header, *file.iterdump(), ""]).encode()}
    plain = ("weft-encrypted", "weft-members", "weft-shared")
    for pattern in (*plain, "*.state", "cni/*", "pending-del/*"):
        files |= {str(each.relative_to(source)): each.read_bytes() for each in source.glob(pattern)}
    for name, content in files.items():
        (target / name).parent.mkdir(parents=True, exist_ok=True)
        packaged = content.replace(sys.prefix.encode(), b"/usr/lib/weftnet")
        (target / name).write_bytes(packaged.replace(boot_id().encode(), BOOT.encode()))


async def main(commit: str, *names: str) -> None:
    code = await built(commit)
    for name, record in (
        ("host", record_host),
        ("pod", record_pod),
        ("compose", record_compose),
        ("podman", record_podman),
        ("admin", lambda code, scratch, target: record_members(code, scratch, target.parent)),
    ):
        if (name in names or not names) and not (STORED / commit / name).exists():
            with TemporaryDirectory() as scratch:
                await record(code, Path(scratch), STORED / commit / name)


if __name__ == "__main__":
    anyio.run(main, *sys.argv[1:])
