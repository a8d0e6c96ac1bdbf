"""Tests that run the examples from the manual's pages, on hosts with the Debian package.

A test prepares what its page takes for granted, runs the commands, and checks the output or the
effect that the page promises.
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
from tests.docs.pages import Page
from tests.lab.oci_image import layer_of, write_images
from tests.runtimes.containerd import CONFIG, IMAGE
from tests.runtimes.cri import Cri, SandboxConfig
from tests.systemd import roots
from tests.systemd.examples import ADDRESSES, allow_ssh, follow, shell_on
from tests.systemd.machine import NEEDS_MACHINES, Machine, Switch
from tests.waiting import until_sync
from weftnet.base.version import described
from weftnet.lab import syscalls

pytestmark = NEEDS_MACHINES

#: Launches a node of an unencrypted network.
OPEN = "weft launch --detach --no-password"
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


def container(host: Machine, name: str, *options: str) -> str:
    """Start a container of podman; return its process id."""
    host.run("podman", "run", "--detach", "--name", name, *options, IMAGE)
    return host.run("podman", "inspect", "--format={{.State.Pid}}", name).strip()


def pod(host: Machine, name: str) -> str:
    """Start a pod of containerd, as a kubelet does; return its address."""
    places = {"plugins": "/opt/cni/bin", "configs": "/etc/cni/net.d"}
    config = CONFIG.format(directory="/run/containerd", image=IMAGE, **places)
    config = config.replace("  disable_apparmor", "  disable_cgroup = true\n  disable_apparmor")
    host.write("/etc/containerd/config.toml", config)
    host.shell("mkdir -p /opt/cni/bin; cp -n /usr/lib/cni/* /opt/cni/bin/")
    host.shell("systemctl restart containerd; ctr -n k8s.io images import /root/image.tar")
    with Cri(host.path("/run/containerd/containerd.sock")) as cri:
        until_sync(lambda: cri.ready()["NetworkReady"], "containerd's network")
        return cri.address(cri.run(SandboxConfig(name, f"uid-of-{name}")))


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
            layer = layer_of({f"bin/{name}": busybox for name in ("sleep", "ping", "sh")})
            settings = {"Cmd": ["/bin/sleep", "3600"], "StopSignal": "SIGKILL"}
            write_images([layer], {IMAGE: settings}, host.path("/root/image.tar"))
            host.shell(f"podman tag $(podman pull --quiet oci-archive:/root/image.tar) {IMAGE}")
            found.append(host)
        yield found


two_hosts = pytest.mark.parametrize("hosts", [2], indirect=True, ids=["two hosts"])


def connect(first: Machine, second: Machine) -> None:
    """Launch two nodes with exposed addresses, and wait until they reach each other."""
    first.shell(f"echo 1 >/proc/sys/net/ipv4/ip_forward; {OPEN}")
    second.shell(f"echo 1 >/proc/sys/net/ipv4/ip_forward; {OPEN} {first.address}")
    second.run("weft", "prime")
    first.run("weft", "expose", "10.32.0.1/12")
    second.run("weft", "expose", "10.40.0.1/12")
    first.run("ping", "-c", "1", "-w", "30", "10.40.0.1")


def drop(host: Machine, *matches: str) -> None:
    """Have a host drop these incoming packets of the underlay, and no others."""
    rules = "".join(f"iifname host0 {match} drop;" for match in matches)
    chain = f"chain input {{ type filter hook prerouting priority -500; {rules} }};"
    host.run("nft", f"table ip fault; delete table ip fault; table ip fault {{ {chain} }}")


def shows(host: Machine, command: str, text: str) -> None:
    until_sync(
        lambda: text in host.ask(*command.split()).stdout, f"{text} in {command}", timeout_s=120
    )


# The longest test comes first, so that no worker waits for it at the end.
@pytest.mark.daily
def test_demo(hosts: list[Machine]) -> None:
    """The demo exits with 0 only if all pairs pass traffic. Two run at a time, to save a minute."""
    (host,) = hosts
    page = Page("start/demo.md")
    page.replay(shell_on(host))  # alone, since a recording keeps its figures
    with ThreadPoolExecutor(2) as threads:
        tables = list(threads.map(lambda command: follow(host, [command]), page.commands()))
    assert "raw veth" in tables[0]
    assert len(json.loads(host.shell("cat /root/figures.json"))["pairs"]) == 6


def test_install(hosts: list[Machine]) -> None:
    (host,) = hosts
    host.run("dpkg", "--purge", "weftnet")
    host.path("/root", roots.package().name).write_bytes(roots.package().read_bytes())
    host.write("/etc/apt/apt.conf.d/yes", 'APT::Get::Assume-Yes "true";')
    page = Page("start/install.md")
    assert f"weft {described()}\n" in follow(host, page.commands() + page.commands(1))
    assert host.is_active("weft")
    follow(host, Page("operate/remove-node.md", "Uninstall from a host").commands())
    assert "weave" not in host.shell("ip link; ls /etc /usr/bin")


@two_hosts
def test_encryption_and_addresses(hosts: list[Machine]) -> None:
    allow_ssh(*hosts)
    Page("guides/encryption.md").replay(shell_on(*hosts))
    admin, other = hosts
    admin.run("weft", "invite")
    shows(admin, "weft members", "waiting")
    admin.shell("weft admin approve --yes && weft admin lock")
    other.shell("weft stop; weft launch --detach --no-password; rm /etc/weft/password")
    other.run("systemctl", "restart", "weft")
    shows(other, "weft status connections", "established encrypted")
    admin.run("weft", "admin", "unlock", "--no-password")
    shows(other, "weft status", "(unlocked)")
    for host, peer in ((admin, ""), (other, admin.address)):
        host.shell(f"weft stop; weft launch --detach --no-host-keys --no-password {peer}")
    shows(other, "weft status connections", "established fastdp")
    for host in hosts:
        host.run("weft", "reset", "--yes")
    Page("guides/addresses.md").replay(shell_on(*hosts))


@pytest.mark.daily
@two_hosts
def test_members(hosts: list[Machine]) -> None:
    admin, other = hosts
    page, run = Page("guides/members.md"), shell_on(*hosts)
    allow_ssh(*hosts)
    page.section("Invite many hosts").replay(run)
    address = admin.run("weft", "expose").strip()
    other.run("weft", "expose")
    other.run("ping", "-c", "1", "-w", "30", address)
    page.section("Revoke a host").replay(run)
    assert other.ask("ping", "-c", "1", "-w", "2", address).returncode == 1

    other.shell(admin.run("weft", "invite"))
    other.run("systemctl", "restart", "weft")
    other.run("ping", "-c", "1", "-w", "30", address)
    assert "weft1" not in other.shell("cat /etc/weft/weft.env; journalctl --unit=weft")
    add, remove, revoke = page.section("Admins and the root key").commands()
    assert "is no admin any more" in follow(admin, [add, remove, add])
    assert "(host2) is revoked" in follow(admin, [revoke], host3="none")
    admin.run("dpkg", "--purge", "weftnet")
    assert re.fullmatch(r"weft-root-\w+\.key\n", admin.run("ls", "/var/lib/weave"))


@pytest.mark.daily
@two_hosts
def test_monitoring_and_ipv6(hosts: list[Machine]) -> None:
    connect(*hosts)
    shows(hosts[0], "weft status connections", "fastdp")
    Page("operate/monitoring.md").replay(shell_on(*hosts))
    served = re.findall(r"# TYPE (wea?\w+)", hosts[0].run("curl", "-s", "127.0.0.1:6784/metrics"))
    documented = set(re.findall(r"`(\w+)`", Page("reference/metrics.md").text))
    counters = re.findall(r"(?m)^\| `(\w+)`", Page("reference/metrics.md", "Counters").text)
    assert len(served) > 50
    assert set(served) - documented - {f"weft_{name}_total" for name in counters} == set()
    assert "Service: router" in follow(hosts[0], Page("reference/http-api.md").commands())
    Page("guides/ipv6.md").replay(shell_on(*hosts))


@pytest.mark.daily
@two_hosts
def test_remove_node(hosts: list[Machine]) -> None:
    first, second = hosts
    page = Page("operate/remove-node.md")
    connect(first, second)
    page.section("A host that still runs").replay(shell_on(*hosts))
    second.shell(f"{OPEN} {first.address}; weft expose; weft stop")
    shows(first, "weft status ipam", "unreachable")
    page.section("A host that is gone").replay(shell_on(*hosts))
    assert "100.0%" in first.run("weft", "status", "ipam")


@pytest.mark.daily
def test_service_firewalls_and_lans(hosts: list[Machine]) -> None:
    (host,) = hosts
    host.shell("echo 1 >/proc/sys/net/ipv4/ip_forward")
    *running, stop = Page("operate/service.md").commands()
    follow(host, running)
    assert host.is_active("weft")
    assert "chain forward" in follow(host, Page("guides/firewalls.md").commands())
    host.shell("ip link add lan up type bridge")
    join, undo = Page("guides/host-access.md", "Join a LAN or another bridge").commands()
    follow(host, [join])
    assert "vethwebglan" in host.shell("ip link show master lan")
    follow(host, [undo, stop])
    assert not is_up(host)
    Page("operate/service.md").replay(shell_on(host))


@pytest.mark.daily
@two_hosts
def test_peers(hosts: list[Machine]) -> None:
    """Its first lines are alternatives; the last of them runs while the others follow."""
    host, peer = hosts
    commands = Page("guides/peers.md").commands()
    *alternatives, last = launches = [each for each in commands if each.startswith("weft launch")]
    for each in hosts:
        each.shell("umask 077; echo a-long-password >/etc/weft/password")
    peer.shell("weft launch --detach --password-file /etc/weft/password")
    for command in alternatives:
        host.start(command)
        until_sync(lambda: is_up(host), command, timeout_s=120)
        if peer.address in command:
            shows(host, "weft status connections", "established encrypted")
            assert "reply from" in host.run("weft", "ping", peer.address)
        host.run("weft", "stop")
    peer.shell(OPEN)
    follow(host, [last])
    shows(host, "weft status connections", "established fastdp")
    *changes, stop = commands[len(launches) :]
    follow(host, changes)
    assert host.run("weft", "status", "targets").split() == ["192.0.2.11"]
    follow(host, [stop])
    assert not is_up(host)


def test_containers(hosts: list[Machine]) -> None:
    (host,) = hosts
    host.shell("weft launch --detach; ip netns add blue")
    container(host, "web1")
    job = container(host, "job")
    other = {"cniVersion": "1.0.0", "name": "other", "type": "ptp"}
    other_ipam = {"type": "host-local", "subnet": "10.77.0.0/24"}
    host.write("/etc/cni/net.d/00-other.conf", json.dumps(other | {"ipam": other_ipam}))
    pod(host, "web-0")
    *attaching, listing, detaching = Page("guides/containers.md").commands()
    follow(host, attaching, **{"4711": job})
    before = follow(host, [listing])
    assert len(re.findall(r"^(?!weave:expose).* 10\.32\.", before, re.MULTILINE)) == 4
    assert "10.2.1.3/24" in before
    blue = re.findall(r"inet (\S+)/", host.shell("ip -n blue -4 address show ethwe"))
    host.run("podman", "exec", "job", "/bin/ping", "-c", "1", "-w", "20", *blue)
    follow(host, [detaching])
    assert host.run("weft", "ps").count("/12") == 3  # it frees the address of the default subnet


@two_hosts
def test_cni(hosts: list[Machine]) -> None:
    host, peer = hosts
    follow(host, Page("guides/cni.md").commands())
    peer.shell(host.run("weft", "invite"))
    address = pod(host, "web-0")
    peer.run("weft", "expose")
    peer.run("ping", "-c", "1", "-w", "30", address)


@pytest.mark.daily
def test_dns(hosts: list[Machine]) -> None:
    (host,) = hosts
    host.run("weft", "launch", "--detach")
    expose, *others = Page("guides/dns.md").commands()
    follow(host, [expose])
    until_sync(lambda: "--dns=" in host.run("weft", "dns-args"), "the DNS listener")
    container(host, "db1", *host.run("weft", "dns-args").split())
    host.run("weft", "attach", "db1")
    said = follow(host, others, IMAGE=IMAGE, **{"ping ": "/bin/ping -c 1 -w 20 "})
    address = host.run("weft", "dns-lookup", "web1.weave.local").strip()
    assert f"bytes from {address}" in said
    assert re.search(rf"^web1 +{re.escape(address)} ", said, re.MULTILINE)


@pytest.mark.daily
def test_health_checks_of_podman(hosts: list[Machine]) -> None:
    """Debian's podman has CNI and a bbolt database, and runs the health checks with systemd."""
    (host,) = hosts
    host.shell("weft launch --detach; weft setup-cni --wait 30; weft expose; mkdir /root/well")
    for name, network in (("steady", "none"), ("attached", "none"), ("by-cni", "weave")):
        check = (f"--health-cmd=test -e /well/{name}", "--health-interval=1s", "--health-retries=1")
        options = (f"--network={network}", "--volume=/root/well:/well", "--stop-signal=TERM")
        container(host, name, *options, *(() if name == "steady" else check))
    steady, attached = (
        host.run("weft", "attach", "--hostname=app", name).strip()
        for name in ("steady", "attached")
    )
    host.run("weft", "dns-add", "by-cni", "-h", "app.weave.local")
    by_cni = host.run("weft", "dns-lookup", "by-cni.weave.local").strip()

    def resolves_to(*addresses: str) -> bool:
        return set(host.run("weft", "dns-lookup", "app.weave.local").split()) == {*addresses}

    until_sync(lambda: resolves_to(steady), "the checks fail")
    host.shell("touch /root/well/attached /root/well/by-cni")
    until_sync(lambda: resolves_to(steady, attached, by_cni), "the checks pass")
    host.shell("rm /root/well/attached")
    until_sync(lambda: resolves_to(steady, by_cni), "one check fails")
    # The first process of a container ignores SIGTERM, so the container keeps running.
    host.shell("systemd-run podman rm --force --time 600 by-cni")
    until_sync(lambda: resolves_to(steady), "the other container is stopping")
    assert by_cni in host.run("weft", "ps")


@pytest.mark.daily
def test_host_access(hosts: list[Machine]) -> None:
    (host,) = hosts
    host.shell("echo 1 >/proc/sys/net/ipv4/ip_forward; weft launch --detach")
    expose, hide, *_ = Page("guides/host-access.md", "The default network").commands()
    address = follow(host, [expose]).strip()
    assert f"inet {address}/12" in host.shell("ip address show weave")
    follow(host, [hide])
    assert address not in host.shell("ip address show weave")


@pytest.mark.daily
def test_peers_file(hosts: list[Machine]) -> None:
    (host,) = hosts
    (peers,) = Page("guides/peers.md", "A static peers file").listings("toml")
    host.write("/etc/weft/peers.toml", peers)
    host.shell("openssl rand -base64 32 | install -m 600 /dev/stdin /etc/weft/password")
    (command,) = Page("guides/peers.md", "A static peers file").commands()
    host.start(command)
    until_sync(lambda: is_up(host), command, timeout_s=120)
    assert "ce:01:00:00:00:01(host1)" in host.run("weft", "status", "peers")
    assert "192.0.2.2" in host.run("weft", "status", "targets")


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
        explain, listing, watch = Page("guides/policy.md").commands()
        until_sync(
            lambda: "shop/db" in host.ask(*listing.split()).stdout, "the policy", timeout_s=120
        )
        until_sync(lambda: host.ask(*explain.split()).returncode == 0, "the pods", timeout_s=120)
        assert "TCP 5432: allowed" in follow(host, [explain])
        assert host.ask("timeout", "3", *watch.split()).returncode == 124  # it ran until ended
        host.ask("weft", "stop")


@pytest.mark.daily
def test_policy_from_a_file(hosts: list[Machine]) -> None:
    page = Page("guides/policy.md")
    policies = page.listings("yaml")[0]
    follow(hosts[0], [f"cat >policies.yaml <<'END'\n{policies}END"])
    page.replay(shell_on(*hosts, may_fail=True))


@pytest.mark.daily
def test_troubleshooting(hosts: list[Machine]) -> None:
    (host,) = hosts
    host.shell("ip route add 10.40.1.0/24 dev host0")
    Page("troubleshoot/README.md").replay(shell_on(host, may_fail=True))
    host.shell("ip route delete 10.40.1.0/24")
    host.shell("echo 1 >/proc/sys/net/ipv4/ip_forward; weft launch --detach")
    said = follow(host, Page("troubleshoot/README.md").commands())
    assert "Service: router" in said
    assert "Started weft.service" in said
    follow(host, Page("troubleshoot/README.md", "Report a bug").commands())
    assert json.loads(host.shell("cat /root/report.json"))["Ready"]


@pytest.mark.daily
@two_hosts
def test_troubleshooting_connections_and_containers(hosts: list[Machine]) -> None:
    first, second = hosts
    run = shell_on(*hosts, may_fail=True)
    connections, containers = (
        Page("troubleshoot/connections.md"),
        Page("troubleshoot/containers.md"),
    )
    second.shell(f"{OPEN} {first.address}")
    connections.section("A connection fails").replay(run)
    second.start("weft prime")
    containers.section("A container gets no address").replay(run)

    drop(first, "udp dport { 6783, 6784 }")
    first.shell(f"echo 0 >/proc/sys/net/ipv4/ip_forward; {OPEN}")
    second.run("weft", "connect", first.address)
    shows(second, "weft status connections", "pending")
    connections.section("A connection stays pending").replay(run)
    shows(second, "weft status connections", "established tcp")
    drop(first)

    first.run("weft", "expose", "-h", "gate")
    first.shell("ip netns add web1 && weft attach web1")  # only containers need forwarding
    shows(first, "weft status", "forwarding-disabled")
    containers.section("No route out of the overlay").replay(run)
    containers.section("A name does not resolve").replay(run)

    for host, peer in ((first, ""), (second, first.address)):
        host.shell(f"weft stop; umask 077; echo password-of-{host.name} >/etc/weft/password")
        host.shell(f"weft launch --detach --password-file /etc/weft/password {peer}")
    connections.section("The passwords differ").replay(run)


@pytest.mark.daily
@two_hosts
def test_troubleshooting_packets(hosts: list[Machine]) -> None:
    first, second = hosts
    page, run = Page("troubleshoot/packets.md"), shell_on(*hosts, may_fail=True)
    connect(first, second)
    first.start("ping -i 0.5 10.40.0.1")
    shows(first, "weft status connections", " fastdp")
    page.section("Trace packets with tcpdump").replay(run)

    drop(second, "udp dport 6784")
    shows(first, "weft status connections", "receives no VXLAN heartbeats")
    page.section("Traffic is slow").replay(run)

    drop(second, "udp dport 6784", "meta length > 1400")
    first.start("ping -c 3 -M dont -s 1400 10.40.0.1")  # only long frames have the MTU probed
    shows(first, "weft status connections", "mtu=13")
    page.section("Large packets vanish").replay(run)
    page.section("Packets are lost").replay(run)


@pytest.mark.daily
@two_hosts
def test_web_ui(hosts: list[Machine]) -> None:
    """The line with kubectl is left out: it needs a cluster, and no program of the package."""
    desktop, host = hosts
    host.shell("weft launch --detach")
    allow_ssh(desktop, host)
    desktop.shell("echo SessionType none >>/root/.ssh/config")
    page = Page("operate/monitoring.md", "Web UI")
    commands = [each for each in page.commands() if not each.startswith("kubectl")]
    (forward,) = (each for each in commands if each.startswith("ssh"))
    address = follow(host, [each for each in commands if each != forward]).strip()
    assert "<svg" in host.shell("cat /root/network.svg")
    desktop.start(forward.replace("HOST", host.address))
    until_sync(lambda: "</html>" in desktop.ask("curl", "--silent", address).stdout, "the web UI")
