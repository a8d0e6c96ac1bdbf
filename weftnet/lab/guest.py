"""A lab container for ``weft attach``: a process in a network namespace that has no network yet."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from weftnet.base.ip import Family
from weftnet.lab.container import Container
from weftnet.lab.host import Host
from weftnet.lab.namespaces import Namespace, Namespaces


class Guest(Container):
    """A container created by Lab.new_guest, which has addresses once it is attached."""

    interface = "ethwe"
    host: Host

    def __init__(self, namespaces: Namespaces, namespace: Namespace, host: Host) -> None:
        super().__init__(namespaces, namespace, host=host, port="", mac="", ipv4="", ipv6="")
        self._process = self.spawn("sleep", "infinity")

    @property
    def pid(self) -> int:
        """Id of the container's process, as seen inside the lab."""
        status = Path(f"/proc/{self._process.pid}/status").read_text()
        line = next(line for line in status.splitlines() if line.startswith("NSpid:"))
        return int(line.split()[-1])

    @property
    def netns(self) -> str:
        """Path of the container's network namespace, valid inside the lab while it runs."""
        return f"/proc/{self.pid}/ns/net"

    async def attach(self, *words: str) -> list[str]:
        """Run ``weft attach`` with the extra arguments ``words``; return the container's addresses.

        The first address of each family is stored in :attr:`ipv4` and :attr:`ipv6`.

        Raises:
            CommandError: the node refuses.
        """
        found = await self.host.attach_guest(self.name, ("--pid", str(self.pid), *words))
        first = {Family.of(each): each for each in reversed(found)}
        self.ipv4, self.ipv6 = (first.get(each, "") for each in Family)
        return found

    async def detach(self, *words: str) -> list[str]:
        """Detach the container by ``weft detach``; return the addresses that it had.

        Raises:
            CommandError: the command fails.
        """
        return await self.host.detach_guest(self.name, words)

    def addresses(self, family: Family = Family.IPV4) -> Sequence[str]:
        """Return the addresses of :attr:`interface` with prefix length, except link-local ones."""
        argv = ["ip", f"-{family.version}", "-o", "addr", "show", "scope", "global"]
        lines = self.namespaces.tool(self.namespace, argv).splitlines()
        return [line.split()[3] for line in lines if line.split()[1] == self.interface]

    def end(self) -> None:
        """Stop the container. Its namespace and interface disappear soon afterwards."""
        self._process.close()
        self.namespaces.drop(self.namespace)
