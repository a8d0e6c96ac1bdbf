"""The first example of each user guide, taken from its page, on hosts with the Debian package.

Each guide has one test here, named after its page. The test prepares what the example takes for
granted, runs every command, and checks the effect that the page promises.
"""

from __future__ import annotations

import json
import re
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.cluster.server import NAMESPACES, PODS, POLICIES, ApiServer, listen
from tests.runtimes.containerd import CONFIG, IMAGE
from tests.runtimes.cri import Cri, Sandbox
from tests.systemd import roots
from tests.systemd.machine import NEEDS_MACHINES, Machine, Switch, until
from tests.tree import ROOT
from weftnet.base.version import described
from weftnet.lab import syscalls
from weftnet.lab.oci_image import layer_of, write_images

pytestmark = NEEDS_MACHINES
guide = pytest.mark.xdist_group("guides")

DOCS = ROOT / "docs"
#: Pages for look-up and for contributors. Every other page in docs/ is a user guide.
NO_GUIDES = {"architecture", "benchmarks", "compatibility", "glossary", "releasing", "testing"}
#: Guides that use the image and no package, and the tests that follow them on a real cluster.
ON_A_CLUSTER = {
    "kubernetes": "tests/kubernetes/test_manifest.py",
    "kubernetes-migration": "tests/kubernetes/test_adopt.py",
}
#: Names and addresses that the examples use.
ADDRESSES = {"host1": "192.0.2.1", "host2": "192.0.2.10"}
#: For podman in a container, which may not raise its limits and may lack cgroup controllers.
PODMAN = """
[containers]
default_ulimits = ["nofile=1024:1024", "nproc=1000:1000"]
default_capabilities = ["NET_RAW"]
pids_limit = 0
[engine]
runtime = "runc"
"""
#: The host's root is an overlay mount, on which there can be no other.
STORAGE = """
[storage]
driver = "vfs"
graphroot = "/var/lib/podman"
runroot = "/run/podman-storage"
"""


def example(page: str) -> list[str]:
    """Return the commands of a page's first indented block, without the remarks next to them."""
    text = (DOCS / f"{page}.md").read_text(encoding="utf-8")
    block = re.search(r"\n\n((?:    \S.*\n)+)", text)
    assert block, f"{page}.md has no example"
    return [re.split(r"  +", line.strip())[0] for line in block[1].splitlines()]


def follow(host: Machine, commands: list[str], **placeholders: str) -> str:
    """Run commands in /root, each of which has to succeed; return all their output."""
    script = "\n".join(commands)
    for name, value in placeholders.items():
        assert name in script
        script = script.replace(name, value)
    return host.run("bash", "-ec", f"cd /root\n{script}")


def container(host: Machine, name: str, *options: str) -> str:
    """Start a container of podman; return its process id."""
    host.run("podman", "run", "--detach", "--name", name, *options, IMAGE)
    return host.run("podman", "inspect", "--format={{.State.Pid}}", name).strip()


def pod(host: Machine, name: str) -> str:
    """Start a pod of containerd, as a kubelet does; return its address."""
    places = {"plugins": "/opt/cni/bin", "configs": "/etc/cni/net.d"}
    config = CONFIG.format(folder="/run/containerd", image=IMAGE, **places)
    config = config.replace("  disable_apparmor", "  disable_cgroup = true\n  disable_apparmor")
    host.write("/etc/containerd/config.toml", config)
    host.shell("mkdir -p /opt/cni/bin; cp -n /usr/lib/cni/* /opt/cni/bin/")
    host.shell("systemctl restart containerd; ctr -n k8s.io images import /root/image.tar")
    with Cri(host.path("/run/containerd/containerd.sock")) as cri:
        until(lambda: cri.ready()["NetworkReady"], "containerd's network", 60)
        return cri.address(cri.run(Sandbox(name, f"uid-of-{name}")))


def is_up(host: Machine) -> bool:
    return host.ask("weft", "status").returncode == 0


@pytest.fixture
def hosts(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[list[Machine]]:
    """Boot fresh hosts, one unless the test asks for more. Each has a small image."""
    with ExitStack() as held:
        lower, switch = roots.equipped(), held.enter_context(Switch())
        found = []
        for name, address in [*ADDRESSES.items()][: getattr(request, "param", 1)]:
            host = held.enter_context(Machine(name, address, lower, tmp_path, switch))
            host.write("/etc/containers/containers.conf", PODMAN)
            host.write("/etc/containers/storage.conf", STORAGE)
            host.write("/etc/resolv.conf", "")
            busybox = host.path("/usr/bin/busybox")
            layer = layer_of({"bin/sleep": busybox, "bin/ping": busybox})
            settings = {"Cmd": ["/bin/sleep", "3600"], "StopSignal": "SIGKILL"}
            write_images([layer], {IMAGE: settings}, host.path("/root/image.tar"))
            host.shell(f"podman tag $(podman pull --quiet oci-archive:/root/image.tar) {IMAGE}")
            found.append(host)
        yield found


two_hosts = pytest.mark.parametrize("hosts", [2], indirect=True, ids=["two hosts"])


def test_every_guide_has_its_test() -> None:
    guides = {page.stem for page in DOCS.glob("*.md")} - NO_GUIDES - set(ON_A_CLUSTER)
    assert [page for page in guides if f"test_{page.replace('-', '_')}" not in globals()] == []
    for page, test in ON_A_CLUSTER.items():
        assert f'"{page}.md"' in (ROOT / test).read_text(encoding="utf-8")


@guide
def test_install(hosts: list[Machine]) -> None:
    (host,) = hosts
    host.run("dpkg", "--purge", "weftnet")
    host.path("/root", roots.package().name).write_bytes(roots.package().read_bytes())
    host.write("/etc/apt/apt.conf.d/yes", 'APT::Get::Assume-Yes "true";')
    assert f"weft {described()}\n" in follow(host, example("install"))
    assert host.is_active("weft")


@guide
@two_hosts
def test_control(hosts: list[Machine]) -> None:
    """Its first lines are alternatives; the last of them runs while the others follow."""
    host, peer = hosts
    commands = example("control")
    *alternatives, last = launches = [each for each in commands if each.startswith("weft launch")]
    peer.run("weft", "launch", "--detach")
    for command in alternatives:
        if "--detach" in command:
            follow(host, [command])
        else:
            host.start(command)
        until(lambda: is_up(host), command, 120)
        if peer.address in command:
            until(lambda: "established" in host.run("weft", "status"), "the connection", 120)
        host.run("weft", "stop")
    for each in hosts:
        each.shell("umask 077; echo a-long-password >/etc/weft/password")
    peer.shell("weft stop; weft launch --detach --password-file /etc/weft/password")
    host.start(last)
    connections = ("weft", "status", "connections")
    until(lambda: "established encrypted" in host.ask(*connections).stdout, "encryption", 120)
    *changes, stop = commands[len(launches) :]
    follow(host, changes)
    assert host.run("weft", "status", "targets").split() == ["192.0.2.11"]
    follow(host, [stop])
    assert not is_up(host)


@guide
def test_attach(hosts: list[Machine]) -> None:
    (host,) = hosts
    host.shell("weft launch --detach; ip netns add blue")
    container(host, "web1")
    job = container(host, "job")
    other = {"cniVersion": "1.0.0", "name": "other", "type": "ptp"}
    other_ipam = {"type": "host-local", "subnet": "10.77.0.0/24"}
    host.write("/etc/cni/net.d/00-other.conf", json.dumps(other | {"ipam": other_ipam}))
    pod(host, "web-0")
    *attaching, listing, detaching = example("attach")
    follow(host, attaching, **{"4711": job})
    before = follow(host, [listing])
    assert len(re.findall(r"^(?!weave:expose).* 10\.32\.", before, re.MULTILINE)) == 4
    assert "10.2.1.3/24" in before
    blue = re.findall(r"inet (\S+)/", host.shell("ip -n blue -4 address show ethwe"))
    host.run("podman", "exec", "job", "/bin/ping", "-c", "1", "-w", "20", *blue)
    follow(host, [detaching])
    assert host.run("weft", "ps").count("/12") == 3  # it frees the address of the default subnet


@guide
@two_hosts
def test_cni(hosts: list[Machine]) -> None:
    host, peer = hosts
    peer.run("weft", "launch", "--detach")
    follow(host, ["exec >launch.log 2>&1", *example("cni")])
    address = pod(host, "web-0")
    peer.run("weft", "expose")
    peer.run("ping", "-c", "1", "-w", "30", address)


@guide
def test_dns(hosts: list[Machine]) -> None:
    (host,) = hosts
    host.run("weft", "launch", "--detach")
    expose, *others = example("dns")
    follow(host, [expose])
    until(lambda: "--dns=" in host.run("weft", "dns-args"), "the DNS listener", 30)
    container(host, "db1", *host.run("weft", "dns-args").split())
    host.run("weft", "attach", "db1")
    said = follow(host, others, IMAGE=IMAGE, **{"ping ": "/bin/ping -c 1 -w 20 "})
    address = host.run("weft", "dns-lookup", "web1.weave.local").strip()
    assert f"bytes from {address}" in said
    assert re.search(rf"^web1 +{re.escape(address)} ", said, re.MULTILINE)


@guide
def test_host(hosts: list[Machine]) -> None:
    (host,) = hosts
    host.shell("echo 1 >/proc/sys/net/ipv4/ip_forward; weft launch --detach")
    expose, *others = example("host")
    address = follow(host, [expose]).strip()
    assert f"inet {address}/12" in host.shell("ip address show weave")
    follow(host, others)
    assert address not in host.shell("ip address show weave")


@guide
def test_peers_file(hosts: list[Machine]) -> None:
    (host,) = hosts
    (peers,) = re.findall(r"```toml\n(.*?)```", (DOCS / "peers-file.md").read_text(), re.DOTALL)
    host.write("/etc/weft/peers.toml", peers)
    (command,) = example("peers-file")
    host.start(command)
    until(lambda: is_up(host), command, 120)
    assert "ce:02:00:00:00:02(host2)" in host.run("weft", "status", "peers")


@guide
def test_policy(hosts: list[Machine], tmp_path: Path) -> None:
    """The node is the package's; the API server is the small one of tests/cluster."""
    (host,) = hosts

    def listen_on_host() -> socket.socket:
        with host.path("/proc/1/ns/net").open() as namespace:
            syscalls.setns(namespace.fileno(), syscalls.CLONE_NEWNET)
        return listen(host.address, 6443)

    with ThreadPoolExecutor(1) as thread:
        listener = thread.submit(listen_on_host).result()
    with ApiServer(tmp_path / "account", listener) as api:
        api.add_node(host.name, host.address)
        api.collections[NAMESPACES].put({"metadata": {"name": "shop"}})
        for name, address in (("web", "10.32.0.8"), ("db", "10.32.0.9")):
            meta = {"name": name, "namespace": "shop", "uid": name, "labels": {"app": name}}
            status = {"phase": "Running", "podIPs": [{"ip": address}]}
            api.collections[PODS].put({"metadata": meta, "spec": {}, "status": status})
        rule = {"from": [{"podSelector": {"matchLabels": {"app": "web"}}}]}
        spec = {"podSelector": {"matchLabels": {"app": "db"}}, "ingress": [rule]}
        api.collections[POLICIES].put(
            {"metadata": {"name": "db", "namespace": "shop"}, "spec": spec}
        )
        for file in api.account.iterdir():
            host.write(f"{file}", file.read_text())
        settings = " ".join(f"{name}={value}" for name, value in api.environ.items())
        host.start(f"NODE_NAME={host.name} {settings} weft kube-node")
        explain, listing, watch = example("policy")
        until(lambda: "shop/db" in host.ask(*listing.split()).stdout, "the policy", 120)
        until(lambda: host.ask(*explain.split()).returncode == 0, "the pods", 120)
        assert "TCP 5432: allowed" in follow(host, [explain])
        assert host.ask("timeout", "3", *watch.split()).returncode == 124  # it ran until ended
        host.ask("weft", "stop")


@guide
def test_troubleshooting(hosts: list[Machine]) -> None:
    (host,) = hosts
    host.shell("echo 1 >/proc/sys/net/ipv4/ip_forward; weft launch --detach")
    said = follow(host, example("troubleshooting"))
    assert "Service: router" in said
    assert "Started weft.service" in said


@guide
@two_hosts
def test_ui(hosts: list[Machine]) -> None:
    """The line with kubectl is left out: it needs a cluster, and no program of the package."""
    desktop, host = hosts
    host.shell("weft launch --detach; systemctl start ssh")
    desktop.shell("ssh-keygen -q -t ed25519 -N '' -f /root/.ssh/id_ed25519")
    desktop.write("/root/.ssh/config", "StrictHostKeyChecking accept-new\nSessionType none\n")
    host.write("/root/.ssh/authorized_keys", desktop.shell("cat /root/.ssh/id_ed25519.pub"))
    commands = [each for each in example("ui") if not each.startswith("kubectl")]
    (forward,) = (each for each in commands if each.startswith("ssh"))
    address = follow(host, [each for each in commands if each != forward]).strip()
    assert "<svg" in host.shell("cat /root/network.svg")
    desktop.start(forward.replace("HOST", host.address))
    until(lambda: "</html>" in desktop.ask("curl", "--silent", address).stdout, "the web UI", 60)


@pytest.mark.xdist_group("demo")
def test_demo(hosts: list[Machine]) -> None:
    """The demo exits with 0 only if all pairs pass traffic. Two run at a time, to save a minute."""
    (host,) = hosts
    with ThreadPoolExecutor(2) as threads:
        tables = list(threads.map(lambda command: follow(host, [command]), example("demo")))
    assert "raw veth" in tables[0]
    assert len(json.loads(host.shell("cat /root/figures.json"))["pairs"]) == 6
