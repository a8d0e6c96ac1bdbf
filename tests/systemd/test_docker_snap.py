"""Tests of the node's hardened unit next to a dockerd that runs like Ubuntu's snap.

The tests do not use snapd.
"""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.systemd import roots
from tests.systemd.docker import NEEDS_DOCKER_HOSTS, start_docker_host
from tests.systemd.examples import ADDRESSES
from tests.systemd.machine import Machine, Switch
from tests.waiting import until_sync

pytestmark = [*NEEDS_DOCKER_HOSTS, pytest.mark.daily]

DOCKERD = "snap.docker.dockerd.service"
#: It starts only after a node that is ready, and runs its own containerd.
_UNIT = """\
[Service]
Type=notify
ExecStartPre=/usr/bin/weft status
ExecStartPre=/bin/mkdir -p /run/snap.docker
ExecStart=dockerd --exec-root=/run/snap.docker --pidfile=/run/snap.docker/docker.pid
PrivateMounts=yes
Delegate=yes
KillMode=process

[Install]
WantedBy=multi-user.target
"""


def until_printed(host: Machine, command: str, text: str) -> None:
    until_sync(lambda: text in host.ask("sh", "-c", command).stdout, command, timeout_s=120)


def test_names_outlast_restarts_and_a_reboot(tmp_path: Path) -> None:
    name, address = next(iter(ADDRESSES.items()))
    with Switch() as switch, ExitStack() as held:
        host = held.push(Machine(name, address, roots.with_docker(), tmp_path, switch))
        start_docker_host(host)
        host.write(f"/etc/systemd/system/{DOCKERD}", _UNIT)
        # Debian's Docker stays installed, and its idle units must not count
        host.shell(f"""
            systemctl disable --now docker.socket docker containerd
            systemctl enable --now weft
            systemctl enable --now {DOCKERD}
        """)
        until_printed(host, "docker network ls", "weave")
        run = "docker run -d --init --restart=always --net=weave"
        host.shell(f"{run} --name=web -h web busybox httpd -f -h /etc")
        fetch = "docker exec web timeout 3 wget -qO- web.weave.local/hostname"
        until_printed(host, fetch, "web")
        for restarted in ("weft", DOCKERD):
            host.shell(f"systemctl restart {restarted}")
            until_printed(host, fetch, "web")
        host.reboot()
        until_printed(host, fetch, "web")
        assert host.shell(
            "stat -c %F /run/snap.docker/netns/????????????; findmnt -nt nsfs || :"
        ) == ("regular empty file\n")
        assert "docker-container" not in host.run("weft", "status")
