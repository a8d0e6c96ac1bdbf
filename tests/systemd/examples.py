"""Helpers that run the commands of the manual on booted hosts."""

from __future__ import annotations

import subprocess
from collections.abc import Callable

from tests.docs.pages import Step
from tests.systemd.machine import Machine
from tests.waiting import SLOW_STOP

#: Names and addresses that the examples use.
ADDRESSES = {"host1": "192.0.2.1", "host2": "192.0.2.10"}
#: The pages show what a terminal gets from these commands.
_TABLES = ("weft status connections", "weft status dns")


def shell_on(*hosts: Machine, may_fail: bool = False) -> Callable[[Step], str]:
    """Return a function that runs a step on the host of its prompt, or else on the first."""

    def run(step: Step) -> str:
        host = next(each for each in hosts if step.host in ("", each.name))
        script = f"exec 2>&1; {step.command}"
        if step.command in _TABLES:
            script = f"NO_COLOR=1 COLUMNS=140 script -qec '{step.command}' /dev/null </dev/null"
        if step.command.startswith("tcpdump"):  # this machine's, since the hosts have none
            network = f"--net={host.path('/proc/1/ns/net')}"
            argv = ["nsenter", network, "timeout", "30", "sh", "-c", script]
            done = subprocess.run(argv, capture_output=True, text=True, check=False)
        else:
            done = host.ask("bash", "-c", f"cd /root; {script}")
        assert may_fail or done.returncode == 0, f"{step.command}: {done.stdout}"
        return SLOW_STOP.sub("", done.stdout)

    return run


def retrying_curl(*hosts: Machine) -> Callable[[Step], str]:
    """Return a shell in which curl may fail, so that a replay waits for a service's start."""
    return lambda step: shell_on(*hosts, may_fail=step.command.startswith("curl"))(step)


def follow(host: Machine, commands: list[str], **placeholders: str) -> str:
    """Run commands in /root, each of which has to succeed; return all their output."""
    script = "\n".join(commands)
    for name, value in placeholders.items():
        assert name in script
        script = script.replace(name, value)
    return host.run("bash", "-ec", f"cd /root\n{script}")


def allow_ssh(client: Machine, server: Machine) -> None:
    """Let root of one host log in to another without a prompt."""
    server.shell("systemctl start ssh")
    client.shell("ssh-keygen -q -t ed25519 -N '' -f /root/.ssh/id_ed25519")
    client.write("/root/.ssh/config", "StrictHostKeyChecking accept-new\n")
    server.write("/root/.ssh/authorized_keys", client.shell("cat /root/.ssh/id_ed25519.pub"))
