"""Helpers that recreate what Weave Net 2.8.1 leaves on a host, from tests/vectors/weave-host.

    python -m tests.weave_host fastdp|no-fastdp      fails where Weave Net would refuse to start

The functions work in the calling thread's network namespace. The modes with a datapath need Open
vSwitch and ESP, so tests/kernel runs them on Debian's kernel.
"""

from __future__ import annotations

import re
import socket
import struct
import subprocess
import sys
from pathlib import Path

from weftnet.linux import openvswitch
from weftnet.linux.netlink import attribute, read_attributes
from weftnet.linux.rtnetlink import Request, RouteSocket

VECTORS = Path(__file__).parent / "vectors" / "weave-host"
HOST, NODE, IPSEC, LINKS = (
    (VECTORS / f"{name}.txt").read_text()
    for name in ("iptables-fastdp-password", "kubernetes-node", "ipsec", "links-fastdp")
)
MTU = int(re.search(r"weave: .* mtu (\d+)", LINKS)[1])
_NETDEV, _VXLAN = 1, 4


def run(*argv: str, stdin: str = "") -> str:
    done = subprocess.run(argv, input=stdin, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{argv}: {done.stderr}"
    return done.stdout


def add_rules(listing: str, tool: str = "iptables") -> None:
    """Add the chains and rules of an iptables-save, next to those of other programs."""
    lines = re.findall(r"(?m)^(?:\*|:WEAVE|-A |COMMIT).*\n", listing)
    # the listing has one rule that is cut short, within its comment
    whole = (re.sub(r'-m comment --comment "[^"]*\n', "-j ACCEPT\n", each) for each in lines)
    run(f"{tool}-restore", "--wait", "--noflush", stdin="".join(whole))


def add_sets() -> None:
    """Make the ipsets of a Kubernetes node, among them a set of sets."""
    lines = re.findall(r"(?m)^(?:create|add) .*\n", NODE)
    run("ipset", "restore", "-exist", stdin=re.sub(r" bucketsize.*", "", "".join(lines)))


def add_ipsec(tool: str = "iptables", *, keys: bool = False) -> None:
    """Add the rules and the policy of a killed router with a password, and perhaps its keys."""
    mangle, _, filtering = IPSEC.partition("# iptables")[2].rpartition(":WEAVE-IPSEC-IN -")
    text = f"*mangle\n{mangle}COMMIT\n*filter\n:WEAVE-IPSEC-IN -{filtering}COMMIT\n"
    add_rules(text, tool)
    weaves = IPSEC.partition("# Weftnet")[0]
    ends = r"(src \S+ dst \S+)\s+(proto esp spi \S+)"
    for hosts, spi in re.findall(rf"(?m)^{ends}", weaves) if keys else ():
        cipher = f"aead rfc4106(gcm(aes)) 0x{'5a' * 36} 128 flag esn replay-window 256"
        run("ip", *f"xfrm state add {hosts} {spi} mode transport {cipher}".split())
    selector, mark, template = re.search(
        r"(?s)(src \S+ dst \S+ proto udp).*mark (\w+)/.*(tmpl .* mode transport)", weaves
    ).groups()
    run("ip", *f"xfrm policy add {selector} dir out mark {mark} mask {mark} {template}".split())


def add_datapath(name: str, *ports: str) -> None:
    """Make a datapath with some devices and the port vxlan-6784."""
    openvswitch.make_datapath(name)
    vxlan = attribute(4, attribute(1, struct.pack("=H", 6784)))
    with RouteSocket(16) as netlink:
        query = Request(16, b"\3\1\0\0" + attribute(2, "ovs_vport"), name)
        (family,) = struct.unpack("=H", read_attributes(netlink.listed(query, bytes)[0][20:])[1])
        head = b"\1\1\0\0" + struct.pack("=I", socket.if_nametoindex(name)) + attribute(5, 0)
        for kind, port, more in [
            *((_NETDEV, x, b"") for x in ports),
            (_VXLAN, "vxlan-6784", vxlan),
        ]:
            body = head + attribute(2, kind) + attribute(3, port) + more
            netlink.listed(Request(family, body, port), bytes)
    run("ip", "link", "set", name, "mtu", str(MTU), "up")


def add_fast_datapath() -> None:
    """Connect the bridge ``weave`` to a datapath, as in Weave Net's default mode."""
    lines = f"""\
link add vethwe-bridge mtu {MTU} type veth peer name vethwe-datapath mtu {MTU}
link set vethwe-bridge master weave up
link set vethwe-datapath up
"""
    run("ip", "-batch", "-", stdin=lines)
    add_datapath("datapath", "vethwe-datapath")


def refusal(*, no_fastdp: bool) -> str:
    """Return why Weave Net would end at once on this host; "" if it starts."""
    links = run("ip", "-details", "-oneline", "link")
    bridge, datapath = (f": {name}: " in links for name in ("weave", "datapath"))
    if re.search(r": vethwe-bridge: .* tun ", links) or (datapath and not bridge):
        return "Inconsistent bridge state detected"
    if bridge and datapath == no_fastdp:
        return "Existing bridge type is different than requested"
    return ""


if __name__ == "__main__":
    sys.exit(refusal(no_fastdp=sys.argv[1] == "no-fastdp") or None)
