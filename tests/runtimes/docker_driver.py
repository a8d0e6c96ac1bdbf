"""Steps that the tests of the Docker driver share."""

from __future__ import annotations

import json

from tests.runtimes.docker import IMAGE, Docker
from tests.waiting import until
from weftnet.ipam.idents import EXPOSE_IDENT, NETWORK_IDENT
from weftnet.lab.host import Host

#: A container that serves its short id as /hostname.
SERVER = ("--stop-timeout=0", IMAGE, "httpd", "-f", "-h", "/etc")
#: Creates a network of the driver.
OURS = ("network", "create", "-d", "weave", "--ipam-driver=weave")


def fetch(server: str) -> tuple[str, ...]:
    """Return the command that prints the short id of a server; it tries once."""
    return ("wget", "-qO-", f"http://{server}/hostname")


async def address_of(docker: Docker, name: str, network: str = "weave") -> str:
    """Return a container's address, as Docker knows it."""
    shown = await docker("inspect", "-f", "{{json .NetworkSettings.Networks}}", name)
    return json.loads(shown)[network]["IPAddress"]


async def until_network(docker: Docker) -> None:
    """Wait until the node has created the network weave."""

    async def exists() -> bool:
        return "weave" in (await docker("network", "ls", "--format={{.Name}}")).split()

    await until(exists, "Docker has the network weave")


async def until_warning(host: Host, code: str, *texts: str) -> None:
    """Wait for a warning that has all ``texts``; without them, until the code has no warning."""

    async def holds() -> bool:
        warnings = (await host.report())["WarningDetails"] or ()
        found = [each["Text"] for each in warnings if each["Code"] == code]
        return any(all(text in one for text in texts) for one in found) == bool(texts)

    await until(holds, f"{host.name} has {code} with {texts}" if texts else f"{code} ends")


async def until_named(docker: Docker, name: str, address: str) -> None:
    """Wait until a host's node knows a name at an address; with "", at none."""

    async def known() -> bool:
        names = (await docker.host.report())["DNS"]
        entries = (names["Entries"] or []) + names.get("Entries6", [])
        found = {
            each["Address"]
            for each in entries
            if each["Hostname"] == f"{name}.weave.local." and not each["Tombstone"]
        }
        return address in found if address else not found

    await until(known, f"{name} is at {address or 'no address'}")


async def allocated(docker: Docker) -> list[str]:
    """Return the addresses that a host's node has allocated, except those of the host."""
    host = docker.host
    done = await host.run("curl", "-sS", "--unix-socket", host.http_socket, "http://localhost/ip")
    owned = json.loads(done.stdout)["owned"] or ()
    own = (NETWORK_IDENT, EXPOSE_IDENT)
    return [cidr for one in owned if one["containerid"] not in own for cidr in one["addrs"]]


async def until_clean(docker: Docker) -> None:
    """Wait until a host has neither an address nor an interface of a container."""

    async def is_clean() -> bool:
        links = (await docker.host.run("ip", "-br", "link")).stdout
        return not await allocated(docker) and "vethwepl" not in links

    await until(is_clean, "nothing of the containers is left")
