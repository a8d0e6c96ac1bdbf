"""Helpers that create containers with DNS names, query DNS, and run an upstream server."""

from __future__ import annotations

import shutil
from pathlib import Path

from tests.netns.support import http_get
from weftnet.lab.guest import Guest
from weftnet.lab.host import Host
from weftnet.lab.lab import Lab
from weftnet.lab.node import Node
from weftnet.lab.process import Process

#: A server on each host that knows all names of example.org, as the host's own resolver would be.
UPSTREAM = "127.0.0.3"
FOREIGN = "192.0.2.7"
PACKAGES = Path(__file__).resolve().parents[3] / "build" / "packages"
#: Ubuntu has it installed. On Debian the set-up of the tests unpacks it.
RESOLVED = shutil.which(
    "systemd-resolved",
    path=f"/usr/lib/systemd:{PACKAGES}/systemd-resolved/lib/systemd"
    f":{PACKAGES}/systemd-resolved/usr/lib/systemd",
)
STUB = "/run/systemd/resolve/stub-resolv.conf"


def write(directory: Path, name: str, text: str) -> None:
    (directory / name).write_text(text)


def resolv_conf(host: Host, upstream: str = UPSTREAM) -> str:
    """Make the host's resolver file, as its node sees it."""
    write(host.run_path, "resolv.conf", f"nameserver {upstream}\n")
    return f"/run/{host.name}/resolv.conf"


def start_upstream(host: Host, upstream: str = UPSTREAM) -> None:
    host.spawn(
        *("dnsmasq", "--keep-in-foreground", "--conf-file=/dev/null", "--pid-file=", "--user=root"),
        *(f"--listen-address={upstream}", "--bind-interfaces", "--no-resolv", "--no-hosts"),
        f"--host-record=www.example.org,{FOREIGN}",
        "--local=/example.org/",
    )


def start_resolved(host: Host, server: str, domains: str = "") -> Process:
    """Start systemd-resolved, for which only this host has its user and its directories."""
    assert RESOLVED is not None
    script = """set -e
        for file in passwd group; do
            [ ! -e /run/$file ] || continue  # it was started before
            grep -v ^systemd-resolve: /etc/$file > /run/$file
            echo systemd-resolve:x:990:$([ $file = group ] || echo 990::/:/bin/false) >> /run/$file
            mount --bind /run/$file /etc/$file
        done
        mkdir -p /run/systemd/resolved.conf.d /run/systemd/resolve
        chown systemd-resolve: /run/systemd/resolve
        cd /run/systemd/resolved.conf.d
        printf '[Resolve]\\nDNS=%s\\nDomains=%s\\n' $1 "$2" > 1.conf
        exec "$0"
    """
    return host.spawn("sh", "-c", script, RESOLVED, server, domains)


async def follow(client: Node, host: Host) -> None:
    """Give a container the resolver settings that ``weft dns-args`` prints."""
    words = (await host.ask_weft("dns-args")).split()
    search = [word.partition("=")[2] for word in words if word.startswith("--dns-search=")]
    servers = [word.partition("=")[2] for word in words if word.startswith("--dns=")]
    text = "".join(f"nameserver {each}\n" for each in servers) + f"search {' '.join(search)}\n"
    script = "cat > /run/$0.conf && mount --bind /run/$0.conf /etc/resolv.conf"
    await client.run("sh", "-c", script, client.name, stdin=text.encode())


async def new_container(lab: Lab, host: Host, name: str, *words: str) -> Guest:
    guest = lab.new_guest(host, name)
    await guest.attach(*words)
    await follow(guest, host)
    return guest


async def names_of(host: Host) -> set[str]:
    return {line.split()[0] for line in (await http_get(host, "/status/dns")).splitlines()}


async def dig(client: Node, *words: str) -> list[str]:
    done = await client.run("dig", "+short", "+search", "+time=3", "+tries=1", *words, check=False)
    return done.stdout.split()
