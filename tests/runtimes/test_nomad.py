"""Tests of Nomad with the configuration and job of docs/guides/cni.md, next to a Docker host."""

from __future__ import annotations

import json
import os
import shlex
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path
from typing import Any

import pytest

from tests.docs.pages import Page
from tests.runtimes.docker import NEEDS_DOCKER, Docker, box_archive, prepare_host, start_dockers
from tests.runtimes.docker_driver import (
    SERVER,
    allocated,
    fetch,
    until_named,
    until_network,
)
from tests.tree import ROOT
from tests.waiting import until
from weftnet.lab.host import Host, weft_argv, weft_environment
from weftnet.lab.lab import Lab

NOMAD = ROOT / "build/nomad/bin/nomad"
GUIDE = Page("guides/cni.md", "Nomad")

pytestmark = [
    *NEEDS_DOCKER,
    pytest.mark.anyio,
    pytest.mark.daily,
    pytest.mark.skipif(not NOMAD.exists(), reason="needs Nomad: run tools/setup.sh test-daily"),
]

#: A server and client in one, which contacts no update service, cloud, Consul or Vault.
_AGENT = """
data_dir             = "/var/lib/weft-nomad"
bind_addr            = "127.0.0.1"
disable_update_check = true
advertise {
  http = "127.0.0.1"
  rpc  = "127.0.0.1"
  serf = "127.0.0.1"
}
server {
  enabled          = true
  bootstrap_expect = 1
  heartbeat_grace  = "5m"
}
client {
  servers           = ["127.0.0.1"]
  network_interface = "UPLINK"
  cpu_total_compute = 2000
  options = {
    "fingerprint.denylist" = "env_aws,env_gce,env_azure,env_digitalocean,consul,vault"
    "driver.allowlist"     = "docker"
  }
}
consul {
  auto_advertise   = false
  server_auto_join = false
  client_auto_join = false
}
vault {
  enabled = false
}
plugin "docker" {
  config {
    infra_image = "pause:1"
  }
}
"""
#: Stand-ins for the images, with their programs. Nomad would always pull the tag latest.
_IMAGES = {"pause:1": "sleep 3600", "nginx:stable": "httpd -f -h /etc"}


async def shell(host: Host, script: str, *, check: bool = True) -> str:
    """Run commands of the guide on a host, and return their output."""
    places = f"--control-socket={host.control_socket} --db-prefix={host.state_prefix}"
    commands = f"""
        weft() {{ {shlex.join(weft_argv())} "$@" {places}; }}
        nomad() {{ {shlex.quote(str(NOMAD))} "$@"; }}
        unset "${{!NOMAD_@}}"  # they may name a real cluster
        cd /run
        {script}
    """
    environment = weft_environment()
    done = await host.run("bash", "-ec", commands, env=environment, check=check, timeout_s=180)
    return done.stdout.strip()


async def query(host: Host, command: str) -> Any:
    """Return the JSON that a command of Nomad prints, or an empty list if there is none."""
    return json.loads(await shell(host, f"nomad {command}", check=False) or "[]")


async def prepare_for_nomad(host: Host) -> None:
    """Give a host its own directories for CNI, and let the agent see Docker's later mounts."""
    await prepare_host(host)
    script = """
        for each in /opt /usr/local; do
            layer=/run/disk/nomad$each
            mkdir -p $layer/{upper,work}
            mount -t overlay -o lowerdir=$each,upperdir=$layer/upper,workdir=$layer/work none $each
        done
        mkdir -p /etc/cni /opt/cni
        for each in /etc/cni /opt/cni; do mount -t tmpfs -o mode=755 none $each; done
        mount --make-rshared /
    """
    await shell(host, script)


@asynccontextmanager
async def running_agent(docker: Docker, client: str) -> AsyncIterator[None]:
    """Run an agent with this configuration of its client, and print its log at the end."""
    host = docker.host
    for name, program in _IMAGES.items():
        command = json.dumps(["sh", "-c", f"trap exit TERM; {program} & wait"])
        await docker.run("import", f"--change=CMD {command}", "-", name, stdin=box_archive())
    (host.run_path / "agent.hcl").write_text(_AGENT.replace("UPLINK", host.uplink))
    (host.run_path / "client.hcl").write_text(client)
    script = str(Path(__file__).with_name("nomad.sh"))
    agent = host.spawn(
        *("unshare", "--mount", "--propagation=slave", "bash", script, host.control_group),
        *(str(NOMAD), "agent", "-config=/run/agent.hcl", "-config=/run/client.hcl"),
        env={"PATH": os.environ["PATH"], "TMPDIR": "/run"},  # for the sockets of its plugins
    )

    async def is_ready() -> bool:
        assert agent.returncode is None
        nodes = await query(host, "node status -json")
        return any(
            one["Status"] == "ready" and one["Drivers"]["docker"]["Healthy"] for one in nodes
        )

    try:
        # a client that registers before its server has keys tries again after up to 30 s
        await until(is_ready, "Nomad's client is ready", timeout_s=150)
        yield
    finally:
        print(agent.stdout(), agent.stderr())
        agent.close()


async def test_the_job_of_the_guide() -> None:
    client, job = GUIDE.listings("hcl")
    run, services, stop = GUIDE.commands(1)
    async with Lab(2, containers=0) as lab:
        host, other = lab.hosts
        await prepare_for_nomad(host)
        near, far = await start_dockers(host, other)
        await host.start_weft(peers=[other.address])
        await other.start_weft(peers=[host.address])
        await host.wait_established(1)
        await until_network(far)
        db = await far("run", "-d", "--name=db", "--net=weave", *SERVER)
        await shell(host, "\n".join(GUIDE.commands(0)))
        (host.run_path / "web.nomad.hcl").write_text(job)
        async with running_agent(near, client):
            await shell(host, run)
            (allocation,) = await query(host, "job allocs -json web")
            described = await query(host, f"alloc status -json {allocation['ID']}")
            address = described["NetworkStatus"]["Address"]
            assert IPv4Address(address) in IPv4Network("10.32.0.0/12")
            assert f"{address}/12" in await allocated(near)
            listed = [line.split() for line in (await host.ask_weft("ps")).splitlines()]
            assert {one[0]: one[2:] for one in listed}[allocation["ID"]] == [f"{address}/12"]
            assert f" {address}:80 " in await shell(host, services)

            task = f"nginx-{allocation['ID']}"  # "nomad alloc exec" may lose a short output
            page = await near("exec", task, "cat", "/etc/hostname")
            assert page
            await until_named(far, "web", address)
            for server in (address, "web", "web.weave.local"):
                assert await far("exec", "db", *fetch(server)) == page
            assert await near("exec", task, *fetch("db")) == db[:12]
            published = f"curl -sS --noproxy '*' http://{host.address}:8080/hostname"
            assert await shell(other, published) == page
            assert "--dport 8080" in await shell(host, "iptables -t nat -S")

            await shell(host, stop)

            async def is_released() -> bool:
                return f"{address}/12" not in await allocated(near)

            await until(is_released, "the allocation's address is free")
            await until_named(far, "web", "")
            await until(lambda: not any(port.startswith("vethwepl") for port in host.ports()))
            assert "--dport 8080" not in await shell(host, "iptables -t nat -S")
