"""Harness that runs a project's services on one host, with one interface for Compose and podman."""

from __future__ import annotations

import json
from functools import partial

import anyio

from tests.runtimes import docker, netavark
from tests.runtimes.differential.observation import RunningContainer
from tests.runtimes.differential.projects import SHARED, compose_file, networks_of
from tests.waiting import until


class RuntimeSite:
    """The services of one host. ``driver`` is "weave" or "bridge"."""

    def __init__(self, runtime, driver, ipv6):
        self.runtime = runtime
        self.host = runtime.host
        self.driver = driver
        self.ipv6 = ipv6
        self.services = {}

    async def up(self, services):
        """Start services, or change their scale."""
        self.services |= {(one.project, one.name): one for one in services}
        await self._up(services)

    async def down(self, services):
        """Remove services, and the networks of a project that has none left."""
        await self._down(services)
        for one in services:
            del self.services[one.project, one.name]

    async def running(self):
        """Return the containers that run."""
        services = {name: one for one in self.services.values() for name in one.containers}
        found = json.loads(await self._command("container", "inspect", *services))
        return [
            RunningContainer(service, one, *self._paths(one), self.host)
            for service, one in zip(services.values(), found, strict=True)
            if one["State"]["Status"] == "running"
        ]

    async def networks(self):
        """Return the subnets that ``network inspect`` shows, with their gateways, by network."""
        names = [one.name for one in networks_of(self.services.values())]
        found = json.loads(await self._command("network", "inspect", *names))
        return dict(zip(names, map(self._subnets, found), strict=True))

    async def cut_power(self):
        """End the node and all containers, and remove what a boot does not keep of the network."""
        if self.driver != "bridge":
            await self.host.kill_weft()
        await self.power_off()
        for pending in self.host.run_path.glob("pending-del/*"):
            pending.unlink()
        for link in json.loads((await self.host.run("ip", "-j", "link")).stdout):
            if link["ifname"] not in ("lo", self.host.uplink):
                await self.host.run("ip", "link", "delete", link["ifname"], check=False)
        if self.driver != "bridge":
            await self.host.run("nft", "flush", "ruleset")

    async def until_all_run(self):
        """Wait until every container runs."""
        count = sum(one.scale for one in self.services.values())

        async def all_run():
            return len(await self.running()) == count

        await until(all_run, f"all containers of {self.host.name} run")

    async def crash(self, service):
        """Kill a container's program, and wait until its restart policy has started another."""

        async def pid():
            return await self._command("inspect", "--format={{.State.Pid}}", *service.containers)

        async def is_replaced():
            return await pid() not in ("0", before)

        await self._kill(before := await pid())
        await until(is_replaced, f"{service.name} restarts")


class Compose(RuntimeSite):
    """Docker with Compose."""

    async def restart(self, service):
        """Restart a service."""
        await self._compose(service.project, "restart", service.name)

    async def recreate(self, service):
        """Replace a service's container."""
        await self._compose(service.project, "up", "-d", "--force-recreate", service.name)

    async def restart_daemon(self):
        """Restart dockerd, and with it all containers."""
        await self.runtime.stop()
        await self.runtime.start()
        await self.until_all_run()

    async def power_off(self):
        """End dockerd and all containers at once."""
        pids = [str(one.described["State"]["Pid"]) for one in await self.running()]
        await self.runtime.kill()
        await self._kill(*pids)

    async def boot(self):
        """Start what a restart policy starts after a reboot."""
        await self.runtime.start()

    async def _up(self, services):
        if SHARED not in (await self._command("network", "ls", "--format={{.Name}}")).split():
            ipam = [] if self.driver == "bridge" else [f"--ipam-driver={self.driver}"]
            options = ("-d", self.driver, *ipam, f"--ipv6={self.ipv6}")
            await self._command("network", "create", *options, SHARED)
        for project in dict.fromkeys(one.project for one in services):
            await self._compose(project, "up", "-d")

    async def _down(self, services):
        (project,) = {one.project for one in services}
        if set(services) == set(self._of(project)):
            await self._compose(project, "down")
        else:
            await self._compose(project, "rm", "--force", "--stop", *(one.name for one in services))

    def _subnets(self, network):
        return {each["Subnet"]: each.get("Gateway") for each in network["IPAM"]["Config"]}

    def _of(self, project):
        return [one for one in self.services.values() if one.project == project]

    async def _compose(self, project, *words):
        text = compose_file(self._of(project), self.driver, docker.IMAGE, self.ipv6)
        await self.host.run(
            *(str(netavark.CONDA / "bin/docker-compose"), "-p", project, "-f", "-", *words),
            stdin=json.dumps(text).encode(),
            env=self.runtime.environment,
            timeout_s=docker.TIMEOUT_S,
        )

    async def _command(self, *words):
        return await self.runtime(*words)

    async def _kill(self, *pids):
        await self.host.run("sh", "-c", f"kill -KILL {' '.join(pids)}")

    def _paths(self, described):
        return self.runtime.netns_path(described), f"/proc/{self.runtime.daemon.pid}/root"


class PodmanSite(RuntimeSite):
    """podman, with the commands that Compose would give."""

    async def restart(self, service):
        """Restart a service."""
        await self._command("restart", *service.containers)

    async def recreate(self, service):
        """Replace a service's container."""
        await self._command("rm", "-f", *service.containers)
        await self._up([service])

    async def power_off(self):
        """End all containers."""
        await self._command("stop", "--all")

    async def boot(self):
        """Start all containers that can start, as podman-restart.service does."""
        start = partial(self.runtime.shell, "podman start --all", check=False)
        await anyio.to_thread.run_sync(start)

    async def _up(self, services):
        networks = (await self._command("network", "ls", "--quiet")).split()
        for network in networks_of(services):
            if network.name not in networks:
                await self._create(network)
        present = (await self._command("ps", "--all", "--format={{.Names}}")).split()
        for service in services:
            for name in service.containers:
                if name not in present:
                    await anyio.to_thread.run_sync(self.runtime.start, name, self._options(service))
            replicas = {one for one in present if one.startswith(service.containers[0][:-1])}
            if surplus := replicas - set(service.containers):
                await self._command("rm", "-f", *surplus)

    async def _down(self, services):
        await self._command("rm", "-f", *(name for one in services for name in one.containers))
        used = networks_of(set(self.services.values()) - set(services))
        if unused := [one.name for one in networks_of(services) if one not in used]:
            await self._command("network", "rm", *unused)

    async def _create(self, network):
        is_bridge = self.driver == "bridge"
        options = [
            is_bridge and "-o isolate=strict",  # by default its host routes between them
            is_bridge and f"--interface-name={network.name}",
            self.ipv6 and "--ipv6",
            network.internal and "--internal",
            network.subnet and f"--subnet={network.subnet}",
            network.gateway and f"--gateway={network.gateway}",
            self.ipv6 and network.subnet6 and f"--subnet={network.subnet6}",
        ]
        await self._command("network create -d", self.driver, *filter(None, options), network.name)
        if is_bridge and network.internal:
            # netavark relies on the bridge's sysctl `forwarding`, which stops no IPv6 packet
            rule = f"iifname {network.name} oifname != {network.name} drop"
            chain = f"chain forward {{ type filter hook forward priority 0; {rule}; }}"
            self.runtime.node.run("nft", f"table inet {network.name} {{ {chain}; }}")

    def _subnets(self, network):
        return {each["subnet"]: each.get("gateway") for each in network["subnets"]}

    def _options(self, service):
        options = ["--restart=always", *([f"-p {service.port}:80"] if service.port else [])]
        for link in service.links:
            settings = [f"alias={each}" for each in dict.fromkeys((service.name, *link.aliases))]
            settings += [f"ip={link.address}"] if link.address else []
            settings += [f"ip6={link.address6}"] if self.ipv6 and link.address6 else []
            options.append(f"--network {link.network.name}:{','.join(settings)}")
        return " ".join(options)

    async def _command(self, *words):
        return await anyio.to_thread.run_sync(self.runtime, " ".join(words))

    async def _kill(self, *pids):
        self.runtime.shell(f"kill -KILL {' '.join(pids)}")

    def _paths(self, described):
        return described["NetworkSettings"]["SandboxKey"], ""
