"""Tests of host keys in a cluster, where the Nodes and a ConfigMap form the member list."""

from __future__ import annotations

import json
import re
import shutil

import pytest

from tests.cluster.server import CONFIG_MAPS
from tests.netns.encryption.test_host_keys import roles, until_keyed, until_warned, weft
from tests.netns.kube import KEYS, OPEN, Cluster
from tests.netns.kubernetes.nodes import NodePod, connected
from tests.netns.support import PASSWORD, netns
from tests.waiting import until
from weftnet.kube_api.nodes import HOST_KEY, PEER
from weftnet.kube_pod.host_keys import OUTSIDE_HOSTS
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab

pytestmark = netns()


def write_kubeconfig(cluster: Cluster, host: Host) -> str:
    api = cluster.api
    shutil.copy(api.account / "ca.crt", host.run_path)
    server = {"server": f"https://{api.host}:{api.port}", "certificate-authority": "ca.crt"}
    config = {
        "contexts": [{"name": "a", "context": {"cluster": "a", "user": "a"}}],
        "clusters": [{"name": "a", "cluster": server}],
        "users": [{"name": "a", "user": {"token": api.token}}],
    }
    (host.run_path / "kubeconfig").write_text(json.dumps(config))
    return f"--members-kubeconfig=/run/{host.name}/kubeconfig"


async def until_locked(*hosts: Host, locked: bool = True) -> None:
    async def have_that_state() -> bool:
        return all([(await each.report())["Members"]["Locked"] is locked for each in hosts])

    await until(have_that_state, f"locked is {locked}", poll_s=0.2)


async def test_nodes_and_listed_hosts_are_the_members(tmp_path):
    async with Lab(3, containers=0) as lab:
        first, second, outside = lab.hosts
        with Cluster(lab, tmp_path) as cluster:
            for host in (first, second):
                cluster.join(host)
                cluster.start(host)
            await cluster.serving(first)
            await cluster.serving(second)
            await connected(first, second)
            await until_keyed(first, second)
            await until_locked(first, second)
            assert "Encryption: enabled" in await first.weft_status()
            assert "'kubectl delete node' revokes" in (await weft(first, "invite")).stderr

            option = write_kubeconfig(cluster, outside)
            await outside.start_weft(option, peers=[first.address], attach=False)
            await until_warned(first, f"no connection with {outside.address}")
            (patch,) = re.findall(r"-p '(.+)'", await outside.weft_status())
            hosts = {"metadata": {"name": OUTSIDE_HOSTS}, **json.loads(patch)}
            cluster.api.collections[CONFIG_MAPS].put(hosts)
            await connected(outside, first, second)

            cluster.api.delete_node(second.name)
            await connected(first, outside)
            await connected(outside, first)
            assert await roles(outside) == {"h1": "member", "h2": "revoked", "h3": "member"}
            await until_warned(second, "was deleted; restart its kubelet")
            status = await second.weft_status()
            assert ("NODE_NAME" in status, "delete its Node" in status) == (False, False)

            # without the API server, the stored list admits and refuses the same hosts
            await until(lambda: "host revoked" in first.weft.stderr())
            cluster.api.refuses = 503
            await first.stop_weft()
            cluster.start(first)
            await until(lambda: "connection established" in first.weft.stderr())
            await until_warned(first, f"its Node {second.name} was deleted")
            await connected(first, outside)

            cluster.api.refuses = 0
            cluster.api.collections[CONFIG_MAPS].put({**hosts, "data": {}})
            cluster.join(second, uid="again")
            await connected(first, second)
            await connected(outside)


async def test_a_new_node_of_a_locked_cluster_is_locked_next_to_a_router_without_a_key(tmp_path):
    async with Lab(3, containers=0) as lab:
        first, new, keyless = lab.hosts
        with Cluster(lab, tmp_path) as cluster:
            cluster.join(first)
            cluster.start(first)
            await cluster.serving(first)
            cluster.join(keyless)
            cluster.start(keyless, **OPEN)
            await until(lambda: cluster.api.annotation(keyless.name, PEER), "it has a router")
            cluster.join(new)
            cluster.start(new)
            await until(lambda: "node ready" in new.weft.stderr(), "the new node runs")
            await until_warned(new, f"no connection with {keyless.address}: the peer has no host")
            await until(lambda: cluster.api.annotation(new.name, HOST_KEY), "it lists its key")
            assert cluster.api.annotation(new.name, HOST_KEY).endswith(" locked")
            assert "state=unlocked" not in new.weft.stderr()


async def reinstall(cluster: Cluster, host: Host) -> None:
    """Leave nothing of the node on its host."""
    await cluster.kill(host)
    await host.run("sh", "-ec", "ip link delete weave; nft flush ruleset")
    for each in host.run_path.iterdir():
        shutil.rmtree(each) if each.is_dir() else each.unlink()


@pytest.mark.parametrize("has_keys", [True, False])
async def test_a_node_without_state_follows_its_cluster(tmp_path, has_keys):
    async with Lab(2, containers=0) as lab:
        first, second = lab.hosts
        with Cluster(lab, tmp_path) as cluster:

            async def encrypts(host: Host) -> bool:
                await until(lambda: "node ready" in host.weft.stderr(), "the node runs")
                return (await host.report())["Router"]["Encryption"]

            cluster.join(first)
            cluster.start(first, **({} if has_keys else OPEN))
            await cluster.serving(first)

            # Without the API server, the node does not guess.
            cluster.api.refuses = 503
            cluster.join(second)
            await NodePod(cluster, second, "new", {}).unready("(503)")
            assert not (second.run_path / "weft-data.db").exists()
            cluster.api.refuses = 0
            await connected(first, second)
            assert await encrypts(second) is has_keys

            await reinstall(cluster, second)
            cluster.start(second)
            await cluster.serving(second)
            await connected(first, second)
            assert (await encrypts(first), await encrypts(second)) == (has_keys, has_keys)

            # When every Node has been replaced, only the ConfigMap knows the mode.
            await cluster.kill(first)
            await reinstall(cluster, second)
            for host in lab.hosts:
                cluster.api.delete_node(host.name)
            cluster.join(second, uid="again")
            cluster.start(second)
            assert await encrypts(second) is has_keys


async def test_only_the_operator_changes_the_mode_of_a_running_cluster(tmp_path, short_timers):
    async with Lab(2, containers=0) as lab:
        first, second = lab.hosts
        with Cluster(lab, tmp_path) as cluster:
            pods = {}

            async def update(host: Host, name: str, **environ: str) -> None:
                new = NodePod(cluster, host, name, {}, **environ)
                await new.ready()
                if (old := pods.get(host)) is not None:
                    await old.delete()
                    await until(lambda: "connection established" in new.process.stderr())
                pods[host] = new

            for host in lab.hosts:
                cluster.join(host)
            await update(first, "open", **OPEN)
            await update(second, "open")
            await update(first, "unset")
            assert not list(first.run_path.parent.glob("*/weft-host.key"))

            await update(first, "keys", **KEYS)
            await until_warned(first, f"until these have one: {second.name}")
            await connected(first, second)
            await update(second, "follows")
            await until_keyed(first, second)
            await until_locked(first, second)
            await until_warned(first, f"may replace the annotation {HOST_KEY}")

            key = cluster.api.annotation(first.name, HOST_KEY).split()[1]
            await update(first, "forgotten")
            assert (await first.report())["Members"]["Locked"]
            assert cluster.api.annotation(first.name, HOST_KEY).split()[1] == key

            await update(first, "off", **OPEN)
            assert cluster.api.annotation(first.name, HOST_KEY) == f"{first.peer_name} none"
            await until_locked(second, locked=False)
            await update(second, "off", **OPEN)
            await update(first, "stays off")
            await connected(first, second)
            assert not list(first.run_path.parent.glob("*/weft-host.key"))


async def test_a_password_replaces_the_keys_without_opening_the_network(tmp_path):
    secret = {"weave-passwd": PASSWORD}
    async with Lab(2, containers=0) as lab:
        first, second = lab.hosts
        with Cluster(lab, tmp_path) as cluster:
            await cluster.start_all()
            await second.stop_weft()
            await NodePod(cluster, second, "password", secret).ready()
            await until_warned(first, f"these Nodes gave theirs up: {second.name}")
            assert (await first.report())["Router"]["Encryption"]
            await first.stop_weft()
            await NodePod(cluster, first, "password", secret).ready()
            await connected(first, second)
